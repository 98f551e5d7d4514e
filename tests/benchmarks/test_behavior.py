"""The recorded failure behavior matches the code."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict

import pytest

from benchmarks.harness import deployment
from benchmarks.suites import behavior
from outbox.embedded import ValkeyServer


@pytest.mark.extended
@pytest.mark.parametrize(
    "scenario",
    [
        "Relay killed after publishing",
        "Consumer killed after its COMMIT",
        "Redis restarts empty",
    ],
)
def test_outcome_matches_the_recorded_one(
    database_url: str, own_valkey: Callable[..., ValkeyServer], monkeypatch: pytest.MonkeyPatch, scenario: str
) -> None:
    monkeypatch.setattr(deployment, "_TIMEOUT_SECONDS", 60)
    recorded = json.loads(behavior.RESULTS.read_text())["libraries"]["outbox-consumer"]["cells"][scenario]
    assert asdict(behavior.run_scenario(behavior.OURS, scenario, database_url, own_valkey())) == recorded
