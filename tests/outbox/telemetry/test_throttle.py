"""`Throttle` repeats a message about a lasting condition."""

from types import SimpleNamespace

from outbox.telemetry import repeats


def test_condition_is_logged_once_per_period_and_again_when_it_recurs(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(repeats, "clock", clock)
    throttle, once, now = repeats.Throttle(60), repeats.Throttle(), 0.0
    assert [throttle.allows("a"), throttle.allows("a"), throttle.allows("b"), once.allows()] == [
        True,
        False,
        True,
        True,
    ]
    throttle.retain(["a"])
    now = 59.0
    assert [throttle.allows("a"), throttle.allows("b")] == [False, True]
    now = 60.0
    assert [throttle.allows("a"), throttle.allows("b"), once.allows()] == [True, False, False]
