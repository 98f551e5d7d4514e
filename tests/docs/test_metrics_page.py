"""Check the metrics in the monitoring guide and the runbook."""

from __future__ import annotations

import re

import pytest
from prometheus_client import REGISTRY

from outbox.metrics import METRICS
from tests.support.paths import ROOT

PAGES = ROOT / "docs/operations"


def test_documented_metrics_exist() -> None:
    text = (PAGES / "monitoring.md").read_text() + (PAGES / "runbook.md").read_text()
    named = set(re.findall(r"\boutbox_[a-z_]+", text))
    assert named
    assert named - {metric.name for metric in METRICS} == set()


@pytest.mark.long
def test_embedded_relay_exports_to_the_application_registry(
    database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = re.search(r"<!-- test: metrics -->\n```python\n(.*?)```", (PAGES / "monitoring.md").read_text(), re.DOTALL)
    assert found
    for name, value in (("DATABASE_URL", database_url), ("REDIS_URL", redis_url), ("OUTBOX_KEY_PREFIX", prefix)):
        monkeypatch.setenv(name, value)
    names: dict[str, object] = {}
    exec(found[1], names)  # noqa: S102  # our own page
    relay, metrics = names["relay"], names["metrics"]
    try:
        relay.run_once()  # type: ignore[attr-defined]
        assert REGISTRY.get_sample_value("outbox_server_up", {"server": "postgresql"}) == 1
    finally:
        relay.close()  # type: ignore[attr-defined]
        REGISTRY.unregister(metrics)  # type: ignore[arg-type]
