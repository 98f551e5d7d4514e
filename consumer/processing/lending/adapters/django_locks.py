"""Fail a task that waits for a lock of its own transaction, on another alias or in another thread.

PostgreSQL cannot detect this deadlock, because half of it is in Python. When a statement on another connection has run
for `_WAIT_SECONDS`, the task's idle connection asks the server which backends it blocks. If the statement runs in the
task's context and its backend is one of them, the task's transaction is rolled back. The statement itself continues.

Python does not record who started a thread, and a pooler hides a connection's backend. In these cases the wait is only
logged, because it may be another program's.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from django.db import connections
from django.db.backends.signals import connection_created

from consumer.processing.lending.connection import LentConnection
from consumer.processing.lending.loan import Loan, current_loan, is_separate
from outbox import clock
from outbox.envelope import Envelope
from outbox.loggers import Logger

_log = Logger("consumer.process")

_WAIT_SECONDS = 3.0
_POLL_SECONDS = 0.5
_BLOCKED = "SELECT pid FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"
_REMEDY = (
    'If the task needs such statements, give it transaction=False, or "TRANSACTION": False in TaskBackend\'s OPTIONS'
)
_CAUSE = (
    f"a statement on another database alias or in another thread waited {_WAIT_SECONDS:g} s for a lock of the task's "
    f"own transaction. {_REMEDY}"
)
_SUSPICION = (
    "PostgreSQL process %d waits for a lock of task %s %s. If it executes that task's own statement, from "
    f"another database alias or thread, the task never ends. {_REMEDY}"
)


@dataclass(frozen=True, eq=False)
class _Statement:
    """A statement outside the tasks' transactions. `loan` is that of the task in whose context it runs, if any."""

    server_process: int
    loan: Loan | None
    started: float


#: The tasks that run in a transaction, each with its job and the monotonic time at which it began.
_tasks: dict[Loan, tuple[Envelope, float]] = {}
_statements: set[_Statement] = set()
_monitors: dict[int, threading.Thread] = {}  # by process ID
_is_without_transaction: ContextVar[bool] = ContextVar("is_without_transaction", default=False)


@contextmanager
def in_transaction(loan: Loan, job: Envelope) -> Iterator[None]:
    """The context of a task's call in a transaction."""
    connection_created.connect(_watch)  # Django ignores a repeated receiver
    for connection in connections.all(initialized_only=True):  # opened earlier, such as at import
        _watch(connection)
    _tasks[loan] = (job, clock.monotonic())
    try:
        yield
    finally:
        del _tasks[loan]


@contextmanager
def without_transaction() -> Iterator[None]:
    """The context of any other task's call, whose statements may wait for as long as they need."""
    token = _is_without_transaction.set(True)
    try:
        yield
    finally:
        _is_without_transaction.reset(token)


def _watch(connection: Any, **_: object) -> None:
    if connection.vendor == "postgresql" and _execute not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _execute)  # Django removes temporary wrappers from the end


def _execute(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    native = context["connection"].connection
    is_exempt = is_separate.get() or _is_without_transaction.get()  # the first has its own timeout
    if not _tasks or is_exempt or native is None or isinstance(native, LentConnection):
        return execute(sql, params, many, context)
    monitor = threading.Thread(target=_monitor, name="task lock monitor", daemon=True)
    if _monitors.setdefault(os.getpid(), monitor) is monitor:
        monitor.start()
    statement = _Statement(native.info.backend_pid, current_loan.get(), clock.monotonic())
    _statements.add(statement)
    try:
        return execute(sql, params, many, context)
    finally:
        _statements.discard(statement)


def _monitor() -> None:
    reported: set[Loan] = set()
    while True:
        threading.Event().wait(_POLL_SECONDS)  # time.sleep fails under libfaketime
        reported &= _tasks.copy().keys()
        slow = [each for each in _statements.copy() if clock.monotonic() - each.started >= _WAIT_SECONDS]
        for statement in slow:
            for loan, (job, started) in _tasks.copy().items():
                if statement.loan in (loan, None) and started < statement.started:
                    with suppress(Exception):  # the task meets the same error
                        _check(loan, job, statement, reported)


def _check(loan: Loan, job: Envelope, statement: _Statement, reported: set[Loan]) -> None:
    with loan.driver.lock:
        if loan.has_ended or loan.open_copy or loan.failure:
            return
        blocked = [pid for (pid,) in loan.driver.watched(loan.driver.query, _BLOCKED)]
        if statement.loan is loan and statement.server_process in blocked:
            loan.fail(_CAUSE)
            loan.driver.abort()
        elif blocked and loan not in reported:
            reported.add(loan)
            extra = {"action": "handler_slow", "event_id": str(job.id)}
            _log.warning(_SUSPICION, blocked[0], job.type, job.id, extra=extra)
