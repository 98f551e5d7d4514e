"""The check for a ``search_path`` that selects another schema than that of the library's tables.

The tables never follow the search path, so environments that it separates share them, and run each other's work.
"""

from __future__ import annotations

from collections.abc import Iterator

from outbox.diagnostics.findings import Finding, ok, warning
from outbox.postgres.schema import CURRENT_SCHEMA, Branch
from outbox.settings import Settings
from outbox.store import Connection


def has_schema(settings: Settings) -> bool:
    """Return whether a variable, an option or an argument has set the schema, even to its default."""
    return "schema_name" in settings.model_fields_set


def check_search_path(connection: Connection, branch: Branch, *, is_schema_set: bool) -> Iterator[Finding]:
    """Check one of the library's own connections."""
    [(current,)] = connection.execute(CURRENT_SCHEMA)
    yield search_path_finding(current, branch, is_schema_set=is_schema_set)


def search_path_finding(current: str | None, branch: Branch, *, is_schema_set: bool) -> Finding:
    """Compare a connection's schema with that of the tables.

    Args:
        current: The connection's ``current_schema()``, which is None if its search path names no usable schema.
    """
    variable = f"{branch.upper()}_SCHEMA"
    if is_schema_set:
        return ok("search-path", f"the schema of the {branch} tables is set explicitly")
    if current in (None, "public"):
        return ok("search-path", "search_path selects no schema other than public")
    return warning(
        "search-path",
        f"search_path selects schema {current!r}, but {variable} is not set, so the {branch} tables are in 'public': "
        "environments that share this database can receive each other's events and tasks",
        f"If the tables belong in public, set {variable}=public. To separate environments, give each its own "
        "database, or its own OUTBOX_SCHEMA, CONSUMER_SCHEMA and OUTBOX_KEY_PREFIX. With schemas, producers need "
        f"outbox.Writer(schema={current!r}), because record and enqueue write to public "
        '(see "Settings > Schemas" in the manual).',
    )
