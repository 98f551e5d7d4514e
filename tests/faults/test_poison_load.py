"""Poison messages, duplicates, stale versions and killed workers in one workload."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from outbox.embedded import ValkeyServer
from tests.support.poison_load import Load, run_load
from tests.support.waiting import fault_seconds

pytestmark = pytest.mark.long


@pytest.mark.extended
def test_valid_events_are_applied_once_and_poison_messages_are_dead_lettered(
    database_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    events = int(fault_seconds(3000, 20_000))
    load = Load(events)
    counts = run_load(database_url, own_valkey().url, load)  # asserts the outcome of every event
    assert counts["dead_letters"] > events / 200
    assert counts["killed"]
    assert counts["process_exits"] >= 5 * events / 2000
