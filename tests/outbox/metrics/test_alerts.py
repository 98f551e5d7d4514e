"""The alert rules and the dashboard of monitoring/ know the real metrics, fire when they should, and a real Prometheus gets what
they ask for."""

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
from outbox.metrics import METRICS
from pytest_outbox import missing
from tests.support.paths import ROOT
from tests.support.probing import free_port
from tests.support.waiting import eventually

FOLDER = ROOT / "monitoring"
RUNBOOK = ROOT / "docs/operations/runbook.md"


def alerts() -> dict[str, str]:
    """Expressions by name."""
    (group,) = yaml.safe_load((FOLDER / "alerts.yml").read_text())["groups"]
    return {rule["alert"]: rule["expr"] for rule in group["rules"]}


def queries() -> Iterator[str]:
    """What the dashboard asks."""
    for panel in json.loads((FOLDER / "grafana/dashboards/outbox.json").read_text())["panels"]:
        for target in panel.get("targets", ()):
            yield target["expr"]


def program(name: str) -> str:
    return shutil.which(name) or missing(f"no {name}: apt-get install prometheus")


def test_alerts_and_dashboard_ask_for_metrics_that_there_are() -> None:
    known = {metric.name for metric in METRICS}
    known |= {f"{metric.name}_bucket" for metric in METRICS if metric.kind == "histogram"}
    for expression in (*alerts().values(), *queries()):
        asked = set(re.findall(r"\boutbox_\w+", expression))
        assert asked <= known, expression
        assert asked or "process_" in expression


def test_every_alert_has_its_section_in_the_runbook() -> None:
    sections = re.findall(r"^## (Outbox\w+)$", RUNBOOK.read_text(), re.MULTILINE)
    assert sections == list(alerts())


def test_alerts_fire_when_they_should(tmp_path: Path) -> None:
    promtool = program("promtool")

    def run(folder: Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [promtool, "test", "rules", folder / "alerts_test.yml"], capture_output=True, text=True, timeout=60
        )

    done = run(FOLDER)
    assert done.returncode == 0, done.stdout + done.stderr
    tested = (FOLDER / "alerts_test.yml").read_text()
    assert all(tested.count(f"alertname: {name}") >= 2 for name in alerts()), "each is seen to fire, and not to"
    shutil.copytree(FOLDER, tmp_path, dirs_exist_ok=True)
    rules = tmp_path / "alerts.yml"
    rules.write_text(rules.read_text().replace("(outbox_dead_letters) > 0", "(outbox_dead_letters) > 9"))
    assert run(tmp_path).returncode != 0, "a rule that is wrong is noticed"


def test_the_profile_of_compose_fits_together() -> None:
    """Files lie where the programs look for them, and addresses are those of services that listen there."""
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]

    def mounted(service: str, path: str) -> Path:
        """Our file that a container sees at this path."""
        for volume in services[service]["volumes"]:
            source, target, *_ = volume.split(":")
            if source.startswith("./") and path.startswith(target):
                return ROOT / source / path.removeprefix(target).lstrip("/")
        raise AssertionError(f"nothing is mounted at {path}")

    config = yaml.safe_load(mounted("prometheus", "/etc/prometheus/prometheus.yml").read_text())
    assert all(mounted("prometheus", f"/etc/prometheus/{name}").is_file() for name in config["rule_files"])
    for job in config["scrape_configs"]:
        (found,) = job["dns_sd_configs"]
        (service,) = found["names"]
        variables = services[service]["environment"]
        prefix = services[service]["command"][0].upper()
        assert (variables[f"{prefix}_HTTP_HOST"], variables[f"{prefix}_HTTP_PORT"]) == ("0.0.0.0", found["port"])

    provisioning = mounted("grafana", "/etc/grafana/provisioning")
    (source,) = yaml.safe_load((provisioning / "datasources/prometheus.yml").read_text())["datasources"]
    address = urllib.parse.urlsplit(source["url"])
    assert [port.rpartition(":")[2] for port in services[address.hostname]["ports"]] == [str(address.port)]
    (provider,) = yaml.safe_load((provisioning / "dashboards/outbox.yml").read_text())["providers"]
    home = services["grafana"]["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"]
    assert home.startswith(provider["options"]["path"])
    (wanted,) = json.loads(mounted("grafana", home).read_text())["templating"]["list"]
    assert (wanted["type"], wanted["query"], wanted["current"]["value"]) == (
        "datasource",
        source["type"],
        source["uid"],
    )


class Prometheus:
    """A real one, with our rules; scrapes these ports once a second."""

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
            [program("prometheus"), f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data",
             f"--web.listen-address=127.0.0.1:{port}"],
            stdout=subprocess.DEVNULL, stderr=(folder / "log").open("w"),
        )  # fmt: skip

    def ask(self, expression: str) -> list[dict[str, Any]]:
        query = urllib.parse.urlencode({"query": expression})
        with urllib.request.urlopen(f"{self.address}/api/v1/query?{query}", timeout=10) as answer:
            return json.load(answer)["data"]["result"]  # type: ignore[no-any-return]


@contextmanager
def ended(process: subprocess.Popen[Any]) -> Iterator[None]:
    """Ends it after the block."""
    try:
        yield
    finally:
        process.terminate()
        process.wait(30)


@pytest.mark.long
def test_prometheus_gets_what_the_dashboard_shows(
    database_url: str, redis_url: str, prefix: str, tmp_path: Path
) -> None:
    relay_port, consumer_port, port = free_port(), free_port(), free_port()
    program("prometheus")
    environment = os.environ | {
        "DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix,
        "OUTBOX_HTTP_PORT": str(relay_port), "CONSUMER_HTTP_PORT": str(consumer_port),
    }  # fmt: skip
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
            stack.enter_context(ended(subprocess.Popen(
                [sys.executable, "-m", *command], cwd=tmp_path, env=environment | {"PYTHONPATH": str(ROOT)},
                stderr=(tmp_path / f"{command[0]}.log").open("w"),
            )))  # fmt: skip
        prometheus = Prometheus(tmp_path, port, {"outbox-relay": relay_port, "outbox-consumer": consumer_port})
        stack.enter_context(ended(prometheus.process))
        silent: set[str] = set()

        def shown() -> bool:
            """Whether there is something to see of everything that happens here; events go on coming meanwhile."""
            with psycopg.connect(database_url) as connection:
                record(
                    connection, *(Event(topic="orders", type="ordered", payload={"bad": bad}) for bad in (True, False))
                )
            asked = {expression: expression.replace("$__rate_interval", "20s") for expression in queries()}
            silent.clear()
            silent.update(
                re.findall(r"outbox_\w+", one)[0] for one, query in asked.items() if not prometheus.ask(query)
            )
            return silent <= QUIET

        try:
            eventually(shown, 60, ignoring=(OSError,))
        except AssertionError as error:
            error.add_note(f"nothing to see of {silent - QUIET}")
            raise
        eventually(lambda: prometheus.ask("ALERTS{alertname='OutboxDeadLetters', consumer='shop'}"))
        assert {sample["metric"]["alertname"] for sample in prometheus.ask("ALERTS")} == {"OutboxDeadLetters"}


#: Of what there is nothing to show: no trouble, no job, no limit of Redis' memory, and nothing published again.
QUIET = {
    "outbox_relay_published_events_total", "outbox_relay_failures_total", "outbox_stream_paused", "outbox_consumer_paused",
    "outbox_server_up", "outbox_queue_jobs", "outbox_queue_ready_seconds", "outbox_redis_memory_ratio", "outbox_waiting_events",
}  # fmt: skip
