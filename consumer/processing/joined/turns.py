"""Make a handler's concurrent tasks and threads take turns with transactions that write or lock.

They share one connection, so PostgreSQL's locks do not exclude them from each other, and two of them could both read a
row FOR UPDATE. A transaction does not wait for one that could never end first: one that had its turn when this task
started or, on a blocking driver, one of the same thread.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar

import sqlalchemy

from consumer.processing.joined.drivers import Driver

#: The longest wait for one other transaction, whose task may itself be waiting for this one.
_WAIT_SECONDS = 30.0
_POLL_SECONDS = 0.002


class _Turn:
    def __init__(self) -> None:
        self.thread = threading.get_ident()


#: The turns of the current code and of the code that started its task or thread.
_enclosing: ContextVar[frozenset[_Turn]] = ContextVar("enclosing_turns", default=frozenset())


class Turns:
    """The views whose transactions have written or locked. `check` raises if the event has failed."""

    def __init__(self, driver: Driver, check: Callable[[], None]) -> None:
        self._driver, self._check = driver, check
        self._turns: dict[object, _Turn] = {}

    def take(self, view: object) -> bool:
        """Wait for the other transactions to end, without ``driver.lock``. Return False after a time-out."""
        waiting_for, deadline = None, 0.0
        while view not in self._turns and (other := self._try(view)):
            if other is not waiting_for:
                waiting_for, deadline = other, time.monotonic() + _WAIT_SECONDS
            elif time.monotonic() > deadline:
                return False
            if self._driver.is_async:
                sqlalchemy.util.await_only(asyncio.sleep(_POLL_SECONDS))
            else:
                time.sleep(_POLL_SECONDS)
        return True

    def end(self, view: object) -> None:
        self._turns.pop(view, None)

    def _try(self, view: object) -> _Turn | None:
        """Take a turn, or return the one to wait for."""
        with self._driver.lock:
            self._check()
            turn, enclosing = _Turn(), _enclosing.get()
            for other in self._turns.values():
                if other not in enclosing and (self._driver.is_async or other.thread != turn.thread):
                    return other
            self._turns[view] = turn
            _enclosing.set(frozenset(self._turns.values()))
            return None
