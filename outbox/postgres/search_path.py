"""Refuse a ``search_path`` that selects a schema other than ``public``, unless the tables' schema is stated.

The tables never follow the search path, so environments that it separates would share them, and run each other's work.
Processes check their connections when they start. A writer checks in its INSERT, which needs no round trip or state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import psycopg
from psycopg.rows import tuple_row

from outbox.errors import SettingsError

if TYPE_CHECKING:
    from outbox.settings import Settings

#: The first usable schema in the search path, or NULL. As text, every driver can read it.
CURRENT_SCHEMA: Final = "SELECT pg_catalog.current_schema()::text"
#: Plain SQL cannot raise an error, so `guarded` reads this setting, which does not exist. The server logs its name.
MISSING_SETTING: Final = "ambiguous search_path"
REFUSAL_SQLSTATE: Final = "42704"  # undefined_object


def guarded(text_expression: str) -> str:
    """Return SQL that has the same value, but fails with `REFUSAL_SQLSTATE` if the search path is ambiguous."""
    refusal = f"pg_catalog.current_setting('{MISSING_SETTING}')"
    return f"CASE WHEN pg_catalog.current_schema() <> 'public' THEN {refusal} ELSE {text_expression} END"


def has_schema(settings: Settings) -> bool:
    """Return whether a variable, an option or an argument has set the schema, even to its default."""
    return "schema_name" in settings.model_fields_set


def current_schema(connection: psycopg.Connection[Any]) -> str | None:
    """Return None if the search path names no usable schema."""
    [(name,)] = connection.cursor(row_factory=tuple_row).execute(CURRENT_SCHEMA)
    return None if name is None else str(name)


def is_ambiguous(current: str | None) -> bool:
    """Return whether a result of `CURRENT_SCHEMA` requires the schema of the tables to be stated."""
    return current not in (None, "public")


def refuse_ambiguous(current: str | None, branch: str) -> None:
    """Check a result of `CURRENT_SCHEMA`. Call it only if the schema of the tables is not stated.

    Raises:
        SettingsError: The search path selects a schema other than ``public``.
    """
    if is_ambiguous(current):
        raise ambiguity_error(branch, current)


def ambiguity_error(branch: str, current: str | None = None) -> SettingsError:
    """Build the refusal. A writer does not learn the `current` schema, because its transaction has failed."""
    selected = f"schema {current!r}" if current else "a schema other than 'public'"
    variable = f"{branch.upper()}_SCHEMA"
    return SettingsError(
        f"search_path selects {selected}, but {variable} is not set, so the schema of the {branch} tables is "
        f"ambiguous; if they belong in public, set {variable}=public; to separate environments, give each its own "
        "database, or its own OUTBOX_SCHEMA, CONSUMER_SCHEMA and OUTBOX_KEY_PREFIX"
    )
