"""A consumer's copy of a recorded table ends equal to the table, whoever writes to it and whatever fails.

The oracle is the producer's table. A seed fixes the writes and the order of the faults, but not their interleaving.
"""

import random
import re
import shlex
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import psycopg
import pytest
from psycopg import sql

from outbox import Event, record
from tests.faults.recorded.services import Site, Writers, client_programs
from tests.faults.recorded.writers import KEYS, TABLES
from tests.faults.test_restore_in_place import SingleDatabase
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(2, 7))]
RECORD_CHANGES = "SELECT outbox_record_changes('products', 'products', 'product', ARRAY['cents'])"
RECORD_ROWS = ("outbox", "record-rows", "products", "--yes")
#: A page has as many rows as are allowed per second.
RATE = "--rate=160"
#: Fewer sessions than the writers have, so that they and `record-rows` take turns in each.
POOL_SIZE = 3


@pytest.fixture
def site(migrated_databases, own_valkey, tmp_path):
    with ExitStack() as stack:
        yield Site(stack, migrated_databases, own_valkey().url, tmp_path)


@pytest.fixture
def catalog(site):
    """The catalog, whose products existed before their table was recorded."""
    catalog = site.catalog
    catalog.db.execute(TABLES)
    catalog.db.execute(RECORD_CHANGES)
    name = sql.Identifier(catalog.db.info.dbname)
    catalog.db.execute(sql.SQL("ALTER DATABASE {} SET deadlock_timeout = '50ms'").format(name))  # the writers have some
    return catalog


def record_rows_through_interruptions(catalog, writers, log):
    """Kill the command, interrupt it and resume it. A locked row holds each run at a known point."""
    key = KEYS[280] + 1  # on the second of three pages
    catalog.db.execute("INSERT INTO products (id, cents) VALUES (%s, 0)", (key,))
    holder = catalog.connect()
    holder.execute("SELECT FROM products WHERE id = %s FOR UPDATE", (key,))

    def start_until_held(*command):
        query = "SELECT count(*) FROM pg_stat_activity WHERE backend_start > %s AND %s = ANY (pg_blocking_pids(pid))"
        started = catalog.one("SELECT now()")
        process = catalog.start(*command, log=log)
        eventually(lambda: process.poll() is not None or catalog.one(query, started, holder.info.backend_pid))
        assert process.poll() is None, log.read_text()
        return process

    for number in (signal.SIGKILL, signal.SIGINT):
        with writers.writing():
            process = start_until_held(*RECORD_ROWS, RATE)
            process.send_signal(number)
            process.wait(60)
    [resume] = re.findall("resume with: (.*)", log.read_text())

    with writers.writing():
        process = start_until_held(*shlex.split(resume))
        holder.execute("UPDATE products SET cents = 1 WHERE id = %s", (key,))
        holder.commit()
        assert process.wait(60) == 0, log.read_text()


@pytest.mark.parametrize("seed", SEEDS)
def test_copy_equals_the_table_after_concurrent_writes_and_faults(site, catalog, stack, seed, tmp_path):
    writers = Writers(stack, catalog.database_url, seed)
    record_rows_through_interruptions(catalog, writers, tmp_path / "record-rows.log")
    for fault in random.Random(seed).sample([site.replace_relay, site.replace_worker, catalog.redis.flushall], 3):
        with writers.writing():
            fault()
    assert site.differences() == {}

    # TRUNCATE comes last, because it would hide an earlier difference.
    log = tmp_path / "last-run.log"
    process = catalog.start(*RECORD_ROWS, RATE, log=log)
    eventually(lambda: process.poll() is not None or "selected" in log.read_text())
    with writers.writing(reloads=3):
        assert process.wait(60) == 0, log.read_text()
    assert site.differences() == {}

    assert "version_reused" not in site.store.log.read_text()
    assert site.store.dead() == 0
    assert catalog.column("SELECT json_object_keys(convert_from(data, 'UTF8')::json) FROM outbox") == {"cents"}
    assert not any(b"private" in b"".join(fields.values()) for _, fields in catalog.redis.xrange("{products}"))


def test_retried_event_that_its_successor_has_overtaken_is_not_reported_as_reused(site):
    """Both events of each key are recorded within a millisecond or so, and the store cannot apply the first."""
    site.store.db.execute("ALTER TABLE prices ADD CHECK (cents > 0)")
    site.catalog.db.execute("CREATE TABLE products (id int PRIMARY KEY, cents int)")
    site.catalog.db.execute(RECORD_CHANGES)
    site.catalog.db.execute("""
        DO $$ BEGIN FOR key IN 1..30 LOOP
            INSERT INTO products VALUES (key, 0);
            UPDATE products SET cents = 100 WHERE id = key;
        END LOOP; END $$
    """)
    assert site.differences() == {}
    assert site.reused_keys() == set()


def session_state(url):
    """Return the settings and session-level objects in a pooler's sessions, by holding them all at once."""
    query = """
        SELECT pg_backend_pid(), name, setting FROM pg_settings WHERE name !~ '^(application_name|plpgsql)'
        UNION ALL SELECT pg_backend_pid(), 'prepared statement', statement FROM pg_prepared_statements
        UNION ALL SELECT pid, locktype, mode FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
    """
    with ExitStack() as stack:
        connections = [stack.enter_context(psycopg.connect(url)) for _ in range(POOL_SIZE)]
        return {row for connection in connections for row in connection.execute(query)}


def test_writes_and_record_rows_leave_no_state_in_a_poolers_sessions(site, catalog, stack, own_bouncer, postgres_url):
    pooled_url = own_bouncer(postgres_url, pool_size=POOL_SIZE).through(catalog.database_url)
    before = session_state(pooled_url)
    with Writers(stack, pooled_url, seed=1).writing():
        catalog.run(*RECORD_ROWS, DATABASE_URL=pooled_url)
    assert site.differences() == {}
    assert session_state(pooled_url) == before


def wait_until_the_sequence_is_behind(catalog):
    """The sequence jumps only if it is a second behind the clock. Any real restore takes longer than this test's."""
    query = "SELECT max(version) < (extract(epoch FROM clock_timestamp()) - 1) * 1e6 FROM outbox"
    eventually(lambda: catalog.one(query))


@pytest.mark.parametrize("stream", ["trimmed", pytest.param("intact", marks=pytest.mark.extended)])
def test_documented_steps_repair_the_copy_after_a_restore_of_the_producer(site, stream, tmp_path):
    """Only in an intact stream can the relay find the lost events, which the store then keeps as dead letters."""
    catalog = site.catalog
    store = site.store
    catalog.db.execute("CREATE TABLE products (id int PRIMARY KEY, cents int)")
    catalog.db.execute(RECORD_CHANGES)
    catalog.db.execute("INSERT INTO products SELECT n, 100 FROM generate_series(1, 6) n")
    site.catch_up()
    database = SingleDatabase(catalog, client_programs(catalog.db), tmp_path)
    database.back_up()
    catalog.db.execute("""
        UPDATE products SET cents = 200 WHERE id IN (1, 2, 3);
        DELETE FROM products WHERE id IN (4, 5);
        INSERT INTO products VALUES (7, 200), (8, 200)
    """)
    site.catch_up()
    if stream == "trimmed":
        catalog.redis.xtrim("{products}", maxlen=0, approximate=False)
    database.restore()

    wait_until_the_sequence_is_behind(catalog)
    catalog.db.execute("""
        UPDATE products SET cents = 300 WHERE id IN (1, 4);
        DELETE FROM products WHERE id = 2;
        INSERT INTO products VALUES (7, 300)
    """)
    assert site.differences() == {"3": (100, 200), "5": (100, None), "8": (None, 200)}

    eventually(lambda: "stale-relay" not in catalog.problems(), poll_seconds=0.5)
    if stream == "intact":
        eventually(lambda: store.dead() == 7)
    for reason in store.column("SELECT reason FROM dead_letters"):
        store.run("consumer", "dead", "discard", "store", "--reason", reason, "--yes")
    catalog.run(*RECORD_ROWS)
    assert site.differences() == {"8": (None, 200)}  # handlers keep a missed deletion
    assert site.reused_keys() == set()
    assert "version_reused" not in store.log.read_text()


class HandNumbered:
    """The catalog of the guide in 0.5.0. It stops calling `record` when `calls_record` is cleared."""

    TABLE = "CREATE TABLE products (id text PRIMARY KEY, cents int, version bigint, deleted boolean)"
    LIVING = "SELECT id, cents FROM products WHERE NOT deleted"
    _SAVE = """
        INSERT INTO products VALUES (%s, %s, 1, false)
        ON CONFLICT (id) DO UPDATE SET cents = excluded.cents, version = products.version + 1, deleted = false
        RETURNING version
    """
    _DELETE = "UPDATE products SET deleted = true, version = version + 1 WHERE id = %s RETURNING version"

    def __init__(self, connection):
        self.calls_record = True
        self._connection = connection
        self._random = random.Random(1)

    def save(self, key, cents):
        self._write("product.saved", self._SAVE, key, {"cents": cents})

    def delete(self, key):
        self._write("product.deleted", self._DELETE, key, {})

    def _write(self, event_type, statement, key, payload):
        with self._connection.transaction():
            row = self._connection.execute(statement, (key, *payload.values())).fetchone()
            if row and self.calls_record:
                event = Event(topic="products", type=event_type, key=key, version=row[0], payload=payload)
                record(self._connection, event)

    @contextmanager
    def serving(self):
        """Save and delete a few other products until the block ends, at most 200 times."""
        stopping = threading.Event()

        def serve():
            for cents in range(200):
                key = f"busy {self._random.randrange(5)}"
                if self._random.random() < 0.3:
                    self.delete(key)
                else:
                    self.save(key, cents)
                if stopping.wait(0.01):
                    return

        with ThreadPoolExecutor(1) as thread:
            served = thread.submit(serve)
            try:
                yield
            finally:
                stopping.set()
        served.result()


def test_site_with_hand_numbered_versions_switches_while_it_runs(site):
    catalog = site.catalog
    catalog.db.execute(HandNumbered.TABLE)
    application = HandNumbered(catalog.connect(autocommit=True))
    phases = ("before", "during", "after")
    for phase in phases:
        for fate in ("changed", "deleted", "returned"):
            key = f"{fate} {phase}"
            catalog.db.execute("INSERT INTO products VALUES (%s, 0, 1000000, false)", (key,))  # it has a long history
            application.save(key, 100)
        application.delete(f"returned {phase}")

    def write_and_compare(phase):
        application.save(f"changed {phase}", 200)
        application.delete(f"deleted {phase}")
        application.save(f"returned {phase}", 200)
        assert site.differences(HandNumbered.LIVING) == {}

    write_and_compare("before")
    with application.serving():
        site.replace_worker("tests.faults.recorded.store:switching")
        site.catch_up()
        catalog.db.execute("SELECT outbox_record_changes('products', 'products', 'product', ARRAY['cents', 'deleted'])")
        site.catch_up()
    write_and_compare("during")
    application.calls_record = False
    write_and_compare("after")
    with application.serving():
        catalog.run(*RECORD_ROWS)
    assert site.differences(HandNumbered.LIVING) == {}
    assert site.reused_keys() == set()
    assert site.store.dead() == 0
    eventually(lambda: "version-reused" not in catalog.problems(), poll_seconds=0.5)
