"""Loop health as derived from heartbeats."""

from __future__ import annotations

import re

import psycopg
import pytest

from outbox.errors import StaleRelay, TransportUnavailable
from outbox.telemetry.health import HEARTBEAT_BYTES, Health, Heartbeat, outage_reason
from tests.support import loop_clock


@pytest.fixture(autouse=True)
def _clock() -> None:
    loop_clock.stop("outbox.telemetry.health")


def status(heartbeat: Heartbeat, standstill_seconds: float = 0.0) -> tuple[str, str]:
    """Return the status and reason. With the default timeout, any pause is a stall."""
    loop_clock.advance(0.001)
    (loop,) = Health({"relay": heartbeat}, standstill_seconds).loops()
    return loop.status, loop.why


def test_unstarted_loop_is_waiting() -> None:
    """With --strict, a loop does not start while a server is unavailable, however long that lasts."""
    assert status(Heartbeat())[0] == "waits"


def test_missing_heartbeat_is_a_stall_in_every_state() -> None:
    heartbeat = Heartbeat()
    heartbeat.start()
    assert status(heartbeat, 30) == ("ok", "")
    assert status(heartbeat)[0] == "stands still"
    assert "lock" in status(heartbeat)[1]
    heartbeat.enter_operation("the handler of paid", 0)
    state, reason = status(heartbeat)
    assert (state, "the handler of paid" in reason) == ("stands still", True)
    heartbeat.exit_operation()
    heartbeat.record_failure("Redis is unavailable")
    assert status(heartbeat, 30) == ("waits", "Redis is unavailable")
    assert status(heartbeat) == ("stands still", "Redis is unavailable")  # the loop has stopped retrying


@pytest.mark.parametrize(("record", "state"), [("record_failure", "waits"), ("record_stall", "stands still")])
def test_only_a_failure_that_a_restart_cannot_help_is_a_heartbeat(record, state):
    heartbeat = Heartbeat()
    heartbeat.start()
    for _ in range(4):
        loop_clock.advance(10)
        getattr(heartbeat, record)("rejected")
    assert status(heartbeat, 30) == (state, "rejected")


def test_operation_timeout_extends_the_stall_timeout() -> None:
    heartbeat = Heartbeat()
    heartbeat.start()
    heartbeat.enter_operation("the handler of paid", 60)
    state, reason = status(heartbeat)
    assert (state, "the handler of paid" in reason) == ("ok", True)
    heartbeat.enter_operation("the handler of paid", 0.0001)
    assert status(heartbeat)[0] == "stands still"
    heartbeat.enter_operation("the handler of paid", 60)
    heartbeat.exit_operation()
    assert status(heartbeat)[0] == "stands still"


def test_progress_does_not_clear_a_failure() -> None:
    heartbeat = Heartbeat()
    heartbeat.start()
    heartbeat.record_failure("cannot publish to a: NOPERM")
    heartbeat.record_progress()
    assert status(heartbeat, 30)[0] == "waits"
    heartbeat.record_success()
    assert status(heartbeat, 30)[0] == "ok"


def test_restart_does_not_count_as_progress() -> None:
    """Otherwise a process in a crash loop would appear healthy."""
    memory = memoryview(bytearray(HEARTBEAT_BYTES))
    first = Heartbeat(memory)
    first.start()
    first.enter_operation("the handler of paid", 60)
    first.record_shutdown()
    assert status(first)[0] == "waits"
    before = Health({"relay": first}, 30).loops()[0].seconds
    Heartbeat(memory).start()
    assert status(first)[0] == "stands still"
    assert Health({"relay": first}, 30).loops()[0].seconds > before


def test_long_texts_are_truncated() -> None:
    heartbeat = Heartbeat()
    heartbeat.start()
    heartbeat.enter_operation("é" * 1000, 0)
    heartbeat.record_failure("ü" * 1000)
    assert status(heartbeat, 30) == ("waits", "ü" * 115)
    heartbeat.record_success()
    assert status(heartbeat, 30)[1] == f"in {'é' * 115} for 0 s"


@pytest.mark.parametrize(
    ("error", "pattern"),
    [
        (TransportUnavailable("Redis: at 10.0.0.1", "TimeoutError"), "Redis.*TimeoutError"),
        (StaleRelay("a", 3, 2), "stream a .*epoch"),
        (psycopg.OperationalError("host 10.0.0.1, user app"), "PostgreSQL"),
    ],
)
def test_outage_reason_names_the_cause_without_addresses(error: Exception, pattern: str) -> None:
    assert re.search(pattern, outage_reason(error))
    assert not re.search(r"10\.0\.0\.1|user app", outage_reason(error))
