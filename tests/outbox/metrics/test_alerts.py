"""The alert rules, Grafana dashboard and Prometheus configuration in monitoring/."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest
import yaml

from outbox import Event, record
from outbox.embedded.system import random_free_port
from outbox.metrics import METRICS
from pytest_outbox import missing
from tests.support.forkserver import Child
from tests.support.paths import ROOT
from tests.support.waiting import eventually

FOLDER = ROOT / "monitoring"
RUNBOOK = ROOT / "docs/operations/runbook.md"


def alerts() -> dict[str, str]:
    """Return the alert expressions by name."""
    (group,) = yaml.safe_load((FOLDER / "alerts.yml").read_text())["groups"]
    return {rule["alert"]: rule["expr"] for rule in group["rules"]}


def queries() -> Iterator[str]:
    """Yield the dashboard's queries."""
    for panel in json.loads((FOLDER / "grafana/dashboards/outbox.json").read_text())["panels"]:
        for target in panel.get("targets", ()):
            yield target["expr"]


def program(name: str) -> str:
    return shutil.which(name) or missing(f"no {name}: apt-get install prometheus")


def test_alerts_and_panels_use_existing_metrics() -> None:
    known = {metric.name for metric in METRICS}
    for suffix in ("bucket", "count", "sum"):
        known |= {f"{metric.name}_{suffix}" for metric in METRICS if metric.kind == "histogram"}
    for expression in (*alerts().values(), *queries()):
        queried = set(re.findall(r"\boutbox_\w+", expression))
        assert queried <= known, expression
        assert queried or "process_" in expression


def test_every_alert_has_a_runbook_section() -> None:
    sections = re.findall(r"^## (Outbox\w+)$", RUNBOOK.read_text(), re.MULTILINE)
    assert sections == list(alerts())


@pytest.mark.long
def test_alert_rules_pass_their_promtool_tests(tmp_path: Path) -> None:
    promtool = program("promtool")

    def run(folder: Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [promtool, "test", "rules", folder / "alerts_test.yml"], capture_output=True, text=True, timeout=60
        )

    result = run(FOLDER)
    assert result.returncode == 0, result.stdout + result.stderr
    tested = (FOLDER / "alerts_test.yml").read_text()
    assert all(tested.count(f"alertname: {name}") >= 2 for name in alerts()), "needs a firing and a quiet case"
    shutil.copytree(FOLDER, tmp_path, dirs_exist_ok=True)
    rules = tmp_path / "alerts.yml"
    rules.write_text(rules.read_text().replace("(outbox_dead_letters) > 0", "(outbox_dead_letters) > 9"))
    assert run(tmp_path).returncode != 0, "a broken rule must fail the tests"


def test_compose_monitoring_profile_is_consistent() -> None:
    """Files are mounted at the expected paths, and addresses match the services' ports."""
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]

    def mounted(service: str, path: str) -> Path:
        """Return the repository file that is mounted at this container path."""
        for volume in services[service]["volumes"]:
            source, target, *_ = volume.split(":")
            if source.startswith("./") and path.startswith(target):
                return ROOT / source / path.removeprefix(target).lstrip("/")
        raise AssertionError(f"nothing is mounted at {path}")

    config = yaml.safe_load(mounted("prometheus", "/etc/prometheus/prometheus.yml").read_text())
    assert all(mounted("prometheus", f"/etc/prometheus/{name}").is_file() for name in config["rule_files"])
    for job in config["scrape_configs"]:
        (discovery,) = job["dns_sd_configs"]
        (service,) = discovery["names"]
        variables = services[service]["environment"]
        prefix = services[service]["command"][0].upper()
        assert (variables[f"{prefix}_HTTP_HOST"], variables[f"{prefix}_HTTP_PORT"]) == ("0.0.0.0", discovery["port"])

    provisioning = mounted("grafana", "/etc/grafana/provisioning")
    (source,) = yaml.safe_load((provisioning / "datasources/prometheus.yml").read_text())["datasources"]
    address = urllib.parse.urlsplit(source["url"])
    assert [port.rpartition(":")[2] for port in services[address.hostname]["ports"]] == [str(address.port)]
    (provider,) = yaml.safe_load((provisioning / "dashboards/outbox.yml").read_text())["providers"]
    home = services["grafana"]["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"]
    assert home.startswith(provider["options"]["path"])
    (variable,) = json.loads(mounted("grafana", home).read_text())["templating"]["list"]
    assert (variable["type"], variable["query"], variable["current"]["value"]) == (
        "datasource",
        source["type"],
        source["uid"],
    )


class Prometheus:
    """A Prometheus server that loads the alert rules and scrapes `targets` once per second."""

    def __init__(self, folder: Path, port: int, targets: dict[str, int]) -> None:
        self.address = f"http://127.0.0.1:{port}"
        config = yaml.safe_load((FOLDER / "prometheus.yml").read_text())
        assert [job["job_name"] for job in config["scrape_configs"]] == list(targets)
        config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        config["rule_files"] = [str(FOLDER / "alerts.yml")]
        config["scrape_configs"] = [
            {"job_name": job, "static_configs": [{"targets": [f"127.0.0.1:{port}"]}]} for job, port in targets.items()
        ]
        (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
        self.process = subprocess.Popen(
            [
                program("prometheus"),
                f"--config.file={folder}/prometheus.yml",
                f"--storage.tsdb.path={folder}/data",
                f"--web.listen-address=127.0.0.1:{port}",
            ],
            stdout=subprocess.DEVNULL,
            stderr=(folder / "log").open("w"),
        )

    def query(self, expression: str) -> list[dict[str, Any]]:
        query = urllib.parse.urlencode({"query": expression})
        with urllib.request.urlopen(f"{self.address}/api/v1/query?{query}", timeout=10) as response:
            return json.load(response)["data"]["result"]  # type: ignore[no-any-return]


@contextmanager
def terminating(process: subprocess.Popen[Any]) -> Iterator[None]:
    """Terminate the process when the block exits."""
    try:
        yield
    finally:
        process.terminate()
        process.wait(30)


@pytest.mark.long
def test_prometheus_has_data_for_the_dashboard_queries(
    database_url: str, redis_url: str, prefix: str, tmp_path: Path
) -> None:
    relay_port, consumer_port, port = random_free_port(), random_free_port(), random_free_port()
    program("prometheus")
    environment = os.environ | {
        "DATABASE_URL": database_url,
        "REDIS_URL": redis_url,
        "OUTBOX_KEY_PREFIX": prefix,
        "OUTBOX_HTTP_PORT": str(relay_port),
        "CONSUMER_HTTP_PORT": str(consumer_port),
    }
    (tmp_path / "shop.py").write_text(
        "from consumer import Consumer, Reject\n"
        "shop = Consumer('shop', topics=['orders'])\n"
        "@shop.on('ordered')\n"
        "def ordered(event, session):\n"
        "    if event.payload['bad']:\n"
        "        raise Reject('sold out')\n"
    )
    with ExitStack() as stack:
        for command in (["outbox", "relay"], ["consumer", "run", "shop:shop"]):
            stack.enter_context(
                terminating(
                    Child(
                        [sys.executable, "-m", *command],
                        cwd=tmp_path,
                        env=environment | {"PYTHONPATH": str(ROOT)},
                        stderr=(tmp_path / f"{command[0]}.log").open("w"),
                    )
                )
            )
        prometheus = Prometheus(tmp_path, port, {"outbox-relay": relay_port, "outbox-consumer": consumer_port})
        stack.enter_context(terminating(prometheus.process))
        empty: set[str] = set()

        def panels_have_data() -> bool:
            """Record more events, and return whether every query that should have data has some."""
            with psycopg.connect(database_url) as connection:
                record(
                    connection, *(Event(topic="orders", type="ordered", payload={"bad": bad}) for bad in (True, False))
                )
            queried = {expression: expression.replace("$__rate_interval", "20s") for expression in queries()}
            empty.clear()
            empty.update(
                re.findall(r"outbox_\w+", expression)[0]
                for expression, query in queried.items()
                if not prometheus.query(query)
            )
            return empty <= EXPECTED_EMPTY

        # Target discovery takes about five seconds. A cheap query covers that wait.
        eventually(
            lambda: prometheus.query("count(count_over_time(up[1m]) > 1) == 2"), ignoring=(OSError,), poll_seconds=0.5
        )
        try:
            eventually(panels_have_data, 120, ignoring=(OSError,), poll_seconds=0.5)
        except AssertionError as error:
            error.add_note(f"no data for {empty - EXPECTED_EMPTY}")
            raise
        eventually(lambda: prometheus.query("ALERTS{alertname='OutboxDeadLetters', consumer='shop'}"), poll_seconds=0.2)
        # A slow scrape makes other alerts pending until the next one.
        eventually(lambda: not prometheus.query("ALERTS{alertname!='OutboxDeadLetters'}"), poll_seconds=0.2)


#: The scenario has no failures, jobs, Redis memory limit or republished events.
EXPECTED_EMPTY = {
    "outbox_relay_published_events_total",
    "outbox_relay_failures_total",
    "outbox_stream_paused",
    "outbox_consumer_paused",
    "outbox_server_up",
    "outbox_queue_jobs",
    "outbox_queue_ready_seconds",
    "outbox_redis_memory_ratio",
    "outbox_waiting_events",
}
