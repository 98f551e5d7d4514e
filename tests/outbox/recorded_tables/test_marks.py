"""A payload marks what its JSON cannot express, and remains the same JSON for other readers."""

import json
from unittest import mock

import alembic.command
import pytest
from sqlalchemy.pool import NullPool

from outbox.postgres import connections, schema

pytestmark = pytest.mark.long


def test_marks_are_only_whitespace(own_db):
    db = own_db
    db.execute("CREATE TABLE products (id int PRIMARY KEY, data jsonb, list jsonb[], numbers int[])")
    db.record(columns=["data", "list", "numbers"])
    db.execute("""INSERT INTO products VALUES (1, 'null', '{"null"}', '[0:0]={7}'), (2, NULL, '{NULL}', '{7}')""")
    db.record_rows()
    payloads = db.execute("SELECT DISTINCT key, data FROM outbox ORDER BY key").fetchall()
    marked, plain = (data for _, data in payloads)
    assert marked == b'{"data"\t:null,"list"\t:[null],"numbers"\t\t:[7]}'
    assert plain == b'{"data":null,"list":[null],"numbers":[7]}'
    assert json.loads(marked) == json.loads(plain)


def test_recording_gains_and_loses_its_marks_with_the_revision(own_db):
    db = own_db
    db.execute("CREATE TYPE pair AS (data jsonb); CREATE TABLE products (id int PRIMARY KEY, pair pair)")
    db.record(columns=["pair"])
    config = schema._config("outbox", "public")
    with connections.engine(db.url, "test", poolclass=NullPool).begin() as opened:
        config.attributes["connection"] = opened
        with mock.patch.object(schema, "is_compatible", return_value=False):  # or the runner would do nothing
            alembic.command.downgrade(config, "outbox_0021")
    db.execute("INSERT INTO products VALUES (1, '(null)')")
    schema.upgrade(db.url, "outbox")
    db.maintain()
    db.execute("INSERT INTO products VALUES (2, '(null)')")
    assert [b"\t" in data for (data,) in db.execute("SELECT data FROM outbox ORDER BY key")] == [False, True]


def test_writes_succeed_after_a_composite_type_has_changed(db):
    db.execute("""
        CREATE TYPE pair AS (number int, data jsonb);
        CREATE DOMAIN own_pair AS pair;
        CREATE TABLE products (id int PRIMARY KEY, pair own_pair)""")
    db.record(columns=["pair"])
    db.execute("INSERT INTO products VALUES (1, '(1,null)')")
    db.execute("ALTER TYPE pair DROP ATTRIBUTE data; INSERT INTO products VALUES (2, '(2)')")
    payloads = [data for (data,) in db.execute("SELECT data FROM outbox ORDER BY key")]
    assert payloads == [b'{"pair"\t\t:{"number":1,"data":null}}', b'{"pair":{"number":2}}']
