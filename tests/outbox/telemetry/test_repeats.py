"""What is counted, and told, of things that happen over and over."""

from __future__ import annotations

from outbox.telemetry.repeats import RepeatLimiter


def test_a_few_are_told_and_the_others_counted_once_a_minute() -> None:
    now = 0.0
    repeats = RepeatLimiter(3, lambda: now)
    assert [repeats.meet(("paid", "OSError"), str(n)) for n in range(10)] == list(range(1, 11))
    repeats.meet(("paid", "ValueError"))
    now = 59.0
    assert repeats.more() == []
    now = 60.0
    assert repeats.more() == [(("paid", "OSError"), 7, "9")]
    assert repeats.meet(("paid", "OSError"), "10") == 11
    assert repeats.more() == []
    now = 120.0
    assert repeats.more() == [(("paid", "OSError"), 1, "10")]
    now = 180.0  # a minute without any
    assert repeats.more() == []
    assert repeats.meet(("paid", "OSError")) == 1


def test_nothing_is_forgotten_at_the_end() -> None:
    repeats = RepeatLimiter(3)
    for _ in range(5):
        repeats.meet(("paid", "OSError"), "x")
    assert repeats.more(at_once=True) == [(("paid", "OSError"), 2, "x")]
    assert repeats.more(at_once=True) == []


def test_of_very_many_kinds_the_last_are_taken_together() -> None:
    repeats = RepeatLimiter(3)
    assert max(repeats.meet((str(n), "OSError")) for n in range(1000)) == 1
    assert [repeats.meet((str(n), "OSError")) for n in range(1000, 1005)] == [1, 2, 3, 4, 5]
    assert repeats.meet(("0", "OSError")) == 2
    assert [number for _, number, _ in repeats.more(at_once=True)] == [2]
