"""A value that cannot arrive exactly is rejected with its column's name, by a fill, an event and a check."""

# ruff: noqa: S608 - the tests choose every interpolated name

import pytest

from consumer import Retry
from outbox.transport.copies import Differences
from tests.consumer.copies.test_types import store_with

pytestmark = pytest.mark.long

DEFINITIONS = """
    CREATE EXTENSION hstore;
    CREATE DOMAIN cents AS numeric(6, 2);
    CREATE DOMAIN amounts AS numeric(6, 2)[];
    CREATE DOMAIN own_amounts AS amounts;
    CREATE DOMAIN numbers AS int[];
    CREATE TYPE exact AS (amount numeric, label text);
    CREATE TYPE rounded AS (amount numeric(6, 2), note text);
    CREATE TYPE wrapped AS (data jsonb, numbers int[]);
    CREATE TYPE tagged AS (tags hstore)
"""
#: The source's type, the copy's, a value that fits, and one that does not.
CASES = [
    ("numeric(12, 4)", "numeric(10, 2)", "1.2300", "0.0049"),
    ("numeric", "cents", "1.5", "1.005"),
    ("numeric[]", "numeric(6, 2)[]", "{{1.5},{NULL}}", "{1,1.005}"),
    ("numeric[]", "own_amounts", "{1.5}", "{1.005}"),
    ("numeric", "money", "1.25", "1.255"),
    ("numeric", "float8", "0.30000000000000004", "0.12345678901234567890123"),
    ("float8", "real", "0.1", "0.30000000000000004"),
    ("bigint", "real", "1000000", "16777217"),
    ("timestamp", "timestamp(0)", "2024-02-03 04:05:06", "2024-02-03 04:05:06.7"),
    ("timestamptz", "timestamptz(3)", "2024-02-03 04:05:06.007+01", "2024-02-03 04:05:06.0007+01"),
    ("timestamp", "date", "2024-02-03", "2024-02-03 04:05"),
    ("time", "time(0)", "04:05:06", "04:05:06.7"),
    ("timetz", "timetz(0)", "04:05:06+01", "04:05:06.7+01"),
    ("interval", "interval day", "2 days", "2 days 03:00"),
    ("timestamp", "timestamptz", "infinity", "2024-02-03 04:05"),  # the worker's time zone is not UTC
    ("date", "timestamptz", "infinity", "2024-02-03"),
    ("tsrange", "daterange", "[2024-02-03,2024-02-05)", "[2024-02-03 04:05,2024-02-05)"),
    ("tsrange[]", "daterange[]", '{"[2024-02-03,)"}', '{"[2024-02-03,2024-02-05]"}'),
    ("tstzmultirange", "datemultirange", "{[2024-02-03 00:00+00,)}", "{[2024-02-03 04:05+00,)}"),
    ("tsrange", "tstzrange", "empty", "[2024-02-03 04:05,)"),
    ("jsonb", "int", "1", "null"),
    ("text", "varchar(2)", "a ", "a  "),
    ("text", "varchar(2)[]", "{ab}", "{abc}"),
    ("text", "name", "a", "a" * 64),
    ("exact", "rounded", "(1.5,a)", "(1.005,a)"),
    ("exact[]", "rounded[]", '{"(1.5,a)",NULL}', '{"(1.005,a)"}'),
    ("int[]", "int[]", "{{1},{2}}", "[1:1][0:0]={{1}}"),
    ("jsonb[]", "jsonb[]", "{1,NULL}", '{"null",NULL}'),
    ("jsonb[]", "jsonb[]", '{"[1]"}', '{{"[1]"}}'),
    ("wrapped", "wrapped", "(1,{1})", "(null,)"),
    ("wrapped", "wrapped", "(,)", "(,[0:0]={1})"),
    ("hstore[]", "hstore[]", '{"a=>1"}', '{{"a=>1"},{"b=>2"}}'),
    ("numbers[]", "numbers[]", "{}", '{"{1,2}"}'),
    ("tagged", "tagged", "()", "(a=>1)"),
]
ELSEWHERE = "TimeZone=Asia/Kathmandu extra_float_digits=-3"


def test_value_that_a_column_would_alter_is_rejected(services):
    if not services.store.value("SELECT count(*) FROM pg_available_extensions WHERE name = 'hstore'"):
        pytest.skip("the server lacks hstore")
    services.catalog.execute(DEFINITIONS)
    services.store.execute(DEFINITIONS)
    columns = [f"c{place}" for place in range(len(CASES))]

    def shape(side):
        return f"(id int PRIMARY KEY, {', '.join(f'c{place} {case[side]}' for place, case in enumerate(CASES))})"

    services.create(rows=0, shape=shape(0), copy_shape=shape(1), columns=columns)
    consumer = store_with(services, ELSEWHERE, retry=Retry(first_seconds=600, longest_seconds=600))
    services.start(consumer)
    fitting = [case[2] for case in CASES]
    services.catalog.execute(f"INSERT INTO products VALUES (-1, {', '.join(['%s'] * len(CASES))})", fitting)
    for place, case in enumerate(CASES):
        services.catalog.execute(f"INSERT INTO products (id, c{place}) VALUES ({place}, %s)", [case[3]])

    def errors():
        return dict(services.store.execute("SELECT key, error FROM message_failures WHERE error IS NOT NULL"))

    services.until(lambda: len(errors()) + services.store.value("SELECT count(*) FROM prices") > len(CASES))
    assert services.store.value("SELECT array_agg(id) FROM prices") == [-1], errors().get("-1")
    for key, error in errors().items():
        assert f"column 'c{key}'" in error
    assert services.resync(consumer, is_check=True).rejected == len(CASES)
    assert services.resync(consumer).rejected == len(CASES)
    assert services.store.value("SELECT array_agg(id) FROM prices") == [-1]


#: The source's type, the copy's, and a value. Applications and their frameworks choose such pairs.
ORDINARY = [
    ("integer", "bigint", "-2147483648"),
    ("integer", "float8", "2147483647"),
    ("integer", "numeric(12, 2)", "7"),
    ("numeric(10, 2)", "numeric(10, 2)", "12.30"),
    ("numeric(10, 2)", "numeric(14, 6)", "12.30"),
    ("numeric(10, 2)", "float8", "19.90"),
    ("numeric(10, 2)", "varchar(12)", "19.90"),
    ("real", "real", "0.1"),
    ("real", "float8", "3.4e38"),
    ("float8", "float8", "0.30000000000000004"),
    ("float8", "numeric", "1e-7"),
    ("char(5)", "char(5)", "ab"),
    ("char(5)", "varchar(5)", "ab"),
    ("varchar(5)", "char(8)", "é漢"),
    ("uuid", "varchar(36)", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"),
    ("varchar(5)[]", "varchar(9)[]", "{a,NULL}"),
    ("timestamptz", "timestamptz", "2024-11-03 01:30:00.000001-05"),
    ("timestamptz", "timestamp", "2024-11-03 01:30-05"),
    ("timestamptz(0)", "timestamptz(3)", "2024-03-10 02:30+00"),
    ("timestamp", "timestamp(6)", "2024-03-10 02:30:00.000001"),
    ("date", "timestamp", "2024-02-03"),
    ("interval", "interval(6)", "-1 day +02:00"),
    ("int4range", "int8range", "[1,5]"),
    ("daterange", "tsrange", "[2024-02-03,2024-02-05)"),
    ("tstzrange", "tstzrange", "[2024-02-03 04:05+01,)"),
    ("tstzrange", "tsrange", "[2024-02-03 04:05+01,)"),
    ("json", "jsonb", '{"a": null}'),
]


@pytest.mark.parametrize("settings", ["TimeZone=UTC", "TimeZone=America/New_York DateStyle=SQL,DMY"])
def test_column_that_holds_the_value_rejects_nothing(services, settings):
    def shape(side):
        return f"(id int PRIMARY KEY, {', '.join(f'c{place} {case[side]}' for place, case in enumerate(ORDINARY))})"

    columns = [f"c{place}" for place in range(len(ORDINARY))]
    services.create(rows=0, shape=shape(0), copy_shape=shape(1), columns=columns)
    values = [case[2] for case in ORDINARY]
    services.catalog.execute(f"INSERT INTO products VALUES (1, {', '.join(['%s'] * len(values))})", values)
    consumer = store_with(services, settings)
    services.start(consumer)
    assert services.states()[0].outcome.error is None
    assert services.store.value("SELECT count(*) FROM prices") == 1
    assert services.resync(consumer, is_check=True) == Differences()


def test_check_finds_values_that_were_altered_earlier(services):
    shape = "(id int PRIMARY KEY, rate numeric{}, data jsonb)"
    services.create(rows=0, shape=shape.format(""), copy_shape=shape.format("(10, 2)"), columns=["rate", "data"])
    services.start()
    services.write_unrecorded("INSERT INTO products VALUES (1, 0.0049, NULL), (2, 1, 'null')")
    services.store.execute("INSERT INTO prices VALUES (1, 0, NULL), (2, 1, NULL)")
    assert services.resync(is_check=True) == Differences(different=1, rejected=1, rejected_key="1")

    services.store.execute("ALTER TABLE prices ALTER rate TYPE numeric")
    services.resync()
    assert not services.differing("id, rate, data")


def test_key_that_would_be_rounded_touches_no_other_row(services):
    shape = "(id numeric{} PRIMARY KEY, cents int, name text)"
    services.create(rows=1, shape=shape.format(""), copy_shape=shape.format("(3, 0)"))
    services.start()
    services.catalog.execute("INSERT INTO products VALUES (1.2), (0.8); DELETE FROM products WHERE id = 0.8")
    services.until(lambda: services.store.value("SELECT count(DISTINCT key) FROM message_failures") == 2)
    assert services.resync().rejected_key == "1.2"
    assert services.store.execute("SELECT * FROM prices").fetchall() == [(1, 100, "p1")]


def test_timestamp_without_a_zone_is_stored_if_the_session_has_utc(services):
    shape = "(id int PRIMARY KEY, at {})"
    services.create(rows=0, shape=shape.format("timestamp"), copy_shape=shape.format("timestamptz"), columns=["at"])
    services.catalog.execute("INSERT INTO products VALUES (1, '2024-02-03 04:05')")
    services.start(store_with(services, "TimeZone=UTC"))
    assert services.store.value("SELECT at = '2024-02-03 04:05+00' FROM prices")


def test_values_that_only_their_own_type_cannot_take_fit_other_columns(services):
    services.create(
        rows=0,
        shape="(id int PRIMARY KEY, numbers int[], data jsonb, uncopied json)",
        copy_shape="(id int PRIMARY KEY, numbers jsonb, data text)",
        columns=["numbers", "data", "uncopied"],
    )
    services.catalog.execute(r"""INSERT INTO products VALUES (1, '[0:0]={7}', 'null', '"\u0000"')""")
    services.start()
    assert services.store.execute("SELECT * FROM prices").fetchall() == [(1, [7], "null")]
