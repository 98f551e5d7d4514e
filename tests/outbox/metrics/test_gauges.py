"""Background collection of server gauges."""

from __future__ import annotations

import queue

import pytest

from outbox import operations
from outbox.metrics import gauges
from outbox.metrics.gauges import Gauges
from outbox.settings import Settings
from tests.support.probing import refusing_port
from tests.support.waiting import eventually

UNREACHABLE = {
    "database_url": f"postgresql://127.0.0.1:{refusing_port()}/none",
    "redis_url": f"redis://127.0.0.1:{refusing_port()}",
}


@pytest.mark.parametrize("quick", [True, False])
def test_previous_result_is_served_only_if_collection_is_consistently_slow(
    quick: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    responses: queue.SimpleQueue[tuple[bool, None]] = queue.SimpleQueue()
    monkeypatch.setattr(gauges, "CACHE_SECONDS", 0.0)
    monkeypatch.setattr(gauges, "SCRAPE_WAIT_SECONDS", 30.0 if quick else 0.05)
    monkeypatch.setattr(operations, "redis_memory", lambda _: responses.get())
    monkeypatch.setattr(operations, "failure_counts", lambda *_: operations.FailureCounts([], None, None))
    collector = Gauges(Settings(**UNREACHABLE), "public")

    def redis_is_up() -> bool:
        return collector.latest().series["outbox_server_up"]["redis",] == 1

    if quick:
        responses.put((True, None))
        assert redis_is_up()
        monkeypatch.setattr(gauges, "SCRAPE_WAIT_SECONDS", 0.05)
        assert not redis_is_up(), "Redis is now unresponsive"
    else:
        assert not redis_is_up()
        responses.put((True, None))
        eventually(redis_is_up)
        assert redis_is_up(), "served during the next collection"
        monkeypatch.setattr(gauges, "_MAX_STALE_SECONDS", -30.0)
        assert not redis_is_up(), "the previous result has expired"
    responses.put((True, None))  # lets the collection thread exit


def test_consumer_reports_redis_memory_alongside_its_failure_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    failures = operations.FailureCounts([], {("payments", "wallet"): 3}, None)
    monkeypatch.setattr(gauges, "SCRAPE_WAIT_SECONDS", 60.0)
    monkeypatch.setattr(operations, "redis_memory", lambda _: (True, 0.75))
    monkeypatch.setattr(operations, "failure_counts", lambda *_: failures)
    series = Gauges(Settings(**UNREACHABLE), "public").latest().series
    assert series["outbox_dead_letters"] == {("wallet", "payments"): 3}
    assert series["outbox_redis_memory_ratio"] == {(): 0.75}
