"""Logical replication publications that include a partitioned table."""

from __future__ import annotations

from typing import Any

import psycopg


def publishing_partitions(connection: psycopg.Connection[Any], schema: str, table: str) -> list[str]:
    """Return the publications that will publish future partitions of a table under their own names.

    A subscriber has no such tables, so it stops at the first row of a new partition.
    """
    by_schema = """
        OR p.oid IN (SELECT pnpubid FROM pg_catalog.pg_publication_namespace WHERE pnnspid = c.relnamespace)
    """
    rows = connection.execute(
        f"""
        SELECT pubname::text FROM pg_catalog.pg_publication p, pg_catalog.pg_class c
        JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
        WHERE nspname = %s AND relname = %s AND NOT pubviaroot AND (
            puballtables OR p.oid IN (SELECT prpubid FROM pg_catalog.pg_publication_rel WHERE prrelid = c.oid)
            {by_schema if connection.info.server_version >= 150_000 else ""})
        ORDER BY pubname
        """,  # noqa: S608 - a constant fragment
        (schema, table),
    )
    return [name for (name,) in rows]


def has_publications(connection: psycopg.Connection[Any]) -> bool:
    """Return whether the database has any publication."""
    return connection.execute("SELECT FROM pg_catalog.pg_publication LIMIT 1").fetchone() is not None
