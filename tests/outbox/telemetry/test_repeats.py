"""Rate limiting of repeated log messages."""

from __future__ import annotations

from outbox.telemetry.repeats import RepeatLimiter


def test_occurrences_beyond_the_limit_are_summarized_once_per_minute() -> None:
    now = 0.0
    limiter = RepeatLimiter(3, lambda: now)
    assert [limiter.record(("paid", "OSError"), str(n)) for n in range(10)] == list(range(1, 11))
    limiter.record(("paid", "ValueError"))
    now = 59.0
    assert limiter.take_summaries() == []
    now = 60.0
    assert limiter.take_summaries() == [(("paid", "OSError"), 7, "9")]
    assert limiter.record(("paid", "OSError"), "10") == 11
    assert limiter.take_summaries() == []
    now = 120.0
    assert limiter.take_summaries() == [(("paid", "OSError"), 1, "10")]
    now = 180.0  # an idle minute
    assert limiter.take_summaries() == []
    assert limiter.record(("paid", "OSError")) == 1


def test_flush_reports_unfinished_intervals() -> None:
    limiter = RepeatLimiter(3)
    for _ in range(5):
        limiter.record(("paid", "OSError"), "x")
    assert limiter.take_summaries(flush=True) == [(("paid", "OSError"), 2, "x")]
    assert limiter.take_summaries(flush=True) == []


def test_excess_keys_share_one_counter() -> None:
    limiter = RepeatLimiter(3)
    assert max(limiter.record((str(n), "OSError")) for n in range(1000)) == 1
    assert [limiter.record((str(n), "OSError")) for n in range(1000, 1005)] == [1, 2, 3, 4, 5]
    assert limiter.record(("0", "OSError")) == 2
    assert [number for _, number, _ in limiter.take_summaries(flush=True)] == [2]
