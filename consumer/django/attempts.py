"""Write `TaskAttempt` rows, which other sessions must see while a task runs and after it rolls back.

They use one connection per process. A second one from Django's pool could wait forever, once tasks hold all of them.
"""

from __future__ import annotations

import os
import socket
import threading
from typing import Any

import psycopg
from django.utils import timezone

from consumer.django import configuration
from consumer.django.models import TaskAttempt, TaskCall
from outbox.postgres import connections
from outbox.text.exceptions import SafeError

#: These statements do not wait for the disk: the commit of the task's outcome flushes them.
_START = """
    INSERT INTO outbox_consumer_taskattempt (call_id, worker, started_at) VALUES (%s, %s, %s)
    RETURNING id, set_config('synchronous_commit', 'off', true)
"""
_FAIL = """
    UPDATE outbox_consumer_taskattempt SET error_class = %s, traceback = %s WHERE id = %s
    RETURNING id, set_config('synchronous_commit', 'off', true)
"""

_lock = threading.Lock()
_connection: psycopg.Connection[Any] | None = None


def start(call: TaskCall) -> TaskAttempt:
    """Record that this process starts a call."""
    attempt = TaskAttempt(call=call, worker=f"{socket.gethostname()}-{os.getpid()}", started_at=timezone.now())
    attempt.pk = _execute(_START, call.id, attempt.worker, attempt.started_at.astimezone())[0][0]
    return attempt


def fail(attempt: TaskAttempt, error: BaseException) -> None:
    """Record the exception that ended an attempt."""
    error_class = f"{type(error).__module__}.{type(error).__qualname__}"
    _execute(_FAIL, error_class, SafeError(error).traceback(), attempt.pk)


def _execute(statement: str, *parameters: object) -> list[Any]:
    """Execute a statement. If the server has closed the idle connection, repeat it on a new one."""
    global _connection
    with _lock:
        if _connection is not None and not _connection.closed:
            try:
                return _connection.execute(statement.encode(), parameters).fetchall()
            except psycopg.OperationalError:
                _connection.close()
        _connection = connections.connect(configuration.database_url(), "consumer task attempts", autocommit=True)
        return _connection.execute(statement.encode(), parameters).fetchall()
