"""Wait for a condition with a deadline instead of sleeping."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import Any, TypeVar

import psycopg

from tests.support import loop_clock

_T = TypeVar("_T")


def eventually(
    condition: Callable[[], _T],
    timeout_seconds: float = 60,
    message: str = "",
    *,
    ignoring: tuple[type[Exception], ...] = (),
    poll_seconds: float = 0.02,
) -> _T:
    """Call `condition` until its value is true, and return that value.

    After each unsuccessful call that steps a relay or a worker, a stopped clock advances by `loop_clock.STEP_SECONDS`.

    Args:
        ignoring: errors that count as "not yet", such as those of a restarting server.
        poll_seconds: the pause between calls. Increase it for an expensive condition.

    Raises:
        AssertionError: it was not true in time; shows the last value, or the last error.
    """
    deadline = time.monotonic() + timeout_seconds
    while True:
        expired = time.monotonic() > deadline  # read first, so the condition is checked once after the deadline
        error: Exception | None = None
        steps = loop_clock.steps()
        try:
            if value := condition():
                return value
            last = repr(value)
        except ignoring as caught:
            error = caught
            last = repr(caught)
        if expired:
            name = message or getattr(condition, "__name__", "the condition")
            raise AssertionError(f"not within {timeout_seconds} s: {name}; last seen: {last}") from error
        if loop_clock.steps() > steps and loop_clock.is_stopped():
            loop_clock.advance(loop_clock.STEP_SECONDS)
        time.sleep(poll_seconds)


def run_steps(loop: Any, number: int) -> list[Any]:
    """Step a relay or a worker, with `loop_clock.STEP_SECONDS` before each step, and return the results."""
    results = []
    for _ in range(number):
        loop_clock.advance(loop_clock.STEP_SECONDS)
        results.append(loop.run_once())
    return results


def flush_statistics(connection: psycopg.Connection[Any]) -> None:
    """Wait until the statistics views include this connection's work. PostgreSQL 14 cannot force a flush."""
    if connection.info.server_version >= 150_000:
        connection.execute("SELECT pg_stat_force_next_flush()")
        return
    for _ in ("sent", "written"):
        connection.execute("SELECT pg_sleep(0.6)")


def fault_seconds(seconds: float, case_seconds: float) -> float:
    """Return the duration of an outage or load: short, or that of the acceptance case if TEST_CASE_TIMES=1."""
    return case_seconds if os.environ.get("TEST_CASE_TIMES") == "1" else seconds
