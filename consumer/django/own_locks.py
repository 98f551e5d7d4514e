"""Fail a task that waits for a lock of its own transaction, on another alias or in another thread.

PostgreSQL cannot detect this deadlock, because half of it is in Python. When a statement on another connection has run
for `_WAIT_SECONDS`, the task's idle connection asks the server whether it blocks that statement. If so, the task's
transaction is rolled back. The statement itself continues, so it loses nothing if it belongs to another task.

A statement can be a task's if it runs in that task's context, or if the task is waiting for a thread.
"""

from __future__ import annotations

import os
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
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
    f"the task waited {_WAIT_SECONDS:g} s for a lock that its own transaction holds, in a statement on another "
    'database alias or in another thread. Run this task with "TRANSACTION": False in the backend\'s OPTIONS'
)


@dataclass(frozen=True, eq=False)
class _Statement:
    """A statement outside the tasks' transactions. `loan` is that of the task in whose context it runs, if any."""

    comment: str
    server_process: int
    loan: Loan | None
    started: float


#: The thread of each task that runs in a transaction.
_tasks: dict[Loan, int] = {}
_statements: set[_Statement] = set()
_monitors: dict[int, threading.Thread] = {}  # by process ID


def watch_connections() -> None:
    """Watch the connections of this thread, and all that are opened from now on."""
    connection_created.connect(_watch)
    for connection in connections.all(initialized_only=True):
        _watch(connection)


@contextmanager
def failing_on_own_lock() -> Iterator[None]:
    """The context of a task's call in a transaction."""
    loan = current_loan.get()
    assert loan is not None
    _tasks[loan] = threading.get_ident()
    try:
        yield
    finally:
        del _tasks[loan]


def _watch(connection: Any, **_: object) -> None:
    if connection.vendor == "postgresql" and _execute not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _execute)  # Django removes temporary wrappers from the end


def _execute(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    native = context["connection"].connection
    if not _tasks or native is None or isinstance(native, LentConnection) or is_separate.get():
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
                if statement.loan is loan or (statement.loan is None and timeouts.is_waiting_for_thread(thread)):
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
