"""Marks a test `long` if it repeats a quick test on another driver or kind of connection."""

from __future__ import annotations

import re

import pytest

_DRIVER = "psycopg2?|psycopg_async|asyncpg|asyncpg_pool|django"
_SQLALCHEMY = "session|scoped_session|connection|binds"
#: A whole parameter ID, such as ``asyncpg`` or ``async_session+asyncpg``.
_CONNECTION = re.compile(rf"(?<=[\[-])(async_)?({_DRIVER}|{_SQLALCHEMY})(\+({_DRIVER}))?(?=[\]-])")
_QUICK_CASES = pytest.StashKey[set[str]]()


def mark_repeat(item: pytest.Item) -> None:
    """Of the cases whose IDs differ only in the connection, only the first that is collected stays quick."""
    if item.get_closest_marker("long"):
        return
    quick_cases = item.session.stash.setdefault(_QUICK_CASES, set())
    case = _CONNECTION.sub("*", item.nodeid)
    if case in quick_cases:
        item.add_marker(pytest.mark.long)
    quick_cases.add(case)
