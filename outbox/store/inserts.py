"""Counting of inserted rows, and the released names of `outbox.inserts`."""

from __future__ import annotations

import uuid
from collections import Counter
from typing import Any

import psycopg
from psycopg import sql

from outbox.inserts import DRIVERS, insert, insert_expression, insert_parameters

__all__ = ["DRIVERS", "count_rows", "insert", "insert_expression", "insert_parameters"]


def count_rows(connection: psycopg.Connection[Any], ids: list[uuid.UUID]) -> Counter[uuid.UUID]:
    """Count the committed rows with each ID in every outbox of the database. Scans the tables, so only for tests."""
    schemas = "SELECT schemaname FROM pg_tables WHERE tablename = 'outbox_schema_version'"
    counts: Counter[uuid.UUID] = Counter()
    for (schema,) in connection.execute(schemas).fetchall():
        query = sql.SQL("SELECT event_id FROM {} WHERE event_id = ANY(%s)").format(sql.Identifier(schema, "outbox"))
        counts.update(event_id for (event_id,) in connection.execute(query, (ids,)))
    return counts
