from types import SimpleNamespace

import pytest

from tests.support.repeats import mark_repeat


def quick(*cases, long=()):
    """Collect cases of one test in this order, and return those that stay quick."""
    session, markers = SimpleNamespace(stash=pytest.Stash()), {case: [] for case in cases}
    for case in cases:
        item = SimpleNamespace(nodeid=f"test_session.py::test_it[{case}]", session=session)
        item.get_closest_marker = lambda _, case=case: case in long
        item.add_marker = markers[case].append
        mark_repeat(item)
    return [case for case in cases if case not in long and not markers[case]]


def test_each_case_stays_quick_on_its_first_connection():
    assert quick("psycopg-1", "psycopg-2", "asyncpg-1", "async_session+asyncpg-2", "django-3") == [
        "psycopg-1",
        "psycopg-2",
        "django-3",
    ]


def test_case_that_is_long_anyway_repeats_nothing():
    assert quick("psycopg", "asyncpg", "django", long=["psycopg"]) == ["asyncpg"]


def test_id_that_only_mentions_a_connection_is_no_repeat():
    cases = ["lost session", "lost connection", "session_1", "connection_1"]
    assert quick(*cases) == cases
