"""The check for a ``search_path`` that the commands and writers refuse (see `outbox.postgres.search_path`)."""

from __future__ import annotations

from collections.abc import Iterator

from outbox.diagnostics.findings import Finding, error, ok
from outbox.postgres import search_path
from outbox.postgres.schema import Branch
from outbox.store import Connection


def check_search_path(connection: Connection, branch: Branch, *, is_schema_set: bool) -> Iterator[Finding]:
    """Check one of the library's own connections."""
    yield search_path_finding(search_path.current_schema(connection), branch, is_schema_set=is_schema_set)


def search_path_finding(current: str | None, branch: Branch, *, is_schema_set: bool) -> Finding:
    """Compare a connection's schema with that of the tables.

    Args:
        current: The connection's ``current_schema()``, which is None if its search path names no usable schema.
    """
    if is_schema_set:
        return ok("search-path", f"the schema of the {branch} tables is set explicitly")
    if not search_path.is_ambiguous(current):
        return ok("search-path", "search_path selects no schema other than public")
    variable = f"{branch.upper()}_SCHEMA"
    return error(
        "search-path",
        f"search_path selects schema {current!r}, but {variable} is not set: processes will not start, and "
        f"migrations and writes to the {branch} tables are refused",
        f"If the tables belong in public, set {variable}=public. To separate environments, give each its own "
        'database, or its own OUTBOX_SCHEMA, CONSUMER_SCHEMA and OUTBOX_KEY_PREFIX (see "Settings > Schemas" in the '
        "manual).",
    )
