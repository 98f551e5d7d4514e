"""A type's own cast to json, such as that of PostGIS, changes no value of a new recording."""

import re

import pytest

from outbox.diagnostics.judge.tables import cast_problem
from outbox.postgres import schema
from outbox.store.recorded_tables import recorded_tables
from tests.outbox.recorded_tables.database import LOSSY_TYPE, connect, saved
from tests.outbox.recorded_tables.test_conversion import install_release

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("type", "value"),
    [
        ("spot", "exact"),
        ("spot", None),
        ("named_spot", "exact"),
        ("named_spot[]", "{exact,NULL}"),
        ("stop", "(exact,1)"),
        ("stop", "(,)"),
        ("stop[]", '{"(exact,1)"}'),
    ],
)
def test_value_is_carried_in_its_text_form(db, type, value):
    db.execute(f"{LOSSY_TYPE}; CREATE TABLE products (id int PRIMARY KEY, cents {type})")
    db.record()
    db.execute("INSERT INTO products VALUES (1, %s)", (value,))
    assert db.take_events() == [saved(1, value)]
    assert [table.cast_columns for table in recorded_tables(db, "public")] == [[]]


@pytest.mark.parametrize("revision", ["outbox_0016", "outbox_0018"], ids=["0.6.0", "0.7.0"])
def test_earlier_recording_keeps_its_payloads_until_the_doctors_remedy(empty_database_url, revision):
    install_release(empty_database_url, revision)
    with connect(empty_database_url, autocommit=True) as db:

        def payload():
            db.execute("DELETE FROM products; INSERT INTO products VALUES (1, 'exact', 'exact')")
            return db.take_events()[-1][2]

        db.execute(f"{LOSSY_TYPE}; CREATE TABLE products (id int PRIMARY KEY, cents spot, note spot)")
        db.record()
        assert payload() == {"cents": "rounded"}
        schema.upgrade(db.url, "outbox")
        assert payload() == {"cents": "rounded"}
        db.execute("ALTER TABLE products RENAME cents TO price")
        db.record(columns=["price AS cents", "note"])
        assert payload() == {"cents": "rounded", "note": "exact"}

        [table] = recorded_tables(db, "public")
        assert table.cast_columns == ["price"]
        db.execute(re.search("`(SELECT .*?)`", cast_problem(table).do)[1])
        assert payload() == {"cents": "exact", "note": "exact"}
        [table] = recorded_tables(db, "public")
        assert table.cast_columns == []
        assert table.changed  # kept copies resync
