"""A type's own cast to json, such as that of PostGIS, changes no value of a recording."""

import pytest

from tests.outbox.recorded_tables.database import LOSSY_TYPE, saved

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
