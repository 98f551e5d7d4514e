"""Values and keys of every type arrive exactly, whatever the settings of the consumer's sessions."""

# ruff: noqa: S608 - the tests choose every interpolated name

import psycopg
import pytest

from outbox.transport.copies import Differences
from tests.support.copies import copying

pytestmark = pytest.mark.long

DEFINITIONS = """
    CREATE EXTENSION citext; CREATE EXTENSION hstore;
    CREATE TYPE mood AS ENUM ('sad', 'ok', 'a "b"');
    CREATE TYPE pair AS (amount numeric, label text, at timestamptz, tags text[], data jsonb);
    CREATE DOMAIN positive AS numeric CHECK (VALUE > 0);
    CREATE DOMAIN feeling AS mood;
    CREATE DOMAIN price AS money;
    CREATE DOMAIN numbers AS int[];
    CREATE DOMAIN stores AS hstore[];
    CREATE DOMAIN document AS jsonb
"""
#: The input texts of each type.
VALUES = {
    "smallint": ["-32768"],
    "bigint": ["9223372036854775807", "-9223372036854775808"],
    "numeric": ["NaN", "Infinity", "1.500", "123456789012345678901234567890.123456789012345678901234567890"],
    "numeric(6, 2)": ["1.5"],
    "money": ["-92233720368547758.08", "12.34"],
    "real": ["NaN", "-Infinity", "-0", "1.1754944e-38", "0.1"],
    "float8": ["NaN", "Infinity", "-0", "5e-324", "1.7976931348623157e308", "0.30000000000000004"],
    "text": ["", "null", "a\\b\\\\'\"", "%s %(a)s %% $1 :a {b}", "é漢😀\u2028", "\n\t\x01\x7f", "\\u0000", " x "],
    "varchar(5)": ["ab  "],
    "char(5)": ["ab", ""],
    '"char"': ["x"],
    "name": ["a name"],
    "bytea": ["", "\\x00ff5c27"],
    "bool": ["true", "false"],
    "uuid": ["A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11"],
    "date": ["2024-02-03", "infinity", "0044-03-15 BC", "12345-01-02"],
    "time": ["24:00", "01:02:03.000004"],
    "timetz": ["01:02:03.5+05:45:10"],
    "timestamp": ["2024-02-03 04:05:06.000007", "-infinity", "0044-03-15 12:00 BC"],
    "timestamptz": ["2024-11-03 01:30-05", "infinity", "0044-03-15 12:00+00 BC", "1800-01-02 03:04+00"],
    "interval": ["0", "-1 year +2 days -00:00:03.000004", "-1 day +02:00", "25:00", "-0.5 seconds"],
    "json": [
        *('{"b": 1,  "a": 2, "a": "\\u00e9"}', '"text"', '"1"', "1.10", "[1e300, -0]", "true", '"null"'),
        *("null", " null\n", '\t{"a"\t: 1} ', '"\\u00e9"', '{"a": "\\u0000"}', '"\\ud800"'),
    ],
    "jsonb": ['{"n": 0.12345678901234567890123, "m": null}', "1e400", '"a\\"b"', "[[1], 2]", "1.50", "{}", "null"],
    "json[]": ['{" 1 ","null","\\"\\\\u00e9\\\\u0000\\""}', "{}", "{{1,NULL},{2,3}}"],
    "int[]": ["{}", "{{1,NULL},{3,4}}"],
    "text[]": ['{NULL,"NULL","","a,b","{c}","\\\\ \\""}'],
    "numeric[]": ["{{NaN,1.10},{NULL,0.12345678901234567890123}}"],
    "float8[]": ["{NaN,-0,0.1}"],
    "money[]": ["{1.5,NULL}"],
    "bytea[]": ['{"\\\\x00",NULL}'],
    "timestamptz[]": ['{infinity,"2024-02-03 04:05+01"}'],
    "jsonb[]": ['{"{\\"a\\": [1]}",NULL,"\\"b\\"",1}', '{"null",1}', '{"[1, 2]","[3, 4]"}', "{{1,2},{3,4}}"],
    "document[]": ['{"null","[]"}'],
    "box[]": ["{(1,1),(0,0);(3,3),(2,2)}"],
    "int4range": ["empty", "(,5]"],
    "numrange": ["[1.10,2.000]"],
    "daterange": ["[2024-02-03,infinity)"],
    "tstzrange": ['["2024-02-03 04:05+01",)'],
    "datemultirange": ["{}", "{[2024-02-03,2024-02-05),[2024-03-04,)}"],
    "mood": ['a "b"'],
    "mood[]": ["{ok,NULL}"],
    "feeling": ["sad"],
    "positive": ["1.10"],
    "price": ["1.25"],
    "price[]": ["{1.25}"],
    "numbers": ["{1,2}"],
    "document": ['"text"', '{"a": 1}', "null"],
    "pair": ["(,,,,)", '(0.12345678901234567890123,"a,""b","2024-02-03 04:05+01","{x,NULL}","[1.10]")', "(NaN,,,{},)"],
    "pair[]": ['{"(1.0,a,,,)",NULL}'],
    "inet": ["10.0.0.1", "10.0.0.1/8", "::1"],
    "cidr": ["10.0.0.0/8"],
    "macaddr": ["08:00:2b:01:02:03"],
    "bit(3)": ["010"],
    "varbit": ["", "0010"],
    "xml": ['<a b="c">&amp; é</a>', "text <b/>"],
    "point": ["(0.1,1e-300)"],
    "line": ["{1,2,3}"],
    "lseg": ["[(0,0),(0.1,1)]"],
    "box": ["(1,1),(0,0)"],
    "path": ["[(0,0),(1,1)]", "((0,0),(1,1))"],
    "polygon": ["((0,0),(1,1),(1,0))"],
    "circle": ["<(0,0),0.30000000000000004>"],
    "tsvector": ["'it''s':1A 'b\\\\c':2,3", ""],
    "tsquery": ["a & !b:*"],
    "pg_lsn": ["16/B374D848"],
    "jsonpath": ["$.a[*] ? (@ > 1)"],
    "citext": ["MiXed"],
    "hstore": ["", 'b=>NULL, "a\\"\\\\"=>"NULL", "é,"=>"=>", n=>1.10'],
    "stores": ['{"a=>1",NULL}'],
    "hstore[]": ["{}", '{"a=>1",NULL,"b=>NULL, c=>\\"x y\\""}'],
}
#: The types of the source's key, those of the copy's if they differ, and three keys.
KEYS = [
    ("text", None, ["null", 'a\\"%s', "[1]"]),
    ("timestamptz", None, ["2024-02-03 04:05:06.7+01", "infinity", "0044-03-15 12:00+00 BC"]),
    ("citext", None, ["a", "B", "c"]),
    ("feeling", None, ["sad", "ok", 'a "b"']),
    (
        "date, uuid, interval, float8, bool, positive, feeling, daterange",
        None,
        [
            (
                day,
                "A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11",
                "-1 day +02:00",
                "0.30000000000000004",
                "t",
                "1.10",
                "ok",
                days,
            )
            for day, days in [("2024-02-03", "empty"), ("2024-02-03", "[2024-02-03,)"), ("infinity", "empty")]
        ],
    ),
    ("uuid", "text", [f"A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A1{n}" for n in range(3)]),
    (
        "int, int, int, numeric, text",
        "bigint, text, numeric(6, 2), float8, char(3)",
        [(n, n, n, "1.10", "a") for n in ("2", "10", "-1")],
    ),
]
#: Further keys, which take the same paths.
EXTENDED_KEYS = [
    ("char(4)", None, ["a", "b c", "B"]),
    ("bytea", None, ["\\x00", "\\x5c27", "\\xff"]),
    ("numeric", None, ["1.50", "NaN", "0.12345678901234567890123"]),
    ("mood", None, ["sad", "ok", 'a "b"']),
    ("money", None, ["1.25", "-1000", "0"]),
    ("int[]", None, ["{}", "{1,NULL}", "{{1},{2}}"]),
    ("pair", None, ["(1.0,a,,,)", "(2,,2024-02-03 04:05+01,{x},1)", "(3,b,,,)"]),
    ("text", "uuid", [f"A0EEBC999C0B4EF8BB6D6BB9BD380A1{n}" for n in range(3)]),
]
#: The settings of a worker's sessions, and those of the command's.
WORKER = (
    "TimeZone=Asia/Kathmandu DateStyle=SQL,DMY IntervalStyle=sql_standard bytea_output=escape extra_float_digits=-3"
)
COMMAND = "TimeZone=America/St_Johns DateStyle=German IntervalStyle=postgres_verbose standard_conforming_strings=off"


def store_with(services, settings, **consumer_options):
    options = " ".join(f"-c {setting}" for setting in settings.split())
    return copying(database=services.engine("psycopg", connect_args={"options": options}), **consumer_options)


def texts(connection, table, columns):
    selected = ", ".join(f"{column}::text" for column in columns)
    return sorted(connection.execute(f"SELECT {selected} FROM {table}"), key=str)


def insert(connection, table, row):
    connection.execute(f"INSERT INTO {table} VALUES ({', '.join(['%s'] * len(row))})", row)


@pytest.fixture
def services(services):
    if services.store.value("SELECT count(*) FROM pg_available_extensions WHERE name IN ('citext', 'hstore')") < 2:
        pytest.skip("the server lacks citext or hstore")
    services.catalog.execute(DEFINITIONS)
    services.store.execute(DEFINITIONS)
    return services


def test_values_arrive_exactly_by_snapshot_and_by_event(services):
    types = {f"c{place}": type for place, type in enumerate(VALUES)}
    try:
        services.catalog.execute("SELECT '<a/>'::xml")
    except psycopg.errors.FeatureNotSupported:  # the embedded server lacks libxml
        types = {column: type for column, type in types.items() if type != "xml"}
    columns = list(types)
    definitions = ", ".join(f"{column} {type}" for column, type in types.items())
    rows = max(map(len, VALUES.values())) + 1  # the last has only NULLs

    def write(first_id):
        for place in range(rows):
            values = [VALUES[type][place] if place < len(VALUES[type]) else None for type in types.values()]
            insert(services.catalog, "products", [first_id + place, *values])

    def wrong_types():
        wrong = {}
        for column, type in types.items():
            source = texts(services.catalog, "products", ["id", column])
            copy = texts(services.store, "prices", ["id", column])
            if copy != source:
                wrong[type] = set(source) ^ set(copy)
        return wrong

    services.create(rows=0, shape=f"(id int PRIMARY KEY, {definitions})", columns=columns)
    services.catalog.execute("SET session_replication_role = replica")
    write(0)
    services.catalog.execute("RESET session_replication_role")
    services.start(store_with(services, WORKER))
    assert services.summary().last.differences == Differences(missing=rows), services.states()[0].outcome.error
    assert not wrong_types()

    write(100)
    services.until(lambda: services.store.value("SELECT count(*) FROM processed_messages") == rows)
    assert not wrong_types()
    assert services.resync(store_with(services, COMMAND)) == Differences()


@pytest.mark.parametrize(
    ("types", "copy_types", "keys"),
    [*KEYS, *[pytest.param(*each, marks=pytest.mark.extended) for each in EXTENDED_KEYS]],
)
def test_rows_are_matched_by_keys_of_any_type(services, monkeypatch, types, copy_types, keys):
    monkeypatch.setattr("consumer.copies.resync._MAX_ROWS", 1)  # the sweep then continues from each key
    keys = [[key] if isinstance(key, str) else list(key) for key in keys]
    names = [f"k{place}" for place in range(len(keys[0]))]

    def shape(types):
        columns = [f"{name} {type}" for name, type in zip(names, types.replace(", 2)", ",2)").split(", "), strict=True)]
        return f"(n int, {', '.join(columns)}, PRIMARY KEY ({', '.join(names)}))"

    def is_equal():
        return texts(services.store, "prices", ["n"]) == texts(services.catalog, "products", ["n"])

    services.create(rows=0, shape=shape(types), copy_shape=shape(copy_types or types), columns=["n"])
    services.catalog.execute("SET session_replication_role = replica")
    for n, key in enumerate(keys):
        insert(services.catalog, "products", [n, *key])
    services.catalog.execute("RESET session_replication_role")
    services.start(store_with(services, WORKER))
    assert services.summary().last.differences == Differences(missing=3), services.states()[0].outcome.error
    if not copy_types:
        assert texts(services.store, "prices", names) == texts(services.catalog, "products", names)

    services.catalog.execute("UPDATE products SET n = 10 WHERE n = 0; DELETE FROM products WHERE n = 1")
    services.until(is_equal)
    if not copy_types and types != "money":  # handlers with across_types share these versions
        stored = set(services.store.execute("SELECT key FROM entity_versions"))
        assert set(services.catalog.execute("SELECT key FROM outbox")) < stored
    services.write_unrecorded("DELETE FROM products WHERE n = 2")
    assert services.resync(store_with(services, COMMAND)) == Differences(extra=1)
    assert is_equal()


def test_json_number_that_an_event_cannot_carry_arrives_by_snapshot(services):
    services.create(rows=0, shape="(id int PRIMARY KEY, data json)", columns=["data"])
    services.start()
    services.catalog.execute("INSERT INTO products VALUES (1, '[1e400]')")
    undecodable = "SELECT min(error) FROM dead_letters WHERE reason = 'undecodable'"
    assert "too large for a float" in services.until(lambda: services.store.value(undecodable))
    services.resync()
    assert not services.differing("id, data")


def test_key_that_is_too_long_for_the_copy_is_rejected_instead_of_cut(services):
    services.create(rows=0, shape="(id text PRIMARY KEY, cents int, name text)")
    services.store.execute("ALTER TABLE prices ALTER id TYPE varchar(2)")
    services.write_unrecorded("INSERT INTO products VALUES ('ok'), ('long')")
    services.relay()
    services.step()
    assert services.resync().rejected_key == "long"
    assert services.store.value("SELECT array_agg(id) FROM prices") == ["ok"]
