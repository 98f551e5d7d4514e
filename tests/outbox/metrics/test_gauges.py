"""Background collection of server gauges."""

from __future__ import annotations

import queue

import pytest

from outbox.diagnostics import monitoring
from outbox.diagnostics.models import FailureCounts
from outbox.metrics import gauges
from outbox.metrics.gauges import Gauges
from outbox.settings import Settings
from tests.support import loop_clock
from tests.support.probing import refusing_port

UNREACHABLE = {
    "database_url": f"postgresql://127.0.0.1:{refusing_port()}/none",
    "redis_url": f"redis://127.0.0.1:{refusing_port()}",
}


@pytest.mark.parametrize("is_slow", [False, True])
def test_previous_result_is_served_only_if_collection_is_consistently_slow(
    is_slow: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: queue.SimpleQueue[None] = queue.SimpleQueue()
    responses: queue.SimpleQueue[tuple[bool, None]] = queue.SimpleQueue()

    def redis_memory(_: Settings) -> tuple[bool, None]:
        requests.put(None)
        return responses.get()

    loop_clock.stop("outbox.metrics.gauges", "outbox.diagnostics.cache")
    monkeypatch.setattr(gauges, "SCRAPE_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(monitoring, "redis_memory", redis_memory)
    monkeypatch.setattr(monitoring, "failure_counts", lambda *_: FailureCounts([], None, None))
    collector = Gauges(Settings(**UNREACHABLE), "public")

    def redis_is_up() -> bool:
        return collector.latest().series["outbox_server_up"]["redis",] == 1

    def start_collection() -> None:
        collector.latest()
        requests.get(timeout=60)

    def finish_collection() -> None:
        responses.put((True, None))
        with collector._cache._changed:
            collector._cache._wait(120)

    start_collection()
    assert not redis_is_up()
    if is_slow:
        loop_clock.advance(1)
    finish_collection()
    assert redis_is_up()

    loop_clock.advance(gauges.CACHE_SECONDS)
    start_collection()
    assert redis_is_up() == is_slow, "Redis has not answered the second collection"
    loop_clock.advance(gauges._MAX_STALE_SECONDS)
    assert not redis_is_up(), "the previous result has expired"
    finish_collection()


def test_consumer_reports_redis_memory_alongside_its_failure_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    failures = FailureCounts([], {("payments", "wallet"): 3}, None)
    monkeypatch.setattr(monitoring, "redis_memory", lambda _: (True, 0.75))
    monkeypatch.setattr(monitoring, "failure_counts", lambda *_: failures)
    series = Gauges(Settings(**UNREACHABLE), "public").latest().series
    assert series["outbox_dead_letters"] == {("wallet", "payments"): 3}
    assert series["outbox_redis_memory_ratio"] == {(): 0.75}
