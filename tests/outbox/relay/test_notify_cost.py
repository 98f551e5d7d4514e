"""The triggers of the outbox keep no memory per event, and notifications do not keep commits in a queue."""

import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import psycopg
import pytest

from outbox import Event, record
from outbox.postgres import schema as schemas
from outbox.relay.sleep import Pause
from outbox.store import wakeups
from outbox.store.windows import WindowQueries
from tests.outbox.installations import install_outbox
from tests.outbox.relay.test_sleep import FOREVER, HOLDERS, INSERT, listener, locked, notifications
from tests.support import loop_clock
from tests.support.relay_harness import RelayHarness, drain
from tests.support.waiting import eventually

ROWS = 200
#: One context remains for each subtransaction that has notified.
KEPT_CONTEXTS = "SELECT count(*) FROM pg_backend_memory_contexts WHERE name = 'CurTransactionContext'"
TAKE_LOCK = "SELECT pg_advisory_lock(hashtextextended(%s, 14))"


def write_with_record(producer):
    for _ in range(ROWS):
        record(producer, Event(topic="a", type="b", payload={}))


def write_with_function(producer):
    producer.execute("SELECT count(outbox_record('a', 'b', '{}')) FROM generate_series(1, %s)", (ROWS,))


def write_to_recorded_table(producer):
    producer.execute("CREATE TABLE products (id int PRIMARY KEY, cents int)")
    producer.execute("SELECT outbox_record_changes('products', 'products', 'product', ARRAY['cents'])")
    producer.execute("INSERT INTO products SELECT n, 0 FROM generate_series(1, %s) n", (ROWS,))


@pytest.mark.parametrize(
    "write",
    [
        write_with_function,
        pytest.param(write_with_record, marks=pytest.mark.long),
        pytest.param(write_to_recorded_table, marks=pytest.mark.long),
    ],
)
def test_bulk_write_keeps_no_memory_per_event(harness, write):
    heard = listener(harness)
    producer = harness.connect()
    harness.db.execute(TAKE_LOCK, ("public",))
    write(producer)
    [(contexts,)] = producer.execute(KEPT_CONTEXTS)
    producer.commit()
    assert 0 < contexts < 10, "the one notification keeps a context"
    assert harness.one("SELECT count(*) FROM public.outbox") == ROWS
    assert notifications(harness, heard) == 1


def test_each_transaction_that_commits_an_event_notifies(harness):
    heard = listener(harness)
    producer = harness.connect(autocommit=True)
    harness.db.execute(TAKE_LOCK, ("public",))
    insert = INSERT.format("public")
    function = "SELECT outbox_record('a', 'b', '{}')"
    transactions = {
        f"BEGIN; {insert}; {insert}; COMMIT": 1,
        f"BEGIN; {insert}; ROLLBACK": 0,
        f"BEGIN; SAVEPOINT s; {insert}; ROLLBACK TO s; COMMIT": 0,
        f"BEGIN; SAVEPOINT s; {insert}; ROLLBACK TO s; {insert}; COMMIT": 1,
        f"BEGIN; SAVEPOINT s; {function}; ROLLBACK TO s; {function}; COMMIT": 1,
        f"BEGIN; {insert}; SAVEPOINT s; {insert}; ROLLBACK TO s; COMMIT": 1,
        f"BEGIN; SAVEPOINT s; SAVEPOINT t; {insert}; RELEASE t; ROLLBACK TO s; {insert}; COMMIT": 1,
        f"BEGIN; {insert}; RESET ALL; {insert}; COMMIT": 1,
        insert: 1,
    }
    for transaction, expected in transactions.items():
        producer.execute(transaction)
        assert notifications(harness, heard) == expected, transaction


@pytest.mark.long
def test_transaction_notifies_each_outbox_that_it_writes_to(harness):
    schemas.upgrade(harness.database_url, "outbox", schema="other")
    heard = listener(harness)
    heard.execute(f"LISTEN outbox_wake_{harness.one('SELECT to_hex(hashtextextended(%s, 14))', 'other')}")
    for schema in ("public", "other"):
        harness.db.execute(TAKE_LOCK, (schema,))
    harness.connect(autocommit=True).execute(f"BEGIN; {INSERT.format('public')}; {INSERT.format('other')}; COMMIT")
    assert notifications(harness, heard) == 2


@pytest.fixture
def stepped(monkeypatch):
    loop_clock.stop("outbox")
    monkeypatch.setattr("outbox.relay.sleep._GRACE_SECONDS", FOREVER)


def wake(harness, relay):
    """Commit an event, and end a sleep with its notification."""
    harness.write()
    relay._sleep(Pause(0, 30))


def takes_lock(harness, relay):
    relay._sleep(Pause(0, 0))
    assert relay._sleep_error is None
    return harness.one(HOLDERS) is not None


@contextmanager
def queued_commits(url, count):
    """Keep `count` commits waiting for NOTIFY's lock.

    Its holder waits for a standby that does not exist. A relay must not see that standby, or it releases its own lock.
    """

    def notify():
        with psycopg.connect(url) as connection:
            connection.execute("SET synchronous_commit = on; CREATE TEMP TABLE t (); NOTIFY elsewhere")
            connection.execute("SELECT pg_logical_emit_message(true, 'a', 'b')")  # only a commit with WAL waits

    waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event IN ('SyncRep', 'object')"
    with psycopg.connect(url, autocommit=True) as admin, ThreadPoolExecutor(count + 1) as pool:
        admin.execute("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
        admin.execute("SELECT pg_reload_conf()")
        eventually(lambda: admin.execute("SHOW synchronous_standby_names").fetchone() == ("absent",))
        admin.execute("CHECKPOINT")  # the checkpointer applies the setting
        commits = [pool.submit(notify) for _ in range(count + 1)]
        try:
            eventually(lambda: admin.execute(waiting).fetchone() == (count + 1,))
            yield
        finally:
            admin.execute("ALTER SYSTEM RESET synchronous_standby_names")
            admin.execute("SELECT pg_reload_conf()")
        for commit in commits:
            commit.result(30)


@pytest.mark.long
def test_relay_polls_for_a_while_if_commits_queue_in_another_database(
    own_postgres, redis_url, prefix, stepped, monkeypatch
):
    poll = WindowQueries.poll
    monkeypatch.setattr(WindowQueries, "poll", lambda *args: replace(poll(*args), has_synchronous_standby=False))
    url = own_postgres(setup=install_outbox, settings={"synchronous_commit": "local"}).url
    other_url = psycopg.conninfo.make_conninfo(url, dbname="template1")
    with RelayHarness(url, redis_url, prefix) as harness:
        relay = locked(harness)
        wake(harness, relay)
        with queued_commits(other_url, 1):
            assert relay.run_once().published == 1
            assert harness.one(HOLDERS), "one commit can wait by chance"

        wake(harness, relay)
        loop_clock.advance(0.11)
        with queued_commits(other_url, 2):
            assert relay.run_once().published == 1
            assert not harness.one(HOLDERS)

        connection = relay._context.connect()
        eventually(lambda: connection.execute("SHOW synchronous_standby_names").fetchone() == ("",))
        loop_clock.advance(1.9)
        assert not takes_lock(harness, relay)
        harness.write()
        drain(relay)
        assert harness.ids() == harness.outbox()
        loop_clock.advance(0.11)
        assert takes_lock(harness, relay)


@pytest.mark.long
@pytest.mark.parametrize(("read_seconds", "expected"), [(0, range(18, 21)), (0.05, range(2, 4))])
def test_queue_is_read_only_after_notifications_and_at_a_bounded_rate(
    harness, monkeypatch, stepped, read_seconds, expected
):
    poll = WindowQueries.poll
    reads = []

    def timed_poll(*arguments):
        result = poll(*arguments)
        if result.queued_commits is not None:
            reads.append(result.queued_commits)
            loop_clock.advance(read_seconds)
        return result

    monkeypatch.setattr(WindowQueries, "poll", timed_poll)
    relay = locked(harness)
    for _ in range(3):
        loop_clock.advance(1)
        assert takes_lock(harness, relay)
        relay.run_once()
    assert reads == []

    for _ in range(60):  # two seconds
        loop_clock.advance(0.034)
        wake(harness, relay)
        relay.run_once()
    assert len(reads) in expected


@pytest.mark.long
def test_relay_that_cannot_read_the_queue_only_polls(harness):
    role = f"relay_{secrets.token_hex(4)}"
    with harness.connect() as connection:
        connection.execute(f"CREATE ROLE {role}; SET LOCAL ROLE {role}")
        assert wakeups.prepare_session(connection, "public") is not None
        connection.execute(f"RESET ROLE; REVOKE EXECUTE ON FUNCTION pg_lock_status FROM PUBLIC; SET LOCAL ROLE {role}")
        assert wakeups.prepare_session(connection, "public") is None
        connection.rollback()


def test_bulk_insert_keeps_no_memory_per_row(harness):
    """Each row's version is the memory that the session uses while that row is computed."""
    harness.db.execute("""
        CREATE FUNCTION pg_temp.used() RETURNS bigint LANGUAGE plpgsql
        AS 'BEGIN RETURN (SELECT sum(total_bytes) FROM pg_backend_memory_contexts); END';
        INSERT INTO outbox (event_id, topic, type, version, data)
        SELECT gen_random_uuid(), 'a', 'b', CASE WHEN n IN (100, 3000) THEN pg_temp.used() END, repeat('x', 1000)::bytea
        FROM generate_series(1, 3000) n
    """)
    [(growth,)] = harness.db.execute("SELECT max(version) - min(version) FROM outbox")
    assert growth < 1_000_000
