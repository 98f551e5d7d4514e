"""Insert a task's call without putting its arguments in the statement's text, which PostgreSQL logs after an error."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import psycopg
from django.db import transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from consumer.django.models import TaskCall
from outbox.postgres.binding import binding_cursor
from outbox.postgres.drivers import connection_of

_COLUMNS: Final = ("id", "path", "backend", "queue_name", "priority", "run_after", "arguments", "enqueued_at")
_PLACEHOLDERS: Final = ", ".join(["%s"] * len(_COLUMNS))
_INSERT: Final = f"INSERT INTO outbox_consumer_taskcall ({', '.join(_COLUMNS)}) VALUES ({_PLACEHOLDERS})"  # noqa: S608 - constants


def insert_call(connection: BaseDatabaseWrapper, call: TaskCall) -> None:
    """Insert `call` with one statement, which Django's query log and execute wrappers see."""
    driver = connection_of(connection, "enqueue")
    if not isinstance(driver, psycopg.Connection):
        call.save(using=connection.alias, force_insert=True)
        return
    values = [getattr(call, column) for column in _COLUMNS]

    def bind_on_server(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
        if _INSERT not in str(sql):  # an outer wrapper's own query
            return execute(sql, params, many, context)
        # An outer wrapper may have added statements, as django-pghistory does. The server binds only a single one.
        context["cursor"].cursor = binding_cursor(driver)
        return execute(_INSERT, values, many, context)

    # As with `save`, an error marks the enclosing block for rollback, so that its on_commit hooks do not run.
    with (
        transaction.atomic(connection.alias, savepoint=False),
        connection.cursor() as cursor,
        connection.execute_wrapper(bind_on_server),
    ):
        cursor.execute(_INSERT, values)
