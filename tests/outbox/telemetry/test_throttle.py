"""`Throttle` repeats a message about a lasting condition."""

from outbox.telemetry import repeats
from tests.support import loop_clock


def test_condition_is_logged_once_per_period_and_again_when_it_recurs():
    loop_clock.stop("outbox.telemetry.repeats")
    throttle, once = repeats.Throttle(60), repeats.Throttle()
    assert [throttle.allows("a"), throttle.allows("a"), throttle.allows("b"), once.allows()] == [
        True,
        False,
        True,
        True,
    ]
    throttle.retain(["a"])
    loop_clock.advance(59)
    assert [throttle.allows("a"), throttle.allows("b")] == [False, True]
    loop_clock.advance(1)
    assert [throttle.allows("a"), throttle.allows("b"), once.allows()] == [True, False, False]
