"""Make a handler's concurrent tasks and threads take turns with transactions that write or lock.

They share one connection, so PostgreSQL's locks do not exclude them from each other, and two of them could both read a
row FOR UPDATE. A transaction does not wait for one that could never end first: one that had its turn when this task
started or, on a blocking driver, one of the same thread.

A query can write without showing it. It gets its turn afterwards if nobody else has one, and is otherwise repeated.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import ContextVar

from consumer.processing.lending.drivers import Driver
from outbox import clock

#: The longest wait for one other transaction, whose task may itself be waiting for this one.
_WAIT_SECONDS = 30.0
_POLL_SECONDS = 0.002


class _Turn:
    def __init__(self) -> None:
        self.thread = threading.get_ident()


#: The turns of the current code and of the code that started its task or thread.
_enclosing: ContextVar[frozenset[_Turn]] = ContextVar("enclosing_turns", default=frozenset())


class Turns:
    """The views whose transactions have written or locked."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._turns: dict[object, _Turn] = {}
        self._reserved: dict[object, _Turn] = {}  # for the view of the latest query

    def take(self, view: object, switch_to: Callable[[object], None]) -> bool:
        """Wait for the other transactions to end, without ``driver.lock``. Return False after a timeout.

        Args:
            switch_to: Raises if the event has failed, and calls `confirm` if another view's latest query has written.
        """
        waiting_for = None
        deadline = 0.0
        while view not in self._turns and (other := self._try(view, switch_to)):
            if other is not waiting_for:
                waiting_for = other
                deadline = clock.monotonic() + _WAIT_SECONDS
            elif clock.monotonic() > deadline:
                return False
            self._driver.sleep(_POLL_SECONDS)
        return True

    def reserve(self, view: object) -> bool:
        """Prepare a turn in case the view's next query writes. Return False if it would have to wait for one."""
        self._reserved = {}
        if view in self._turns:
            return True
        if self._turns and self._blocker():
            return False
        self._reserved[view] = turn = _Turn()
        _enclosing.set(frozenset([*self._turns.values(), turn]))
        return True

    def confirm(self) -> None:
        self._turns = self._reserved | self._turns

    def end(self, view: object) -> None:
        self._turns.pop(view, None)
        self._reserved.pop(view, None)

    def _try(self, view: object, switch_to: Callable[[object], None]) -> _Turn | None:
        """Take a turn, or return the one to wait for."""
        with self._driver.lock:
            switch_to(view)
            if view in self._turns:  # its own query was confirmed
                return None
            if other := self._blocker():
                return other
            self._turns[view] = _Turn()
            _enclosing.set(frozenset(self._turns.values()))
            return None

    def _blocker(self) -> _Turn | None:
        for other in self._turns.values():
            if other not in _enclosing.get() and (self._driver.is_async or other.thread != threading.get_ident()):
                return other
        return None
