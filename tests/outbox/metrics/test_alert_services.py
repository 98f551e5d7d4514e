"""The alerts with two services in one Prometheus, under the labels of common scrape configurations."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
import yaml

from outbox.diagnostics.judge.problems import BY_HARM
from pytest_outbox import missing
from tests.support.paths import ROOT
from tests.support.snippets import shown

Labels = dict[str, str]
#: An object in a promtool test file.
Spec = dict[str, Any]
#: Returns the target labels that a service's relays share.
Layout = Callable[[str], Labels]

RULES = ROOT / "monitoring/alerts.yml"
(GROUP,) = yaml.safe_load(RULES.read_text())["groups"]
EXPRESSIONS: dict[str, str] = {rule["alert"]: rule["expr"] for rule in GROUP["rules"]}
HEALTHY, *OTHERS = yaml.safe_load((ROOT / "monitoring/alerts_test.yml").read_text())["tests"]
SCENARIOS = [each for each in OTHERS if each["input_series"]]
CODES = {code.partition(":")[0] for code in BY_HARM} - {"doctor"}

DISTINCT_LAYOUTS: dict[str, Layout] = {
    "job per service": lambda name: {"job": name},
    "service label": lambda name: {"job": "outbox-relay", "service": name},
    "namespace per service": lambda name: {"job": "pods", "namespace": name, "app_kubernetes_io_name": "outbox-relay"},
    "one namespace": lambda name: {"job": "pods", "namespace": "shop", "app_kubernetes_io_name": f"{name}-relay"},
}
LAYOUTS: dict[str, Layout] = {**DISTINCT_LAYOUTS, "same labels": lambda _: {"job": "outbox-relay"}}
#: States that silence an alert about the same consumer, but only in their own service.
PAUSED_AND_BUSY = [
    {"series": 'outbox_problems{code="operator-pause", level="warning", consumer="wallet"}', "values": "1x60"},
    {"series": 'outbox_consumer_paused{consumer="reports", reason="waiting"}', "values": "0x60"},
]


def run_promtool(tests: list[Spec], folder: Path) -> None:
    promtool = shutil.which("promtool") or missing("no promtool: apt-get install prometheus")
    file = folder / "tests.yml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests}))
    result = subprocess.run([promtool, "test", "rules", file], capture_output=True, text=True, timeout=300)
    assert result.returncode == 0, result.stdout + result.stderr


def case(name: str, series: list[Spec], checks: list[Spec]) -> Spec:
    return {"name": name, "interval": "1m", "input_series": series, "promql_expr_test": checks}


def check(expression: str, time: str, expected: Iterable[Labels], value: float = 1) -> Spec:
    samples = [{"labels": selector("", labels), "value": value} for labels in expected]
    return {"expr": expression, "eval_time": time, "exp_samples": samples}


def selector(metric: str, labels: Labels) -> str:
    pairs = ", ".join(f'{label}="{value}"' for label, value in labels.items())
    return f"{metric}{{{pairs}}}"


def firing(alert: str) -> str:
    return f'group without (alertname, alertstate) (ALERTS{{alertname="{alert}", alertstate="firing"}})'


def scraped(series: Iterable[Spec], service: str, layout: Layout) -> list[Spec]:
    """Give series the target labels of a service's pods, and the identity of its outbox."""
    relabeled = []
    for each in series:
        metric, _, text = each["series"].partition("{")
        labels = dict(re.findall(r'(\w+)="([^"]*)"', text))
        pod = f"{service}-{labels.get('instance', 'a')}"
        labels |= layout(service)
        labels |= {"instance": pod, "pod": pod, "pod_template_hash": pod}
        if "identity" in labels:
            labels["identity"] = service
        relabeled.append({"series": selector(metric, labels), "values": each["values"]})
    return relabeled


def expected_alerts(test: Spec, service: str, layout: Layout) -> list[Labels]:
    """Return the labels of the alerts that a test of alerts_test.yml expects, as they are in a service."""
    alerts = []
    for alert in test.get("exp_alerts", ()):
        labels = alert["exp_labels"] | layout(service)
        if "instance" in labels:
            labels["instance"] = f"{service}-{labels['instance']}"
        if test["alertname"] == "OutboxRelayMissing" and layout not in DISTINCT_LAYOUTS.values():
            labels["identity"] = service
        alerts.append(labels)
    return alerts


@pytest.mark.long
@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_healthy_service_does_not_hide_the_outage_of_another(layout: Layout, tmp_path: Path) -> None:
    healthy = scraped([*HEALTHY["input_series"], *PAUSED_AND_BUSY], "stock", layout)
    tests = []
    for scenario in SCENARIOS:
        checks = [
            check(firing(test["alertname"]), test["eval_time"], expected_alerts(test, "orders", layout))
            for test in scenario["alert_rule_test"]
        ]
        tests.append(case(scenario["name"], healthy + scraped(scenario["input_series"], "orders", layout), checks))
    run_promtool(tests, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("layout", DISTINCT_LAYOUTS.values(), ids=DISTINCT_LAYOUTS)
def test_same_outage_in_two_services_raises_an_alert_for_each(layout: Layout, tmp_path: Path) -> None:
    tests = []
    for scenario in SCENARIOS:
        series = scraped(scenario["input_series"], "orders", layout)
        series += scraped(scenario["input_series"], "stock", layout)
        checks = []
        for test in scenario["alert_rule_test"]:
            alerts = expected_alerts(test, "orders", layout) + expected_alerts(test, "stock", layout)
            checks.append(check(firing(test["alertname"]), test["eval_time"], alerts))
        tests.append(case(scenario["name"], series, checks))
    run_promtool(tests, tmp_path)


def test_scenarios_raise_every_alert() -> None:
    tests = [test for scenario in SCENARIOS for test in scenario["alert_rule_test"]]
    assert {test["alertname"] for test in tests if test.get("exp_alerts")} == EXPRESSIONS.keys()


def relay_pod(name: str, start: int, end: int, active_from: int) -> list[Spec]:
    """Return the series of a relay that is scraped from minute `start` until before minute `end`.

    Its first scrape finds no server state. When it takes over, consumers are restarting and a backlog has built up.
    """
    minutes = range(start, end)

    def series(metric: str, labels: Labels, values: list[object]) -> Spec:
        samples = ["_"] * start + values + ["stale"]
        return {"series": selector(metric, labels | {"instance": name}), "values": " ".join(map(str, samples))}

    def state(usual: object, at_takeover: object) -> list[object]:
        return ["stale", *(at_takeover if minute == active_from + 1 else usual for minute in minutes[1:])]

    absent = {"code": "consumer-absent", "level": "error", "consumer": "wallet"}
    overdue = {"code": "schedule-overdue", "level": "error", "consumer": "wallet"}
    return [
        series("outbox_relay_standing_by", {}, [int(minute < active_from) for minute in minutes]),
        series("outbox_server_up", {"server": "postgresql"}, [int(minute > start) for minute in minutes]),
        series("outbox_identity_info", {"identity": "1"}, state(1, 1)),
        series("outbox_backlog_seconds", {"topic": "payments"}, state(0.1, 70)),
        series("outbox_group_unacknowledged_seconds", {"topic": "payments", "group": "wallet"}, state(0.2, 70)),
        series("outbox_schedule_overdue_seconds", {"consumer": "wallet", "type": "invoice"}, state(0, 70)),
        series("outbox_problems", absent, state("stale", 1)),
        series("outbox_problems", overdue, state("stale", 1)),
    ]


@pytest.mark.long
@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_deployments_raise_no_alert(layout: Layout, tmp_path: Path) -> None:
    rolling = [
        *relay_pod("old-1", 0, 21, active_from=0),
        *relay_pod("old-2", 0, 23, active_from=21),
        *relay_pod("new-1", 20, 61, active_from=23),
        *relay_pod("new-2", 22, 61, active_from=61),
    ]
    recreated = [*relay_pod("old", 0, 20, active_from=0), *relay_pod("new", 21, 61, active_from=21)]
    quiet = check('count_over_time(ALERTS{alertstate="firing"}[1h])', "1h", [])
    tests = []
    for name, pods in (("rolling", rolling), ("recreated", recreated)):
        series = scraped(pods, "orders", layout) + scraped(HEALTHY["input_series"], "stock", layout)
        tests.append(case(name, series, [quiet]))
    run_promtool(tests, tmp_path)


def guide_table(heading: str) -> list[list[str]]:
    """Return the cells of the table in a section of the monitoring guide."""
    text = (ROOT / "docs/operations/monitoring.md").read_text()
    section = text.partition(f"### {heading}\n")[2].partition("\n#")[0]
    return [line.split("|")[1:-1] for line in section.splitlines() if line.startswith(("| `", "| [`"))]


def quoted(cell: str) -> list[str]:
    return re.findall(r"`([\w-]+)`", cell)


def documented_alerts() -> dict[str, list[str]]:
    """Return the alerts that the guide lists for each error code."""
    return {code: quoted(alerts) for codes, alerts, _ in guide_table("Alerts by problem") for code in quoted(codes)}


def test_guide_lists_an_alert_for_every_error_of_the_status() -> None:
    rows = guide_table("Problem codes")
    assert {name for row in rows for cell in row for name in quoted(cell)} >= CODES
    errors = {code for codes, error, _ in rows if error.strip() for code in quoted(codes)}
    assert documented_alerts().keys() == errors
    for code, alerts in documented_alerts().items():
        assert alerts, code
        assert set(alerts) <= EXPRESSIONS.keys(), code


@pytest.mark.long
def test_every_error_without_its_own_alert_raises_the_general_one(tmp_path: Path) -> None:
    covered = {code for code, alerts in documented_alerts().items() if "OutboxStatusError" not in alerts}
    series = [
        {"series": selector("outbox_problems", {"code": code, "level": "error"}), "values": "1x10"} for code in CODES
    ]
    expected = [{"code": code, "severity": "critical"} for code in CODES - covered]
    run_promtool([case("errors", series, [check(firing("OutboxStatusError"), "10m", expected)])], tmp_path)


@pytest.mark.long
def test_autoscaling_queries_count_the_backlog_of_one_consumer_once(tmp_path: Path) -> None:
    page = "docs/how-to/kubernetes.md"
    scaled = yaml.safe_load(shown(page, "autoscaling"))["spec"]
    deployment, *_ = yaml.safe_load_all((ROOT / "examples/kubernetes/consumer.yaml").read_text())
    assert scaled["scaleTargetRef"]["name"] == deployment["metadata"]["name"]
    events = "outbox_group_unacknowledged_events"
    samples = [
        (events, {"topic": "payments", "group": "wallet"}, 3000),
        (events, {"topic": "customers", "group": "wallet"}, 500),
        (events, {"topic": "payments", "group": "audit"}, 9000),
        ("outbox_queue_jobs", {"queue": "mail", "status": "ready"}, 40),
        ("outbox_queue_jobs", {"queue": "mail", "status": "running"}, 2),
        ("outbox_queue_jobs", {"queue": "mail", "status": "delayed"}, 700),
    ]
    series = [
        {"series": selector(metric, labels | {"namespace": namespace, "instance": relay}), "values": str(value * scale)}
        for metric, labels, value in samples
        for namespace, scale in (("shop", 1), ("other", 2))
        for relay in ("a", "b")
    ]
    checks = [
        check(scaled["triggers"][0]["metadata"]["query"], "0m", [{}], 3500),
        check(shown(page, "autoscaling-queue"), "0m", [{}], 42),
    ]
    run_promtool([case("autoscaling", series, checks)], tmp_path)
