"""Retry policy of the relay and consumer loops: retry PostgreSQL and Redis failures until success or shutdown."""

from __future__ import annotations

import contextlib
import logging
import random
import threading
from collections.abc import Callable
from typing import Final, TypeVar

import psycopg
import tenacity

from outbox import clock
from outbox.loggers import Logger
from outbox.text.formatting import one_line

T = TypeVar("T")

_FIRST_PAUSE_SECONDS: Final = 0.05
_REMIND_SECONDS: Final = 30.0
#: SQLSTATE prefixes that indicate a server problem rather than a bad statement: connection (08), resources (53),
#: operator intervention and shutdown (57P), system (58), and demotion to a read-only replica (25006).
UNAVAILABLE_SQLSTATES: Final = ("08", "53", "57P", "58", "25006")


class Stop:
    """A signal-safe stop flag for a single waiting thread.

    `threading.Event` is unsafe in a signal handler, because the interrupted thread may hold its lock.
    `queue.SimpleQueue` is unsafe with a timeout: on Python 3.11, `get` never returns if the time ends before it blocks.
    """

    def __init__(self) -> None:
        self._stopped = False
        self._wake = threading.Lock()  # held until a stop is requested
        self._wake.acquire()

    def set(self) -> None:
        """Request a stop."""
        self._stopped = True
        with contextlib.suppress(RuntimeError):  # an earlier request has released it
            self._wake.release()

    def is_set(self) -> bool:
        """Return whether a stop was requested."""
        return self._stopped

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for a stop request, and return whether there is one."""
        if not self._stopped:
            self._wake.acquire(timeout=seconds)
        return self._stopped


def is_database_unavailable(error: BaseException | None) -> bool:
    """Return whether a psycopg error, possibly wrapped by SQLAlchemy, means that PostgreSQL is unavailable."""
    error = getattr(error, "orig", None) or error
    if not isinstance(error, psycopg.Error):
        return False
    if error.sqlstate is None:  # client-side error: refused, timed out, reset
        return isinstance(error, psycopg.OperationalError | psycopg.InterfaceError)
    return error.sqlstate.startswith(UNAVAILABLE_SQLSTATES)


def retry_until_done(
    call: Callable[[], T],
    *,
    is_retryable: Callable[[BaseException], bool],
    max_delay_seconds: float,
    stopping: Stop,
    failed: Callable[[BaseException], None],
    log: Logger,
    component: str,
) -> T | None:
    """Retry `call` until it succeeds and return its result, or None if `stopping` is set first.

    The delay doubles from 0.05 seconds up to `max_delay_seconds`, less up to 25% jitter so that processes do not
    retry in step. An outage is logged when it begins, about every 30 seconds, and when it ends.

    Args:
        failed: Called after each failure, before the delay.
        component: Prefix of log messages and actions, e.g. ``relay``.

    Raises:
        BaseException: Any error that `is_retryable` rejects.
    """
    try:
        return call()  # every iteration of a loop comes here, and setting up tenacity costs as much as a round trip
    except Exception as error:
        if not is_retryable(error):
            raise
        first_error = [error]

    began = 0.0
    logged_at = 0.0
    action = component.partition(" ")[0]

    def attempt() -> T:
        if first_error:
            raise first_error.pop()
        return call()

    def before_sleep(state: tenacity.RetryCallState) -> None:
        error = state.outcome.exception() if state.outcome else None
        assert error is not None
        nonlocal began, logged_at
        now = clock.monotonic()
        began = began or now
        notable = state.attempt_number == 1 or now - logged_at >= _REMIND_SECONDS
        if notable:
            logged_at = now
        log.log(
            logging.WARNING if notable else logging.DEBUG,
            "%s will retry after failed attempt %d: %s", component, state.attempt_number, one_line(error),
            extra={"action": f"{action}_waits", "error": type(error).__name__},
        )  # fmt: skip
        failed(error)

    def pause(seconds: float) -> None:
        stopping.wait(seconds)

    backoff = tenacity.wait_exponential(multiplier=_FIRST_PAUSE_SECONDS, max=max_delay_seconds)
    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception(is_retryable),
        wait=lambda state: backoff(state) * random.uniform(0.75, 1),
        stop=lambda state: stopping.is_set(),
        sleep=pause,
        before_sleep=before_sleep,
    )
    try:
        result = retrying(attempt)
    except tenacity.RetryError:
        return None
    if not stopping.is_set():  # after a stop, the call may return while the server is still unavailable
        log.warning(
            "%s resumed after %.1f s", component, clock.monotonic() - began, extra={"action": f"{action}_goes_on"}
        )  # fmt: skip
    return result
