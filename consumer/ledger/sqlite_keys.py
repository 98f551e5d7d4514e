"""Idempotency keys in a test's SQLite database, where they commit and roll back with the test's data."""

from __future__ import annotations

import sqlite3

from sqlalchemy import Connection

# Alembic's `include_object` filter ignores a table with the ledger's name.
_CREATE = "CREATE TABLE IF NOT EXISTS processed_messages (test text, key text, PRIMARY KEY (test, key))"
_INSERT = "INSERT OR IGNORE INTO processed_messages VALUES (?, ?)"


def insert(connection: Connection | sqlite3.Connection, test_id: str, key: tuple[str, ...]) -> bool:
    """Return whether the key is new in this test. Test suites empty only their own tables, so old keys remain."""
    execute = connection.exec_driver_sql if isinstance(connection, Connection) else connection.execute
    execute(_CREATE)
    return execute(_INSERT, (test_id, repr(key))).rowcount == 1
