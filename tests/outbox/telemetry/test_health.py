"""What follows from what a loop says of itself."""

from __future__ import annotations

import time

import psycopg
import pytest

from outbox.errors import StaleRelay, TransportUnavailable
from outbox.telemetry.health import PULSE_BYTES, Health, Heartbeat, reason


def status(pulse: Heartbeat, standstill_seconds: float = 0.0) -> tuple[str, str]:
    """As it is seen when nothing was said for longer than `standstill_seconds`."""
    time.sleep(0.001)
    (loop,) = Health({"relay": pulse}, standstill_seconds).loops()
    return loop.status, loop.why


def test_a_loop_that_has_not_begun_waits() -> None:
    """However long: with --strict nothing begins while a server is away."""
    assert status(Heartbeat()) == ("waits", "it has not begun yet")


def test_silence_is_a_standstill_wherever_it_is() -> None:
    pulse = Heartbeat()
    pulse.begin()
    assert status(pulse, 30) == ("ok", "")
    assert status(pulse) == ("stands still", "a server has not answered, or holds a lock")
    pulse.into("the handler of paid", 0)
    assert status(pulse) == ("stands still", "in the handler of paid for 0 s")
    pulse.out()
    pulse.waits("Redis is away")
    assert status(pulse, 30) == ("waits", "Redis is away")
    assert status(pulse) == ("stands still", "Redis is away")  # it does not even try any more


def test_what_may_take_long_does_not_stand_still_before() -> None:
    pulse = Heartbeat()
    pulse.begin()
    pulse.into("the handler of paid", 60)
    assert status(pulse) == ("ok", "in the handler of paid for 0 s")
    pulse.into("the handler of paid", 0.0001)
    assert status(pulse)[0] == "stands still"
    pulse.into("the handler of paid", 60)
    pulse.out()
    assert status(pulse)[0] == "stands still"


def test_steps_are_progress_but_what_is_waited_for_stays() -> None:
    pulse = Heartbeat()
    pulse.begin()
    pulse.waits("cannot publish to a: NOPERM")
    pulse.step()
    assert status(pulse, 30)[0] == "waits"
    pulse.beat()
    assert status(pulse, 30)[0] == "ok"


def test_who_takes_the_place_of_another_is_no_progress() -> None:
    """Or a process that ends again and again, before it has done anything, would look healthy."""
    memory = memoryview(bytearray(PULSE_BYTES))
    first = Heartbeat(memory)
    first.begin()
    first.into("the handler of paid", 60)
    first.stops()
    assert status(first) == ("waits", "it was asked to stop")
    before = Health({"relay": first}, 30).loops()[0].seconds
    Heartbeat(memory).begin()
    assert status(first)[0] == "stands still"
    assert Health({"relay": first}, 30).loops()[0].seconds > before


def test_long_names_fit() -> None:
    pulse = Heartbeat()
    pulse.begin()
    pulse.into("é" * 1000, 0)
    pulse.waits("ü" * 1000)
    assert status(pulse, 30) == ("waits", "ü" * 115)
    pulse.beat()
    assert status(pulse, 30)[1] == f"in {'é' * 115} for 0 s"


@pytest.mark.parametrize(
    ("error", "why"),
    [
        (TransportUnavailable("Redis: at 10.0.0.1", "TimeoutError"), "Redis is away or refuses: TimeoutError"),
        (StaleRelay("a", 3, 2), "stream a belongs to a later epoch than this database"),
        (psycopg.OperationalError("host 10.0.0.1, user app"), "PostgreSQL is away or refuses"),
    ],
)
def test_reasons_tell_no_addresses(error: Exception, why: str) -> None:
    assert reason(error) == why
