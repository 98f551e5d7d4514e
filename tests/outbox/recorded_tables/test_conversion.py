"""The upgrade converts the tables that release 0.6.0 has recorded."""

# ruff: noqa: S608 - the statements are composed of constants

import itertools
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from outbox.cli import app
from outbox.diagnostics.judge.tables import table_problems
from outbox.postgres import schema
from outbox.store.recorded_tables import recorded_tables
from pytest_outbox import new_database
from tests.outbox.installations import statements_until
from tests.outbox.recorded_tables.database import PARTITIONED, PRODUCTS, connect, saved
from tests.support import cached_cli
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("recorded_table_conversion")]

RELEASED_REVISION = "outbox_0016"

#: The function of a table's row trigger.
TRIGGER_FUNCTION = """
    SELECT p.oid, proowner::regrole::text FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid
    WHERE tgrelid = %s::regclass AND tgname = 'outbox_changes'
"""


class Case(NamedTuple):
    """A table, and what happens to it between the call and the upgrade. Each has its own schema and topic."""

    create: str = PRODUCTS
    columns: tuple[str, ...] = ("cents",)
    change: str = ""
    rows: str = "(1, 100), (2, NULL)"
    name: str = "products"
    recorded_name: str = "products"


ODD_NAME = '"a""; %s $$ \'b"'
HEALTHY = {
    "plain": Case(),
    "no_columns": Case(columns=()),
    "aliases": Case(columns=("note AS cents", "cents AS note", "cents as a b", "id"), rows="(1, 100, 'é \"')"),
    "renamed_columns": Case(
        columns=("note", "cents AS amount"),
        change="ALTER TABLE products RENAME cents TO price; ALTER TABLE products RENAME id TO r",
    ),
    "swapped_names": Case(
        columns=("cents", "note"),
        change="ALTER TABLE products RENAME cents TO other; ALTER TABLE products RENAME note TO cents;"
        "ALTER TABLE products RENAME other TO note",
        rows="(1, 100, 'a')",
    ),
    "reused_name": Case(change="ALTER TABLE products RENAME cents TO price; ALTER TABLE products ADD cents int"),
    "renamed_table": Case(change="ALTER TABLE products RENAME TO items", name="items"),
    "odd_names": Case(
        f"""CREATE TABLE {ODD_NAME} ("I d" int PRIMARY KEY, "x"") $body$ %I" int, "it's AS such" int, "select" int,
            "é\\, r.b" numeric)""",
        ('x") $body$ %I', "it's AS such", "select AS \"'::text || \\", "é\\, r.b"),
        rows="(1, 2, 3, 4, 5.0)",
        name=ODD_NAME,
        recorded_name=ODD_NAME,
    ),
    "composite_key": Case(
        "CREATE TABLE products (a numeric, b text, c timestamptz, cents int, PRIMARY KEY (c, b, a))",
        rows="(1.50, 'x,\"y', '2026-01-31 12:00+03', 5)",
    ),
    "text_key": Case("CREATE TABLE products (id text PRIMARY KEY, cents int)", rows="('a \"b\" \\', 5)"),
    "domains": Case(
        """CREATE DOMAIN amount AS numeric; CREATE DOMAIN amounts AS amount[];
        CREATE TABLE products (id amount PRIMARY KEY, cents amount, many amounts, price money)""",
        ("price", "many", "cents"),
        rows="(1.0, 0.10, '{0.10,NULL}', 12.3)",
    ),
    "types": Case(
        "CREATE TABLE products (id uuid PRIMARY KEY, a json, b jsonb, c interval, d bytea, e float8, f point, g int[])",
        tuple("gfedcba"),
        rows="""('0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11', '{"a":  1.10}', '{"b": [1]}', '1 day', '\\x00ff', 0.1, '(1,2)',
            '{{1},{2}}')""",
    ),
    "many_columns": Case(
        f"CREATE TABLE products (id int PRIMARY KEY{''.join(f', c{number} int' for number in range(120))})",
        tuple(f"c{number}" for number in range(120)),
    ),
    "partitioned": Case(PARTITIONED, ("note", "cents"), rows="(1, 100, 'a'), (11, 200, 'b')"),
    "deferrable_key": Case("CREATE TABLE products (id int PRIMARY KEY DEFERRABLE, cents int)"),
}
#: These are converted, and keep their faults.
FAULTY = {
    "changed_key": Case(change="ALTER TABLE products DROP CONSTRAINT products_pkey, ADD PRIMARY KEY (id, cents)"),
    "swapped": Case(change=f"ALTER TABLE products RENAME TO old; {PRODUCTS}"),
}


def install_release(url, revision=RELEASED_REVISION, since=None):
    """Run the migrations up to a revision, by default that of 0.6.0."""
    with connect(url) as db:
        for statement in statements_until("outbox", revision, since):
            db.execute(statement)
        assert db.value("TABLE outbox_schema_version") == revision


def create(db, topic, case, owner):
    db.execute(f"CREATE SCHEMA {topic} AUTHORIZATION {owner}; SET ROLE {owner}; SET search_path = {topic}, public")
    db.execute(case.create)
    db.record(case.recorded_name, case.columns, topic, type="it's é")
    db.execute(case.change)
    db.execute("RESET ROLE; RESET search_path")


def written_events(db, topic, case):
    """Insert and remove the case's rows, and return the bytes of their events."""
    table = f"{topic}.{case.name}"
    events = []
    insert = f"INSERT INTO {table} VALUES {case.rows}"
    for statement in insert, f"DELETE FROM {table}", insert, f"TRUNCATE {table}":
        db.execute(statement)
        events += sorted(db.execute("DELETE FROM outbox RETURNING topic, type, key, data, content_type, headers"))
    return events


def problem(db, topic):
    [table] = [table for table in recorded_tables(db, "public") if table.topic == topic]
    return list(table_problems([table], read_topics={topic}))


def record_rows(db, table):
    done = cached_cli.invoke(app, ["record-rows", table, "--yes"], env={"DATABASE_URL": db.url})
    assert done.exit_code == 0, f"{done.output} {done.exception!r}"


@pytest.fixture(autouse=True)
def _no_signal_handlers(monkeypatch):
    monkeypatch.setattr("outbox.cli.commands.stop_on_signals", lambda _: None)


@pytest.fixture(scope="module")
def new_role(postgres_url):
    names = []
    with connect(postgres_url, autocommit=True) as server:

        def create_role():
            names.append(f"role_{secrets.token_hex(4)}")
            server.execute(f"CREATE ROLE {names[-1]} LOGIN PASSWORD '{names[-1]}'")
            return names[-1]

        yield create_role
        for name in names:
            server.execute(f"DROP ROLE {name}")


def allow_recording(db, role):
    db.execute(f"GRANT CREATE ON SCHEMA public TO {role}; GRANT INSERT, SELECT (event_id) ON outbox TO {role}")


class Upgraded(NamedTuple):
    db: object
    owner: str
    events_before: dict[str, list]


@pytest.fixture(scope="module")
def upgraded(new_role, postgres_url):
    """One database with every case, which a superuser has upgraded. The connection was open before."""
    with new_database(postgres_url) as url, connect(url, autocommit=True) as db:
        install_release(url)
        owner = new_role()
        allow_recording(db, owner)
        for topic, case in (HEALTHY | FAULTY).items():
            create(db, topic, case, owner)
        events = {topic: written_events(db, topic, case) for topic, case in HEALTHY.items()}
        schema.upgrade(url, "outbox")
        yield Upgraded(db, owner, events)


@pytest.mark.parametrize("topic", HEALTHY)
def test_converted_table_has_the_same_events_and_role_and_allows_a_type_change(upgraded, topic):
    db, owner, events_before = upgraded
    case = HEALTHY[topic]
    table = f"{topic}.{case.name}"
    assert not problem(db, topic)
    assert events_before[topic]
    assert written_events(db, topic, case) == events_before[topic]
    assert not problem(db, topic)
    assert db.execute(TRIGGER_FUNCTION, (table,)).fetchone()[1] == owner
    second_column = "SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = %s::regclass AND attnum = 2"
    with db.transaction(force_rollback=True):
        db.execute(f"SET LOCAL ROLE {owner}")
        db.execute(f"ALTER TABLE {table} ALTER {db.value(second_column, (table,))} TYPE varchar")
        db.execute(f"INSERT INTO {table} VALUES {case.rows}")


@pytest.mark.parametrize("topic", FAULTY)
def test_broken_recording_is_reported_until_it_is_repaired(upgraded, topic):
    db, owner, _ = upgraded
    table = f"{topic}.products"
    assert problem(db, topic)
    db.execute(f"INSERT INTO {table} VALUES (1, 100)")
    assert problem(db, topic)
    with db.transaction():
        db.execute(f"SET LOCAL ROLE {owner}")
        db.record(table, topic=topic)
        db.execute(f"ALTER TABLE {table} ALTER cents TYPE bigint")
    assert problem(db, topic)
    db.take_events()
    record_rows(db, table)
    assert db.take_events() == [saved("[1,100]" if topic == "changed_key" else 1, 100)]
    assert not problem(db, topic)


@pytest.mark.parametrize("revision", [RELEASED_REVISION, "outbox_0018"], ids=["0.6.0", "0.7.0"])
def test_no_write_fails_or_is_missed_during_the_upgrade(empty_database_url, revision):
    topics = "plain", "partitioned", "deferrable_key"
    commits = dict.fromkeys(topics, 0)
    done = threading.Event()

    def write(topic):
        with connect(empty_database_url, autocommit=True) as writer:
            for cents in itertools.count(1):
                writer.execute(f"UPDATE {topic}.products SET cents = %s", (cents,))
                commits[topic] = cents
                if done.wait(0.002):
                    return

    def wait_for_commits(writers):
        wanted = {topic: count + 10 for topic, count in commits.items()}
        eventually(lambda: all(writers[topic].done() or commits[topic] >= wanted[topic] for topic in topics))

    install_release(empty_database_url, revision)
    with connect(empty_database_url, autocommit=True) as db, ThreadPoolExecutor(len(topics)) as pool:
        for topic in topics:
            create(db, topic, HEALTHY[topic], db.info.user)
            db.execute(f"INSERT INTO {topic}.products VALUES (1, 0), (11, 0)")
        writers = {topic: pool.submit(write, topic) for topic in topics}
        try:
            wait_for_commits(writers)
            schema.upgrade(empty_database_url, "outbox")
            wait_for_commits(writers)
        finally:
            done.set()
        for topic, key in itertools.product(topics, ("1", "11")):
            writers[topic].result()
            recorded = db.value(
                "SELECT array_agg((convert_from(data, 'UTF8')::json ->> 'cents')::int ORDER BY version) "
                "FROM outbox WHERE topic = %s AND key = %s",
                (topic, key),
            )
            assert recorded == list(range(commits[topic] + 1))
            assert not problem(db, topic)
            db.execute(f"ALTER TABLE {topic}.products ALTER cents TYPE int")
