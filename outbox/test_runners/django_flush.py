"""Empty the outbox and consumer tables when Django's test runner flushes a database.

``TransactionTestCase`` truncates only the tables of models, so events and idempotency keys would reach the next test.
The ``post_migrate`` signal cannot be used: ``available_apps`` and ``serialized_rollback`` suppress it.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import cache
from typing import Any

from outbox.table_names import MANAGED_TABLES

#: Tables and partitioned tables in each schema that holds one of our version tables.
_TABLES = """
    SELECT relname, oid::regclass::text FROM pg_class
    WHERE relkind IN ('r', 'p') AND NOT relispartition AND has_table_privilege(oid, 'DELETE') AND relnamespace IN (
        SELECT relnamespace FROM pg_class WHERE relname IN ('outbox_schema_version', 'consumer_schema_version')
        UNION SELECT relnamespace FROM pg_class WHERE oid = to_regclass('outbox_consumer_taskcall')
    )
"""
#: Tables that the migrations fill.
_PRESERVED = "outbox_schema_version", "consumer_schema_version", "outbox_epoch"
#: The tables of the Django app, which are deleted with their jobs.
_TASK_RESULTS = ["outbox_consumer_taskcall", "outbox_consumer_taskattempt"]


def extend_flush_in_tests(django: Any) -> None:
    """Extend the flush of this connection's backend. Does nothing outside Django's test environment."""
    # Django's test environment and test cases create `mail.outbox`.
    if _is_testing() and django.vendor == "postgresql":
        _extend(django.ops.__class__)


def _is_testing() -> bool:
    return hasattr(sys.modules.get("django.core.mail"), "outbox")


@cache
def _extend(operations: Any) -> None:
    """Patch the class, because each thread of a live server has its own connection object."""
    original = operations.execute_sql_flush

    def execute_sql_flush(self: Any, sql_list: Sequence[str]) -> None:
        statements = list(sql_list)
        if _is_testing():
            if self.connection.get_autocommit():  # a recorded table refuses TRUNCATE at other levels
                statements.insert(0, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            statements += _deletions(self.connection)
        original(self, statements)

    operations.execute_sql_flush = execute_sql_flush


def _deletions(django: Any) -> list[str]:
    """Return the statements that empty our tables. DELETE is faster than TRUNCATE on small partitioned tables."""
    with django.cursor() as cursor:
        cursor.execute(_TABLES)
        return [
            f"DELETE FROM {quoted}"  # noqa: S608 - quoted by PostgreSQL
            for name, quoted in cursor.fetchall()
            if name in _TASK_RESULTS or (MANAGED_TABLES.fullmatch(name) and name not in _PRESERVED)
        ]
