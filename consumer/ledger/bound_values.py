"""Keep values out of a statement's text, which PostgreSQL logs if the statement fails.

A *marked* statement has each such value in place, between zero bytes. Neither SQL nor a text value can contain one.
"""

from __future__ import annotations

from typing import Final

from psycopg import sql

_MARK: Final = "\0"


def bound(value: str) -> str:
    """Return an expression of type text for a marked statement.

    Raises:
        ValueError: The value contains a zero byte.
    """
    if _MARK in value:
        raise ValueError("PostgreSQL cannot store a text that contains a zero byte")
    return f"{_MARK}{value}{_MARK}::text"


def has_bound_values(statement: str) -> bool:
    return _MARK in statement


def as_parameters(marked: str) -> tuple[str, list[str]]:
    """Return the statement with ``$n`` placeholders, and their values."""
    parts = marked.split(_MARK)
    values = parts[1::2]
    parts[1::2] = [f"${place + 1}" for place in range(len(values))]
    return "".join(parts), values


def as_settings(marked: str) -> tuple[str, str]:
    """Return two statements for a driver that cannot send parameters. Send them separately, in one transaction.

    The first stores the values in settings. It touches no table, so no row or lock can make it fail.
    """
    parts = marked.split(_MARK)
    values = {f"'consumer.value_{place}'": value for place, value in enumerate(parts[1::2])}
    calls = [f"set_config({name}, {sql.quote(value)}, true) IS NULL" for name, value in values.items()]
    parts[1::2] = [f"current_setting({name})" for name in values]
    return f"SELECT {', '.join(calls)}", "".join(parts)
