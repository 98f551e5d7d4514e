"""Idempotency keys in a test's SQLite database, where they commit and roll back with the test's data."""

from __future__ import annotations

import sqlite3

from sqlalchemy import Connection

# Alembic's `include_object` filter ignores a table with the ledger's name.
_CREATE = "CREATE TABLE IF NOT EXISTS processed_messages (test text, key text, PRIMARY KEY (test, key))"
#: The column ``key`` has the key, followed by the digest of its tenant.
_FIND = "SELECT key FROM processed_messages WHERE test = ? AND instr(key, ?) = 1"
_INSERT = f"INSERT INTO processed_messages SELECT ?, ? WHERE NOT EXISTS ({_FIND})"


def insert(
    connection: Connection | sqlite3.Connection, test_id: str, key: tuple[str, ...], tenant: int
) -> tuple[bool, int]:
    """Return whether the key is new in this test, and the tenant that has it.

    Test suites empty only their own tables, so the keys of earlier tests remain.
    """
    execute = connection.exec_driver_sql if isinstance(connection, Connection) else connection.execute
    execute(_CREATE)
    prefix = f"{key!r} "
    if execute(_INSERT, (test_id, f"{prefix}{tenant}", test_id, prefix)).rowcount == 1:
        return True, tenant
    [(stored,)] = execute(_FIND, (test_id, prefix))
    return False, int(stored.removeprefix(prefix))
