"""Waiting for a condition with a deadline, never for a time; and for the end of a process."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable
from typing import Any, TypeVar

import psycopg

_T = TypeVar("_T")
_POLL_SECONDS = 0.02
#: Until when what has not happened may still happen, on however busy a machine.
_EVER_SECONDS = 60


class TooLate(AssertionError):
    """Something took longer than it may. Where tests share the processors that may be their doing: `.ci/run` has such a test tried again
    with nothing beside it. What is wrong, or has not happened within a minute, is no such thing."""


def eventually(
    condition: Callable[[], _T],
    timeout_seconds: float = 60,
    message: str = "",
    *,
    ignoring: tuple[type[Exception], ...] = (),
) -> _T:
    """Call `condition` until its value is true, and return that value.

    Args:
        ignoring: errors that count as "not yet", as of a server that is being restarted.

    Raises:
        AssertionError: it was not true in time; shows the last value, or the last error. `TooLate`, if that is less than a minute.
    """
    deadline = time.monotonic() + timeout_seconds
    while True:
        expired = time.monotonic() > deadline  # looked at first, so that the condition has the last word
        error: Exception | None = None
        try:
            if value := condition():
                return value
            last = repr(value)
        except ignoring as caught:
            error = caught
            last = repr(caught)
        if expired:
            name = message or getattr(condition, "__name__", "the condition")
            kind = TooLate if timeout_seconds < _EVER_SECONDS else AssertionError
            raise kind(f"not within {timeout_seconds} s: {name}; last seen: {last}") from error
        time.sleep(_POLL_SECONDS)


def stops_within(limit_seconds: float, started: Callable[[], subprocess.Popen[bytes]], tries: int = 3) -> None:
    """See that a process ends well, and `in_time`, after SIGTERM."""

    def stopping() -> float:
        process, begun = started(), time.monotonic()
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0
        return time.monotonic() - begun

    in_time(limit_seconds, stopping, tries=tries)


def in_time(limit_seconds: float, turn: Callable[[], float], what: str = "it", *, tries: int = 3) -> None:
    """See that `turn`, which says how many seconds something took, stays within the limit at one of the tries.

    The machine may be busy with something else just then: what cannot be done in time is not done at any of them.

    Raises:
        TooLate: at none.
    """
    took = list[float]()
    while not took or min(took) >= limit_seconds:
        if len(took) == tries:
            raise TooLate(
                f"{what} was to take less than {limit_seconds} s, and took {', '.join(f'{each:.2f}' for each in took)}"
            )
        took.append(turn())


def flush_statistics(connection: psycopg.Connection[Any]) -> None:
    """Return when PostgreSQL's statistics have what the connection did. Before version 15 nobody can ask for it: it takes a while."""
    if connection.info.server_version >= 150_000:
        connection.execute("SELECT pg_stat_force_next_flush()")
        return
    for _ in ("it is sent", "it is written down"):
        connection.execute("SELECT pg_sleep(0.6)")


def fault_seconds(seconds: float, case_seconds: float) -> float:
    """How long an outage or a load lasts: shortened, or as the acceptance case says where TEST_CASE_TIMES=1 is set."""
    return case_seconds if os.environ.get("TEST_CASE_TIMES") == "1" else seconds
