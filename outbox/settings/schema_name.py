"""Validation of schema names. It does not use pydantic, because the writer imports it."""

from __future__ import annotations

import re
import unicodedata

from outbox.errors import SettingsError

_SCHEMA = re.compile(r"[\w-][\w$ .-]*")


def check_schema(name: str) -> str:
    """Validate and return a schema name: letters, digits, ``_ - . $`` and spaces, at most 63 bytes.

    Raises:
        SettingsError: The name is invalid or starts with ``pg_``.
    """
    if isinstance(name, str) and not unicodedata.is_normalized("NFC", name) and not _SCHEMA.fullmatch(name):
        raise SettingsError(f"schema: has accents as separate characters; write it in Unicode NFC; got {name!a}")
    if not isinstance(name, str) or not _SCHEMA.fullmatch(name) or len(name.encode()) > 63:
        raise SettingsError(
            f"schema: must be letters, digits, '_', '-', '.', '$' or spaces, at most 63 bytes; got {name!r}"
        )
    if name.lower().startswith("pg_"):
        raise SettingsError(f"schema: names that start with pg_ are reserved by PostgreSQL; got {name!r}")
    return name
