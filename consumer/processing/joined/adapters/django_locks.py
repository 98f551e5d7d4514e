"""Fail a task that waits for a lock of its own transaction, on another alias or in another thread.

PostgreSQL cannot detect this deadlock, because half of it is in Python. When a statement on another connection has run
for `_WAIT_SECONDS`, the task's idle connection asks the server whether it blocks that statement. If so, the task's
transaction is rolled back. The statement itself continues.

A statement is a task's if it runs in that task's context. Python does not record who started a thread, so a statement
outside every task's context counts for any task that is waiting for a thread. If it was another's, an attempt is lost.
"""

from __future__ import annotations

import os
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from django.db import connections
from django.db.backends.signals import connection_created

from consumer.ledger.statements import with_literals
from consumer.processing.containment import timeouts
from consumer.processing.joined.connection import LentConnection
from consumer.processing.joined.loan import Loan, current_loan, is_separate

_WAIT_SECONDS = 3.0
_POLL_SECONDS = 0.5
#: Behind a pooler, a client does not know its server process, so its statement is also recognized by a comment.
_BLOCKS = """
    SELECT FROM pg_locks LEFT JOIN pg_stat_activity USING (pid)
    WHERE NOT granted AND (pid = %s OR starts_with(query, %s)) AND pg_backend_pid() = ANY (pg_blocking_pids(pid))
"""
_CAUSE = (
    f"a statement on another database alias or in another thread waited {_WAIT_SECONDS:g} s for a lock of the task's "
    'own transaction. If the task needs such statements, give it transaction=False, or "TRANSACTION": False in '
    "TaskBackend's OPTIONS"
)


@dataclass(frozen=True, eq=False)
class _Statement:
    """A statement outside the tasks' transactions. `loan` is that of the task in whose context it runs, if any."""

    comment: str
    server_process: int
    loan: Loan | None
    started: float


class _PerThread(threading.local):
    is_started = False


_watching = _PerThread()
#: The tasks that run in a transaction, and the thread of each synchronous one.
_tasks: dict[Loan, int | None] = {}
_statements: set[_Statement] = set()
_monitors: dict[int, threading.Thread] = {}  # by process ID
_is_without_transaction: ContextVar[bool] = ContextVar("is_without_transaction", default=False)


@contextmanager
def in_transaction(loan: Loan, *, is_async: bool) -> Iterator[None]:
    """The context of a task's call in a transaction."""
    if not _watching.is_started:
        _watching.is_started = True
        connection_created.connect(_watch)
        for connection in connections.all(initialized_only=True):  # opened earlier, such as at import
            _watch(connection)
    _tasks[loan] = None if is_async else threading.get_ident()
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
    statement = _Statement(f"/* {uuid.uuid4().hex} */ ", native.info.backend_pid, current_loan.get(), time.monotonic())
    _statements.add(statement)
    try:
        return execute(statement.comment + sql if isinstance(sql, str) else sql, params, many, context)
    finally:
        _statements.discard(statement)


def _monitor() -> None:
    while True:
        threading.Event().wait(_POLL_SECONDS)  # time.sleep fails under libfaketime
        slow = [each for each in _statements.copy() if time.monotonic() - each.started >= _WAIT_SECONDS]
        for statement in slow:
            for loan, thread in _tasks.copy().items():
                is_awaited = statement.loan is None and thread and timeouts.is_waiting_for_thread(thread)
                if statement.loan is loan or is_awaited:
                    with suppress(Exception):  # the task meets the same error
                        _end_if_blocking(loan, statement)


def _end_if_blocking(loan: Loan, statement: _Statement) -> None:
    with loan.driver.lock:
        if loan.has_ended or loan.is_copying or loan.failure:
            return
        loan.driver.send("SELECT pg_stat_clear_snapshot()")  # a transaction keeps its first view of pg_stat_activity
        if loan.driver.send(with_literals(_BLOCKS, [statement.server_process, statement.comment])):
            loan.fail(_CAUSE)
            loan.driver.abort()
