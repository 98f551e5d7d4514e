"""Schemas, table metadata, and the function and view for SQL producers."""

from __future__ import annotations

import asyncio
import json
import uuid
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from psycopg import sql
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from outbox import Event, SchemaError, Writer, record
from outbox.postgres import connections, schema
from outbox.store import Store
from outbox.tables import metadata, outbox_table
from tests.support.drivers import ASYNC, SYNC, dialect, opened, opened_async
from tests.support.recording import Account, balance, event, rows


@pytest.mark.parametrize("kind", SYNC)
def test_an_empty_search_path_does_no_harm(url: str, kind: str) -> None:
    with opened(kind, url) as handle:
        empty = "SET LOCAL search_path = ''"
        handle.execute(empty if kind == "psycopg" else sa.text(empty))
        record(handle, event())
        handle.commit()
    assert len(rows(url)) == 1


@pytest.mark.long
@pytest.mark.parametrize("name", ["tenant_a", "TenantA", "tenant-a", "select", "té", "a.b c"])
def test_events_go_to_the_schema_they_are_meant_for(url: str, name: str) -> None:
    schema.upgrade(url, "outbox", schema=name)
    writer = Writer(schema=name)
    for kind in ("psycopg", "session", "connection"):
        with opened(kind, url) as handle:
            writer.record(handle, event(headers={"a": "b"}))
            handle.commit()
    with psycopg.connect(url) as connection:
        here = connection.execute(sql.SQL("SELECT count(*) FROM {}").format(sql.Identifier(name, "outbox"))).fetchone()
    assert (here, rows(url)) == ((3,), [])


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Did not recognize type")  # xid8, pg_snapshot: by SQLAlchemy's reflection
def test_schema_translate_map_applies_to_events(empty_database_url: str) -> None:
    for name in ("public", "tenant"):
        schema.upgrade(empty_database_url, "outbox", schema=name)
    engine = sa.create_engine(dialect(empty_database_url), poolclass=NullPool)
    with Session(engine.execution_options(schema_translate_map={"public": "tenant"})) as session, session.begin():
        record(session, event())
    with psycopg.connect(empty_database_url) as connection:
        query = "SELECT (SELECT count(*) FROM public.outbox), (SELECT count(*) FROM tenant.outbox)"
        assert connection.execute(query).fetchone() == (0, 1)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Did not recognize type", "ignore:Can't validate argument")  # SQLAlchemy reflection
def test_alembic_autogenerate_ignores_managed_tables(database_url: str) -> None:
    from alembic.autogenerate import compare_metadata
    from alembic.migration import MigrationContext

    with connections.connect(database_url, "test", autocommit=True) as connection:
        assert Store().partitions.create(connection, 1000, 2) == 3
    engine = connections.engine(database_url, "test", poolclass=NullPool)
    wanted = sa.MetaData()
    sa.Table("outbox_of_mine", wanted, sa.Column("id", sa.Integer, primary_key=True))
    with engine.connect() as connection:
        context = MigrationContext.configure(connection, opts={"include_object": schema.include_object})
        assert [(*change[:1], change[1].name) for change in compare_metadata(context, wanted)] == [
            ("add_table", "outbox_of_mine")
        ]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Did not recognize type")  # xid8, pg_snapshot: by SQLAlchemy's reflection
@pytest.mark.parametrize("name", ["public", "TenantA", "té"])
def test_metadata_matches_the_migrations(empty_database_url: str, name: str) -> None:
    from alembic.autogenerate import compare_metadata
    from alembic.migration import MigrationContext

    schema.upgrade(empty_database_url, "outbox", schema=name)
    ours = set(metadata(name).tables)

    def include(_object: Any, found: str | None, kind: str, reflected: bool, _compared: Any) -> bool:
        return not (kind == "table" and reflected and f"{name}.{found}" not in ours)

    options = {
        "include_schemas": True, "include_object": include, "compare_type": True, "compare_server_default": True,
        "include_name": lambda found, kind, _parents: kind != "schema" or found == name,
    }  # fmt: skip
    engine = connections.engine(empty_database_url, "test", poolclass=NullPool)
    with engine.connect() as connection:
        # So that even the default schema is compared by its name.
        connection.execute(sa.text("SET search_path = ''"))
        connection.dialect.default_schema_name = ""
        context = MigrationContext.configure(connection, opts=options)
        assert compare_metadata(context, metadata(name)) == []
        broken = sa.MetaData()
        for table in metadata(name).tables.values():
            table.to_metadata(broken)
        broken.tables[f"{name}.outbox"].append_column(sa.Column("extra", sa.Text))
        assert len(compare_metadata(context, broken)) == 1
        found = {
            t: {c["name"] for c in sa.inspect(connection).get_columns(t, name)} for t in ("outbox", "outbox_batch")
        }
    assert found == {t: set(metadata(name).tables[f"{name}.{t}"].columns.keys()) for t in found}


def test_the_default_is_the_schema_public() -> None:
    assert outbox_table().schema == "public"


def test_the_sql_function_records_like_the_library(url: str) -> None:
    before = datetime.now(UTC) - timedelta(milliseconds=1)
    with psycopg.connect(url) as connection:
        connection.execute("SET LOCAL search_path = ''")
        (made,) = connection.execute(
            "SELECT public.outbox_record('payments', 'credited', %s, p_key => 'A', p_version => 3, "
            "p_headers => %s, p_source => '/bank')",
            ('{ "n": 1.10, "t": "é😀" }', '{"traceparent": "x"}'),
        ).fetchone() or (None,)
    (row,) = rows(url, "event_id, topic, type, key, version, data, content_type, source, headers")
    assert row == (
        made, "payments", "credited", "A", 3, '{ "n": 1.10, "t": "é😀" }'.encode(), None, "/bank", {"traceparent": "x"}
    )  # fmt: skip
    assert (made.version, made.variant) == (7, uuid.RFC_4122)
    at = datetime.fromtimestamp((made.int >> 80) / 1000, UTC)
    assert before <= at <= datetime.now(UTC) + timedelta(milliseconds=1)


def test_ids_of_the_sql_function_are_valid_and_distinct_and_one_may_be_given(url: str) -> None:
    given = uuid.uuid4()
    with psycopg.connect(url) as connection:
        made = [
            row[0] for row in connection.execute("SELECT outbox_record('a', 'b', '1') FROM generate_series(1, 500)")
        ]
        connection.execute("SELECT outbox_record('a', 'b', '1', p_id => %s)", (given,))
    assert len(set(made)) == 500
    assert {(one.version, one.variant) for one in made} == {(7, uuid.RFC_4122)}
    assert rows(url)[-1][0] == given


@pytest.mark.parametrize(
    ("column", "value", "constraint"),
    [
        ("topic", "a b", "outbox_topic_name"),
        ("topic", "{a}", "outbox_topic_name"),
        ("topic", "a\n", "outbox_topic_name"),
        ("topic", "t" * 201, "outbox_topic_name"),
        ("type", "", "outbox_type_length"),
        ("key", "k" * 201, "outbox_key_length"),
        ("version", -1, "outbox_version_not_negative"),
        ("source", "", "outbox_source_length"),
        ("content_type", "é", "outbox_content_type_ascii"),
        ("headers", '{"A": "x"}', "outbox_headers_strings"),
        ("headers", '{"": "x"}', "outbox_headers_strings"),
        ("headers", '{"a-b": "x"}', "outbox_headers_strings"),
        ("headers", json.dumps({"a" * 41: "x"}), "outbox_headers_strings"),
        ("headers", json.dumps({"a": "x", "b" * 41: "x", "z" * 40: "x"}), "outbox_headers_strings"),
        ("headers", '{"id": "x"}', "outbox_headers_strings"),
        ("headers", '{"batch": "7"}', "outbox_headers_strings"),
        ("headers", '{"a": 1}', "outbox_headers_strings"),
        ("headers", '{"a": null}', "outbox_headers_strings"),
        ("headers", '{"a": ["x"]}', "outbox_headers_strings"),
        ("headers", '{"a": []}', "outbox_headers_strings"),
        ("headers", '{"a": {"b": "c"}}', "outbox_headers_strings"),
        ("headers", "[]", "outbox_headers_strings"),
        ("headers", '["a"]', "outbox_headers_strings"),
        ("headers", '[{"a": "b"}]', "outbox_headers_strings"),
        ("headers", '"a"', "outbox_headers_strings"),
        ("headers", "null", "outbox_headers_strings"),
        ("topic", "queue/", "outbox_queue_name"),
        ("topic", "queue/a/b", "outbox_queue_name"),
        ("topic", "queue/-a", "outbox_queue_name"),
        ("topic", "queue/" + "q" * 101, "outbox_queue_name"),
        ("headers", json.dumps({f"h{n}": "" for n in range(33)}), "outbox_headers_number"),
        ("headers", json.dumps({"h": "x" * 70_000}), "outbox_headers_size"),
    ],
)
def test_table_enforces_the_library_rules(url: str, column: str, value: Any, constraint: str) -> None:
    fields = {"event_id": uuid.uuid4(), "topic": "a", "type": "b", "data": b"1", column: value}
    statement = sql.SQL("INSERT INTO outbox ({}) VALUES ({})").format(
        sql.SQL(", ").join(map(sql.Identifier, fields)), sql.SQL(", ").join(sql.Placeholder() * len(fields))
    )
    with psycopg.connect(url) as connection, pytest.raises(psycopg.errors.CheckViolation) as refused:
        connection.execute(statement, list(fields.values()))
    assert refused.value.diag.constraint_name == constraint


def test_table_accepts_values_at_the_limits(url: str) -> None:
    most = {f"h{n:039d}": '"' * 1024 for n in range(32)}
    with psycopg.connect(url) as connection:
        connection.execute(
            "SELECT outbox_record(%s, 'b', '1', p_headers => %s)", ("queue/" + "q" * 100, json.dumps(most))
        )
        connection.execute("SELECT outbox_record('a', 'b', '1', p_headers => '{}')")
        record(connection, Event(topic="a", type="b", payload=1, headers=most))


def test_values_in_the_sql_function_are_only_ever_values(url: str) -> None:
    nasty = "x'); SELECT pg_sleep(5)--\"; DROP TABLE accounts; --"
    with psycopg.connect(url) as connection:
        connection.execute(
            "SELECT outbox_record('a', %s, to_json(%s::text), p_key => %s, p_source => %s)", (nasty,) * 4
        )
        record(connection, event(type=nasty, key=nasty, payload=nasty))
    assert [row[3] for row in rows(url)] == [nasty, nasty]
    assert balance(url) == 0


def test_the_view_shows_json_and_null_for_the_rest(url: str) -> None:
    kinds = [
        event(payload={"n": 9007199254740993}),
        event(payload=None),
        event(payload=b'{"a": 1}', content_type="application/vnd.x+json; charset=utf-8"),
        event(payload=b'{"a": 1}', content_type="text/plain"),
        event(payload=b"\xff\x00", content_type="application/octet-stream"),
    ]
    with psycopg.connect(url) as connection:
        record(connection, *kinds)
        for data in (b"{", b"\xff", b"\x00", b"[" * 100_000):
            connection.execute(
                "INSERT INTO outbox (event_id, topic, type, data) VALUES (gen_random_uuid(), 'a', 'b', %s)", (data,)
            )
    with psycopg.connect(url) as connection:
        connection.execute("SET search_path = ''")
        found = connection.execute(
            "SELECT payload::text, content_type, payload_bytes FROM public.outbox_events ORDER BY position"
        ).fetchall()
    json = "application/json"
    assert found == [
        ('{"n":9007199254740993}', json, 22),
        ("null", json, 4),
        ('{"a": 1}', "application/vnd.x+json; charset=utf-8", 8),
        (None, "text/plain", 8),
        (None, "application/octet-stream", 2),
        (None, json, 1), (None, json, 1), (None, json, 1), (None, json, 100_000),
    ]  # fmt: skip


@pytest.mark.parametrize("missing", ["the tables", "the schema"])
@pytest.mark.parametrize("kind", SYNC + ASYNC)
def test_missing_tables_error_names_the_migrate_command(url: str, kind: str, missing: str) -> None:
    name = f"empty_{kind}" if missing == "the tables" else "no_such_schema"
    if missing == "the tables":
        with psycopg.connect(url) as connection:
            connection.execute(sql.SQL("CREATE SCHEMA IF NOT EXISTS {}").format(sql.Identifier(name)))
    expected = rf"schema '{name}' has no outbox tables; run: outbox migrate --schema '{name}'"
    writer = Writer(schema=name)

    async def run() -> BaseException | None:
        async with opened_async(kind, url) as handle:
            with pytest.raises(SchemaError, match=expected) as refused:
                await writer.record_async(handle, event())
        return refused.value.__cause__

    cause: Any
    if kind in ASYNC:
        cause = asyncio.run(run())
    else:
        with opened(kind, url) as handle, pytest.raises(SchemaError, match=expected) as refused:
            writer.record(handle, event())
        cause = refused.value.__cause__
    assert getattr(cause, "orig", cause).sqlstate == "42P01"


def test_missing_application_table_error_is_not_translated(url: str) -> None:
    with psycopg.connect(url) as connection:
        connection.execute("ALTER TABLE accounts RENAME TO elsewhere")
    try:
        with opened("session", url) as session:
            session.add(Account(id="B", balance=1))
            with pytest.raises(sa.exc.ProgrammingError, match='relation "accounts" does not exist'):
                record(session, event())
    finally:
        with psycopg.connect(url) as connection:
            connection.execute("ALTER TABLE elsewhere RENAME TO accounts")
