"""Find the tables that store a value."""

from __future__ import annotations

from typing import Any

import psycopg
from psycopg import sql


def tables_containing(connection: psycopg.Connection[Any], value: str) -> set[str]:
    """Search every table, so that a new copy of the payload fails the test until the recipe covers it."""
    tables = connection.execute(
        "SELECT relname FROM pg_class "
        "WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p') AND NOT relispartition"
    ).fetchall()
    query = sql.SQL("SELECT 1 FROM {} AS t WHERE t::text LIKE ANY (%s)")
    patterns = [f"%{value}%", f"%{value.encode().hex()}%"]  # bytea is rendered as hex
    return {name for (name,) in tables if connection.execute(query.format(sql.Identifier(name)), [patterns]).fetchone()}
