"""Keep a relay or worker away from its tables while they may appear to lack rows.

A restore drops the primary keys first, and creates them again only after it has loaded the rows. The key of a
partitioned table is valid once every partition has it. A table without a valid key may therefore lack rows.
Row-level security has the same effect on a complete table (see `outbox.postgres.row_security`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import psycopg
from psycopg.rows import tuple_row

from outbox.postgres import row_security
from outbox.postgres import schema as schemas
from outbox.postgres.isolation import ReadCommittedCursor
from outbox.text.formatting import one_line

#: Reads only catalogs, so it neither waits for a restore nor delays one.
_INSPECT: Final = f"""
    SELECT coalesce(min(c.oid), 0), min(name) FILTER (WHERE i.indisvalid IS NOT TRUE),
        min(name) FILTER (WHERE {row_security.is_restricted("c.oid")}), current_user
    FROM unnest(%s::text[]) AS name
    LEFT JOIN pg_catalog.pg_class c
        ON c.relname = name::name AND c.relnamespace = (SELECT oid FROM pg_catalog.pg_namespace WHERE nspname = %s)
    LEFT JOIN pg_catalog.pg_index i ON i.indrelid = c.oid AND i.indisprimary
"""  # noqa: S608 - a constant


class RestoreGuard:
    """Reports a restore or hidden rows as an outage, which the caller retries. Connections use autocommit."""

    def __init__(self, branch: schemas.Branch, schema: str, tables: Sequence[str]) -> None:
        self._branch, self._schema, self._tables = branch, schema, list(tables)
        self._oid: int | None = None  # identifies the tables that were last complete; 0 during a restore
        self._has_seen_restore = False

    def check(self, connection: psycopg.Connection[Any]) -> None:
        """Check the revision, then `require_complete`. Missing tables are an error only in the first check.

        Raises:
            SchemaError, SettingsError: See `outbox.postgres.schema.check_revision`.
        """
        with self.translating_errors(connection):
            revision = schemas.read_revision(connection, self._branch, self._schema)
        if revision is None:
            table = f"{self._branch}_schema_version"
            self._inspect(connection, [table])  # its row may be hidden
            if self._oid is not None:
                raise self._in_progress(f"table {table} is missing or empty")
        if not schemas.is_compatible(revision, self._branch):
            schemas.check_revision(connection, self._branch, self._schema)
        self.require_complete(connection)

    def require_complete(self, connection: psycopg.Connection[Any]) -> None:
        """Raise `psycopg.OperationalError` if the tables are being restored, or row-level security restricts them."""
        oid, incomplete = self._inspect(connection, self._tables)
        if incomplete:
            raise self._in_progress(f"table {incomplete} is missing or has no valid primary key")
        if self._oid not in (None, oid):
            # Triggers and grants follow the keys, and a parallel restore may still be loading the application's tables.
            if _has_pg_restore(connection):
                raise self._in_progress("pg_restore is still connected")
            self._has_seen_restore = True
        self._oid = oid

    def _inspect(self, connection: psycopg.Connection[Any], tables: list[str]) -> tuple[int, str | None]:
        """Return the lowest OID of the tables and the name of an incomplete one. Raise if one is restricted."""
        cursor = ReadCommittedCursor(connection, row_factory=tuple_row)
        [(oid, incomplete, restricted, role)] = cursor.execute(_INSPECT, (tables, self._schema)).fetchall()
        if restricted:
            raise psycopg.OperationalError(f"{row_security.CAUSE} {restricted} from role {role}: {row_security.REMEDY}")
        return oid, incomplete

    @contextmanager
    def translating_errors(self, connection: psycopg.Connection[Any]) -> Iterator[None]:
        """Raise `psycopg.OperationalError` for a statement that fails on hidden rows, or during or after a restore.

        Grants can be missing long afterwards, because an operator reapplies those that the dump omits.
        """
        try:
            yield
        except psycopg.DatabaseError as error:
            if self._oid is None or connection.closed or isinstance(error, psycopg.OperationalError):
                raise
            self.require_complete(connection)
            if refusal := row_security.refusal_in(error):  # corrected meanwhile
                raise psycopg.OperationalError(refusal) from error
            if not self._has_seen_restore:
                raise
            raise psycopg.OperationalError(f"cannot use the restored tables yet: {one_line(error)}") from error

    def _in_progress(self, evidence: str) -> psycopg.OperationalError:
        self._oid = 0
        return psycopg.OperationalError(f"waiting for a restore of schema {self._schema!r} to finish: {evidence}")


def _has_pg_restore(connection: psycopg.Connection[Any]) -> bool:
    """Return whether pg_restore is connected to this database. False if the role may not list the sessions."""
    query = """
        SELECT FROM pg_catalog.pg_stat_activity WHERE datname = current_database() AND application_name = 'pg_restore'
    """
    try:
        return connection.execute(query).rowcount > 0
    except psycopg.errors.InsufficientPrivilege:
        return False
