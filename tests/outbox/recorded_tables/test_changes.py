"""The events of a recorded table."""

# ruff: noqa: S608 - the statements are composed of constants

import json
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from tests.outbox.recorded_tables.database import PARTITIONED, PRODUCTS, connect, deleted, saved
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


@pytest.mark.core
@pytest.mark.parametrize("table", [PRODUCTS, PARTITIONED], ids=["plain", "partitioned"])
def test_every_kind_of_write_is_recorded(db, table):
    db.execute(table)
    db.record()
    with db.cursor().copy("COPY products FROM STDIN") as copy:
        copy.write("1\t100\tprivate\n11\t200\tprivate\n")
    assert db.execute("SELECT DISTINCT topic, type FROM outbox").fetchall() == [("products", "product.saved")]
    assert db.take_events() == [saved(1, 100), saved(11, 200)]
    for statement, events in [
        ("UPDATE products SET note = 'other', cents = cents", []),
        ("UPDATE products SET cents = NULL WHERE id = 11", [saved(11, None)]),
        ("INSERT INTO products VALUES (1, 5) ON CONFLICT (id) DO UPDATE SET cents = 101", [saved(1, 101)]),
        ("UPDATE products SET id = 2 WHERE id = 1", [deleted(1), saved(2, 101)]),
        ("UPDATE products SET id = 12 WHERE id = 2", [deleted(2), saved(12, 101)]),
        ("SAVEPOINT s; DELETE FROM products; ROLLBACK TO s", []),
        ("DELETE FROM products WHERE id = 11", [deleted(11)]),
        ("TRUNCATE products", [deleted(12)]),
    ]:
        db.execute(statement)
        assert db.take_events() == events, statement


def test_ids_increase_with_the_versions(db):
    """Otherwise a consumer that retries the earlier event reports a reused version."""
    db.execute(PRODUCTS)
    db.record()
    db.execute("DO $$ BEGIN FOR n IN 1..100 LOOP INSERT INTO products VALUES (n); END LOOP; END $$")
    ids = db.value("SELECT array_agg(event_id ORDER BY version) FROM outbox")
    assert ids == sorted(ids)
    assert {each.version for each in ids} == {7}


def test_cascades_are_recorded(db):
    db.execute("""
        CREATE TABLE brands (id int PRIMARY KEY);
        CREATE TABLE products (id int PRIMARY KEY, cents int REFERENCES brands ON UPDATE CASCADE ON DELETE CASCADE);
        INSERT INTO brands VALUES (1), (2);
        INSERT INTO products VALUES (1, 1), (2, 2)
    """)
    db.record()
    db.execute("UPDATE brands SET id = 3 WHERE id = 1; DELETE FROM brands WHERE id = 3; TRUNCATE brands CASCADE")
    assert db.take_events() == [saved(1, 3), deleted(1), deleted(2)]


@pytest.mark.core
@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
def test_newest_event_includes_the_changes_of_other_triggers(db, level):
    db.execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
    db.execute(f"""
        {PRODUCTS};
        CREATE FUNCTION adjust() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            UPDATE products SET cents = cents + 15 WHERE id = NEW.id;
            DELETE FROM products WHERE cents < 0;
            RETURN NULL;
        END $$;
        CREATE TRIGGER adjust AFTER INSERT ON products FOR EACH ROW EXECUTE FUNCTION adjust()
    """)
    db.record()
    db.execute("INSERT INTO products VALUES (1, 100), (2, -100)")
    assert db.copy_of() == {"1": 115}


@pytest.mark.parametrize(
    ("column", "value", "expected"),
    [
        ("numeric(30, 2)", "12345678901234567890.10", "12345678901234567890.10"),
        ("amount", "0.10", "0.10"),
        ("amount[]", "{0.10,NULL}", ["0.10", None]),
        ("money", "12.30", "12.30"),
        ("bigint", "9223372036854775807", 9223372036854775807),
        ("float8", "0.30000000000000004", 0.30000000000000004),
        ("float8", "NaN", "NaN"),
        ("timestamptz", "2026-01-31 12:00:00.5+03", "2026-01-31T09:00:00.5+00:00"),
        ("daterange", "[2026-01-02,2026-03-04)", "[2026-01-02,2026-03-04)"),
        ("interval", "1 day 2 hours", "P1DT2H"),
        ("bytea", "\\x00ff", "\\x00ff"),
        ("jsonb", '{"a": [1]}', {"a": [1]}),
        ("point", "(1,2)", "(1,2)"),
        ("text", 'é "\\\n', 'é "\\\n'),
    ],
)
def test_values_are_exact_and_independent_of_the_session(db, column, value, expected):
    db.execute(f"CREATE DOMAIN amount AS numeric; CREATE TABLE products (id int PRIMARY KEY, cents {column})")
    db.record()
    db.execute("""
        SET LOCAL TimeZone = 'Asia/Tokyo'; SET LOCAL DateStyle = 'German'; SET LOCAL IntervalStyle = 'sql_standard';
        SET LOCAL extra_float_digits = -3; SET LOCAL bytea_output = 'escape'; SET LOCAL search_path = ''
    """)
    db.execute("INSERT INTO public.products VALUES (1, %s)", (value,))
    assert db.value("SHOW TimeZone") == "Asia/Tokyo"
    db.execute("RESET search_path")
    assert db.take_events() == [saved(1, expected)]


@pytest.mark.parametrize(
    ("columns", "values", "key"),
    [
        ("id uuid PRIMARY KEY", "'0197C9A4-5B1E-7D1C-9F0A-3C1F2F0E8A11'", "0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11"),
        ("id varchar(9) PRIMARY KEY", "'a \"b\"'", 'a "b"'),
        ("a int, b text, PRIMARY KEY (b, a)", "1, 'x,\"y'", '["x,\\"y",1]'),
        ("r int, changed date, PRIMARY KEY (r, changed)", "1, '2026-01-31'", '[1,"2026-01-31"]'),
        ("id int, other int, PRIMARY KEY (id) INCLUDE (other)", "1, 2", "1"),
    ],
)
def test_key_is_the_primary_key(db, columns, values, key):
    db.execute(f"CREATE TABLE products (cents int, {columns})")
    db.record()
    db.execute(f"INSERT INTO products VALUES (5, {values}); DELETE FROM products")
    assert db.take_events() == [saved(key, 5), deleted(key)]


def test_equal_values_with_different_text_are_different_keys(db):
    db.execute("CREATE TABLE products (id numeric PRIMARY KEY, cents int); INSERT INTO products VALUES (1.0, 5)")
    db.record()
    db.execute("UPDATE products SET id = 1.00")
    assert db.take_events() == [deleted("1.0"), saved("1.00", 5)]


def test_names_are_never_executed(db):
    table = '"Sh\'op %s"."a""; DROP TABLE outbox; --$$"'
    columns = ['x") $payload$ %I', "it's AS such", "select"]
    db.execute(f"""
        CREATE SCHEMA "Sh'op %s";
        CREATE TABLE {table} ("I d" int PRIMARY KEY, "x"") $payload$ %I" int, "it's AS such" int, "select" int)
    """)
    db.record(table, columns, type="it's é\\")
    db.execute(f"INSERT INTO {table} VALUES (1, 2, 3, 4); TRUNCATE {table}")
    assert db.value("SELECT min(type) FROM outbox") == "it's é\\.deleted"
    assert db.take_events() == [("saved", "1", dict(zip(columns, [2, 3, 4], strict=True))), deleted(1)]
    assert db.faults() == {table: None}


@pytest.mark.parametrize("count", [0, 120])
def test_any_number_of_columns_can_be_listed(db, count):
    names = [f"c{number}" for number in range(count)]
    db.execute(f"CREATE TABLE products (id int PRIMARY KEY{''.join(f', {name} int' for name in names)})")
    db.record(columns=names)
    db.execute("INSERT INTO products (id) VALUES (1)")
    assert db.take_events() == [("saved", "1", dict.fromkeys(names))]


def test_row_with_an_invalid_key_cannot_be_written_but_can_be_removed(db):
    db.execute("CREATE TABLE products (id text PRIMARY KEY, cents int)")
    db.execute("INSERT INTO products VALUES (''), (repeat('x', 201))")
    db.record()
    with pytest.raises(psycopg.errors.CheckViolation, match="outbox_key_length"), db.transaction():
        db.execute("UPDATE products SET cents = 1")
    db.execute("DELETE FROM products WHERE id = ''; TRUNCATE products")
    assert db.take_events() == []


def test_truncate_covers_old_and_new_partitions_once(db):
    db.execute(PARTITIONED)
    db.record()
    db.execute("CREATE TABLE later PARTITION OF products FOR VALUES FROM (20) TO (30)")
    db.execute("INSERT INTO products VALUES (1, 1), (11, 1), (21, 1)")
    assert len(db.take_events()) == 3
    db.execute("TRUNCATE high")
    assert db.take_events() == [deleted(11)]
    db.execute("TRUNCATE products")
    assert sorted(db.take_events()) == [deleted(1), deleted(21)]


def test_detached_partition_records_nothing(db):
    db.execute(PARTITIONED)
    db.record()
    db.execute("ALTER TABLE products DETACH PARTITION low; INSERT INTO low VALUES (1); TRUNCATE low")
    assert db.take_events() == []
    db.record("low", topic="low")
    assert db.faults() == {"public.low": None, "public.products": None}
    db.execute("INSERT INTO low VALUES (1); TRUNCATE low")
    assert db.value("SELECT array_agg(DISTINCT topic) FROM outbox") == ["low"]


def test_test_runner_can_truncate_every_table(db):
    db.execute(PRODUCTS)
    db.record()
    db.execute("INSERT INTO products VALUES (1, 1)")
    tables = db.value("SELECT string_agg(tablename, ', ') FROM pg_tables WHERE schemaname = 'public'")
    db.execute(f"TRUNCATE {tables} RESTART IDENTITY CASCADE; INSERT INTO products VALUES (2, 2)")
    assert db.take_events() == [saved(2, 2)]


def test_plan_from_an_empty_table_does_not_scan_a_bulk_load(db):
    db.execute(f"{PRODUCTS}; INSERT INTO products VALUES (0); ANALYZE products")
    db.record()
    scans = "SELECT pg_stat_get_xact_numscans('products'::regclass)"
    before = db.value(scans)
    db.execute("INSERT INTO products SELECT generate_series(1, 20)")
    assert db.value(scans) == before


@pytest.mark.core
@pytest.mark.parametrize("shift", [-3600 * 10**6, 3600 * 10**6], ids=["restored", "clock went back"])
def test_versions_never_go_back(own_db, shift):
    own_db.execute(PRODUCTS)
    own_db.record()
    own_db.execute("INSERT INTO products VALUES (0, 0); DELETE FROM outbox")  # the first write takes another lock
    now = own_db.value("SELECT (extract(epoch FROM now()) * 1000000)::bigint")
    own_db.execute("SELECT setval('outbox_version', %s)", (now + shift,))
    with own_db.transaction():
        own_db.execute("INSERT INTO products VALUES (1, 1)")
        assert own_db.value("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' "
                            "AND pid = pg_backend_pid()") == 0  # fmt: skip
    assert max(now, now + shift) < own_db.value("SELECT version FROM outbox") < 2**53


def test_truncate_is_refused_if_its_snapshot_can_miss_rows(own_db):
    own_db.execute(PRODUCTS)
    own_db.record()
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="use DELETE"):
        own_db.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; TRUNCATE products")


def test_key_returns_while_an_old_snapshot_still_shows_its_row(own_db):
    own_db.execute(f"{PRODUCTS}; INSERT INTO products VALUES (1, 100)")
    own_db.record()
    with connect(own_db.url) as old:
        old.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; TABLE products")
        own_db.execute("DELETE FROM products")
        old.execute("INSERT INTO products VALUES (1, 200)")
    assert own_db.copy_of() == {"1": 200}


@pytest.mark.parametrize("table", [PRODUCTS, PARTITIONED], ids=["plain", "partitioned"])
def test_serializable_inserts_of_nearby_keys_do_not_conflict(own_db, table):
    own_db.execute(table)
    own_db.record()
    with connect(own_db.url) as first, connect(own_db.url) as second:
        first.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        second.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        for key, writer in enumerate([first, second, first, second]):
            writer.execute("INSERT INTO products VALUES (%s, 5)", (key,))
    assert own_db.take_events() == [saved(key, 5) for key in range(4)]


def test_deferred_key_is_recorded_in_commit_order(own_db):
    own_db.execute("CREATE TABLE products (id int PRIMARY KEY INITIALLY DEFERRED, cents int)")
    own_db.record()
    own_db.execute("INSERT INTO products VALUES (1, 100), (2, 200); UPDATE products SET id = 3 - id")
    with connect(own_db.url) as other:
        other.execute("INSERT INTO products VALUES (1, 300)")
        own_db.execute("DELETE FROM products WHERE id = 1")
    assert own_db.copy_of() == {"1": 300, "2": 100}


def test_sessions_that_find_the_sequence_behind_do_not_set_it_back(own_db):
    """The slower session has read the clock and the sequence before the faster one took its version."""
    with connect(own_db.url, autocommit=True) as slower, ThreadPoolExecutor() as pool:
        with own_db.transaction():
            own_db.execute("""SELECT pg_advisory_xact_lock(hashtextextended('"public".outbox_version', 0))""")
            later = pool.submit(slower.value, "SELECT _outbox_next_version()")
            eventually(own_db.is_blocking)
            earlier = own_db.value("SELECT _outbox_next_version()")
        assert later.result() > earlier


def test_json_column_keeps_its_text(db):
    db.execute("CREATE TABLE products (id int PRIMARY KEY, cents json)")
    db.record()
    db.execute("""INSERT INTO products VALUES (1, '{"a": 1.10}')""")
    assert json.loads(db.value("SELECT data FROM outbox"), parse_float=str) == {"cents": {"a": "1.10"}}


@pytest.mark.parametrize(
    ("statement", "events"),
    [("INSERT INTO products SELECT n, n FROM generate_series(51, 80) n", 30), ("UPDATE products SET cents = 7", 49)],
)
def test_bulk_statement_records_its_rows_with_one_insert(db, statement, events):
    db.execute(f"{PRODUCTS}; INSERT INTO products SELECT n, n FROM generate_series(1, 50) n")
    db.record()
    db.execute(statement)
    assert db.execute("SELECT count(*), count(DISTINCT cmin::text) FROM outbox").fetchall() == [(events, 1)]


@pytest.mark.parametrize("table", [PRODUCTS, PARTITIONED], ids=["plain", "partitioned"])
def test_update_of_an_unlisted_column_encodes_nothing(db, table):
    db.execute(f"""
        CREATE TYPE secret;
        CREATE FUNCTION accept(cstring) RETURNS secret LANGUAGE internal STRICT AS 'int4in';
        CREATE FUNCTION refuse(secret) RETURNS cstring LANGUAGE internal STRICT AS 'trigger_out';
        CREATE TYPE secret (INPUT = accept, OUTPUT = refuse, LIKE = int);
        {table.replace("cents int", "cents secret")};
        INSERT INTO products VALUES (1, '1'), (2, '1')
    """)
    db.record()
    db.execute("UPDATE products SET note = 'b'; UPDATE products SET note = 'c' WHERE id = 1")
    with pytest.raises(psycopg.errors.FeatureNotSupported):
        db.execute("UPDATE products SET id = 3 WHERE id = 1")


def test_row_that_cascades_change_twice_has_one_event_per_version(db):
    db.execute("""
        CREATE TABLE brands (id int PRIMARY KEY);
        CREATE TABLE products (
            id int PRIMARY KEY,
            cents int REFERENCES brands ON DELETE SET NULL,
            note int REFERENCES brands ON DELETE SET NULL
        );
        INSERT INTO brands VALUES (1), (2);
        INSERT INTO products VALUES (1, 1, 2)
    """)
    db.record(columns=["cents", "note"])
    db.execute("DELETE FROM brands")
    assert db.value("SELECT count(*) = count(DISTINCT version) FROM outbox")
    assert db.take_events()[-1] == ("saved", "1", {"cents": None, "note": None})


def test_key_of_a_domain_over_an_enum(db):
    db.execute("CREATE TYPE size AS ENUM ('S'); CREATE DOMAIN own_size AS size")
    db.execute("CREATE TABLE products (id own_size PRIMARY KEY, cents int)")
    db.record()
    db.execute("ALTER TYPE size RENAME TO measure; INSERT INTO products VALUES ('S', 1)")
    assert db.take_events() == [saved("S", 1)]


def test_column_can_have_the_name_of_a_keyword(db):
    db.execute(PARTITIONED.replace("cents", "begin"))
    db.record(columns=["begin AS cents"])
    db.execute("INSERT INTO products VALUES (1, 1); UPDATE products SET begin = 2")
    assert db.take_events() == [saved(1, 1), saved(1, 2)]
