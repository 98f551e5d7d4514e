"""The statements that run for each event read few pages and rows, even with stale statistics.

The plans differ between versions of PostgreSQL, so `make matrix` runs these tests on each.
"""

from __future__ import annotations

import hashlib
import uuid
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta

import psycopg
import pytest
import sqlalchemy
from msgspec.structs import replace

from consumer.ledger import Connection, DeadLetter, Entity, LeasedRetry, Ledger, Operations, ScheduledRetry
from consumer.ledger.admission import UNIQUE
from consumer.ledger.origins import Origin
from consumer.ledger.polls import Polls
from consumer.ledger.schedules import Schedules
from consumer.ledger.statements import TABLES
from consumer.ledger.versions import SEQUENCE, SHARED, StoredVersion
from consumer.processing.gateway import Gateway
from consumer.schedules import Interval, Schedule
from tests.support.reads import count_reads, disable_autovacuum
from tests.support.wallet import deliveries, entry

pytestmark = pytest.mark.long

#: Rows per table, and per type or reason. A scan of them reads at least this many rows, or over `MAX_READS` pages.
ROWS = 4000
MAX_READS = 200
TOPIC = "t" * 200  # long names make a scan read more pages
CONSUMER = "c" * 200
LEASE = uuid.UUID(int=1)

#: Each key has one waiting event per reason, except that every fourth number belongs to the key "hot".
FILL = """
    CREATE TEMPORARY TABLE events ON COMMIT DROP AS
    SELECT %(consumer)s::text AS consumer, %(topic)s::text AS topic, n, reason, md5(reason || n)::uuid AS id,
        CASE WHEN n %% 4 = 0 THEN 'hot' ELSE n::text END AS key
    FROM generate_series(1, %(rows)s) AS n, unnest(ARRAY['failed', 'gap', 'key_blocked']) AS reason;
    INSERT INTO processed_messages (consumer, event_id, outcome) SELECT consumer, id, 'waiting' FROM events;
    INSERT INTO entity_versions (consumer, topic, type, key, version)
    SELECT consumer, topic, type, n::text, 1 FROM events, unnest(%(types)s::text[]) AS type WHERE reason = 'gap';
    INSERT INTO message_failures (
        consumer, stream, stream_id, topic, event_id, type, key, version, fields, reason, next_attempt_at, give_up_at)
    SELECT consumer, 's', '1-0', topic, id, 'saved', key, n + 2, '{}', reason,
        CASE WHEN reason <> 'key_blocked' THEN now() + (n - 100) * interval '1 minute' END,
        CASE WHEN reason = 'gap' THEN now() + interval '1 day' END
    FROM events ORDER BY n;
    INSERT INTO consumer_key_backlog (consumer, topic, key, event_id)
    SELECT consumer, topic, key, id FROM events WHERE reason <> 'gap' ORDER BY n, reason;
    INSERT INTO dead_letters (consumer, stream, stream_id, event_id, reason, error, fields)
    SELECT consumer, 's', n || '-0', id, 'failed', '', '{}' FROM events WHERE reason = 'gap';
    INSERT INTO consumer_unique_calls (consumer, type, key, job_id)
    SELECT consumer, 'saved', n::text, id FROM events WHERE reason <> 'gap' ORDER BY n, reason
"""
#: These can use several indexes, which all cost the same if the planner expects the whole table to have one row.
NEED_A_ROW_COUNT = {
    "insert_keyed",
    "insert_from_backlog",
    "wake_successors",
    "has_predecessor",
    "lock_if_first",
    "finish",
    "read_ahead",
    "admit",
    "keep_failure",
    "poll",
}


def fill(connection: Connection, consumer: str, rows: int, types: list[str]) -> None:
    values = {"consumer": consumer, "topic": TOPIC, "rows": rows, "types": types}
    psycopg.ClientCursor(connection).execute(FILL, values)


def stored_id(reason: str, number: int) -> uuid.UUID:
    return uuid.UUID(hashlib.md5(f"{reason}{number}".encode(), usedforsecurity=False).hexdigest())


def leased(connection: Connection, number: int) -> LeasedRetry:
    """Lease the retry of an event that is first in its key's backlog."""
    statement = "UPDATE message_failures SET lease = %s WHERE consumer = %s AND event_id = %s RETURNING id"
    [(row_id,)] = connection.execute(statement, (LEASE, CONSUMER, stored_id("failed", number)))
    return LeasedRetry(TOPIC, "1-0", entry(), id=row_id, lease=LEASE, lease_seconds=60)


def statements(connection: Connection, number: int) -> dict[str, Callable[[], object]]:
    """Return calls of the statements for a stored event and its key, and for a new event."""
    ledger = Ledger(CONSUMER)
    processed = ledger.processed
    versions = ledger.versions
    backlog = ledger.key_backlog
    retries = ledger.retries
    name = "hot" if number % 4 == 0 else str(number)
    key = (TOPIC, name)
    old_id = stored_id("failed", number)
    old_ids = [stored_id("failed", number + offset) for offset in range(3)]
    retry = leased(connection, number)
    [delivery] = deliveries(entry("saved", subject=name, version=2), stream=TOPIC)
    event = delivery.event()
    job = replace(event, id=old_id, headers={UNIQUE: str(number)})
    origin = Origin.of(event, "1-0")
    offered = StoredVersion(2, origin, state_digest=0)
    latest, shared, sequence = entities = [Entity(TOPIC, type, name) for type in ("saved", SHARED, SEQUENCE)]

    def insert_versioned(entity: Entity) -> object:
        return connection.execute(*processed.insert_versioned(event, entity, offered, ["saved", "deleted"], 1))

    return {
        "insert_one": lambda: connection.execute(*processed.insert_one(event.id, 1)),
        "insert_latest": lambda: insert_versioned(latest),
        "insert_shared": lambda: insert_versioned(shared),
        "insert_next": lambda: insert_versioned(sequence),
        "insert_keyed": lambda: connection.execute(*processed.insert_keyed(event.id, key, 1)),
        "insert_from_backlog": lambda: connection.execute(*processed.insert_from_backlog(old_id, key, retry, 1)),
        "insert": lambda: processed.insert(connection, [event.id, *old_ids]),
        "insert_waiting": lambda: processed.insert_waiting(connection, old_ids),
        "barrier": lambda: connection.execute(*processed.barrier(old_ids, 1)),
        "would_remember": lambda: processed.would_remember(connection, origin, origin),
        "mark": lambda: processed.mark(connection, old_ids, "stale"),
        "lock_versions": lambda: versions.lock(connection, entities),
        "read_versions": lambda: versions.read(connection, entities),
        "of_each_type": lambda: versions.of_each_type(connection, TOPIC, [name, "9"]),
        "advance": lambda: versions.advance(connection, dict.fromkeys(entities, StoredVersion(2, origin))),
        "advance_in_order": lambda: versions.advance_in_order(
            connection, {shared: offered}, "saved", ["saved", "deleted"], 1
        ),
        "mark_skipped": lambda: versions.mark_skipped(connection, sequence, range(2, 3)),
        "was_skipped": lambda: versions.was_skipped(connection, sequence, 2),
        "repeat": lambda: versions.repeat(connection, dict.fromkeys(entities, offered)),
        "revoke": lambda: versions.revoke(connection, latest),
        "mark_reused": lambda: versions.mark_reused(connection, dict.fromkeys(entities, StoredVersion(2, origin))),
        "wake_successors": lambda: ledger.missing_versions.wake_successors(connection, sequence, ROWS - 7),
        "has_predecessor": lambda: ledger.missing_versions.has_predecessor(connection, sequence, number + 2, ROWS),
        "lock_if_first": lambda: backlog.lock_if_first(connection, key, old_id, 1),
        "append": lambda: backlog.append(connection, key, [event.id], is_retry=False),
        "finish": lambda: backlog.finish(connection, key, old_id, retry),
        "read_ahead": lambda: backlog.read_ahead(connection, [retry], 2),
        "admit": lambda: ledger.admission.refuse(connection, job),
        "keep_failure": lambda: ledger.admission._keep_failure(connection, job, str(number)),
        "poll": lambda: Polls(CONSUMER).find(connection, 0),
        "lease": lambda: retries.lease(connection, 60, 2),
        "lock_retries": lambda: retries.lock(connection, [retry]),
        "schedule": lambda: retries.schedule(connection, [ScheduledRetry(delivery, event, "failed", 1)]),
        "reschedule": lambda: retries.schedule(connection, [ScheduledRetry(retry, event, "failed", 1)]),
        "park": lambda: retries.park(connection, [delivery]),
        "delete": lambda: retries.delete(connection, [retry]),
        "release": lambda: retries.release(connection, [retry]),
        "renew": lambda: retries.renew(connection, [retry], 60),
        "dead_letter": lambda: ledger.dead_letters.insert(connection, [DeadLetter(delivery, event, "failed", "", 1)]),
    }


@pytest.mark.parametrize("statistics", ["none", "empty", "few rows", "other consumer", "drained", "current"])
def test_no_statement_scans_the_consumers_rows(connect: Callable[[], Connection], statistics: str) -> None:
    connection = connect()
    disable_autovacuum(connection)
    types = ["saved", SHARED, SEQUENCE]
    if statistics == "few rows":
        fill(connection, "other", 2, types)
    if statistics == "other consumer":
        fill(connection, "other", ROWS, ["other"])
    if statistics == "drained":  # pages without rows make the planner expect one row, however large the table grows
        fill(connection, CONSUMER, ROWS // 4, types)
        for table in TABLES:
            connection.execute(f"DELETE FROM {table}")  # noqa: S608 - a constant
    if statistics not in ("none", "current"):
        connection.execute(f"VACUUM (ANALYZE, TRUNCATE false) {', '.join(TABLES)}")
    fill(connection, CONSUMER, ROWS, types)
    if statistics == "current":
        connection.execute(f"ANALYZE {', '.join(TABLES)}")

    max_reads = MAX_READS
    if statistics == "drained":  # PostgreSQL 18 may find an ID by reading all pages of message_failures_due
        max_reads = ROWS
    scans = {}
    connection.prepare_threshold = 0
    for plans in ("force_custom_plan", "force_generic_plan"):
        for number in (4, ROWS - 9):  # the hot key, and another one
            connection.execute("RESET plan_cache_mode")
            calls = statements(connection, number)
            connection.execute(f"SET plan_cache_mode = {plans}")
            for name, call in calls.items():
                if statistics == "drained" and name in NEED_A_ROW_COUNT:
                    continue
                reads = count_reads(connection, call)
                if reads > max_reads:
                    scans[name, plans, number] = reads
    assert not scans, "\n".join(f"{each}: {reads}" for each, reads in sorted(scans.items()))


@pytest.mark.parametrize("numbers", [(1, 2, 3), (ROWS - 12, ROWS - 8, ROWS - 4)], ids=["several keys", "hot key"])
@pytest.mark.parametrize("action", ["skip_gap", "requeue"])
def test_passing_a_gap_reads_few_rows(connect, action, numbers):
    """An operator's action runs the statement for each page, so a scan would make its time quadratic."""
    connection = connect()
    disable_autovacuum(connection)
    fill(connection, CONSUMER, ROWS, [SEQUENCE])
    connection.execute("DELETE FROM message_failures WHERE key = 'hot' AND reason <> 'gap'")
    connection.execute(
        "UPDATE message_failures SET version = %s - version WHERE key = 'hot'", [2 * ROWS]
    )  # lowest last
    give_keys = "UPDATE dead_letters SET event_id = gen_random_uuid(), topic = %s, key = id, version = 9000"
    connection.execute(give_keys, [TOPIC])
    connection.execute(f"VACUUM ANALYZE {', '.join(TABLES)}")
    operations = Operations(CONSUMER)
    parked = "SELECT array_agg(id) FROM message_failures WHERE event_id = ANY (%s)"
    [(waiting,)] = connection.execute(parked, [[stored_id("gap", number) for number in numbers]])
    calls = {
        "skip_gap": lambda: operations.waiting_actions.skip_gap(connection, waiting),
        "requeue": lambda: operations.actions.requeue(connection, numbers, numbers),
    }
    assert count_reads(connection, calls[action]) <= MAX_READS


@pytest.mark.parametrize(
    ("reason", "is_released"), [("failed", False), ("gap", False), ("key_blocked", False), (None, True)]
)
def test_passing_a_gap_finds_a_lower_version_that_waits_for_any_reason(connect, reason, is_released):
    connection = connect()
    fill(connection, CONSUMER, 1, [SEQUENCE])
    connection.execute("DELETE FROM message_failures WHERE reason IS DISTINCT FROM %s", [reason])
    if reason != "key_blocked":
        connection.execute("DELETE FROM consumer_key_backlog")  # only Order.KEY writes it
    later = """
        INSERT INTO message_failures (
            consumer, stream, stream_id, topic, event_id, type, key, version, fields, reason,
            next_attempt_at, give_up_at)
        VALUES (%s, 's', '2-0', %s, gen_random_uuid(), 'saved', '1', 9, '{}', 'gap', now(), now()) RETURNING id
    """
    [(number,)] = connection.execute(later, [CONSUMER, TOPIC])
    assert bool(Operations(CONSUMER).waiting_actions.skip_gap(connection, [number])) is is_released


@pytest.mark.parametrize("has_statistics", [False, True])
@pytest.mark.parametrize("plans", ["force_custom_plan", "force_generic_plan"])
def test_schedules_run_is_leased_without_a_scan(
    connect: Callable[[], Connection], has_statistics: bool, plans: str
) -> None:
    connection = connect()
    disable_autovacuum(connection)
    fill(connection, CONSUMER, ROWS, ["saved"])
    retries = Ledger(CONSUMER).retries
    retries.lease(connection, 600, ROWS)  # so that nothing else is due
    connection.execute(f"VACUUM (ANALYZE {has_statistics}) message_failures")
    now = datetime.now(UTC)
    schedule = Schedule("report", TOPIC, Interval(timedelta(days=1)), catch_up=False)
    progress = schedule.start(now)
    Schedules(CONSUMER).advance(connection, schedule, progress, progress, now)
    connection.prepare_threshold = 0
    connection.execute(f"SET plan_cache_mode = {plans}")
    leased: list[LeasedRetry] = []
    assert count_reads(connection, lambda: leased.extend(retries.lease(connection, 60, 2)[0])) <= MAX_READS
    assert [each.reason for each in leased] == ["scheduled"]
    connection.execute("UPDATE message_failures SET next_attempt_at = 'infinity' WHERE reason = 'scheduled'")
    assert count_reads(connection, lambda: leased.extend(retries.lease(connection, 60, 2)[0])) <= MAX_READS
    assert len(leased) == 1


def test_batch_does_not_keep_a_plan_from_when_the_tables_were_small(connect: Callable[[], Connection]) -> None:
    connection = connect()
    disable_autovacuum(connection)
    types = ["saved", SHARED]
    fill(connection, "other", 2, types)
    connection.execute(f"VACUUM ANALYZE {', '.join(TABLES)}")
    connection.prepare_threshold = 0
    connection.execute("SET plan_cache_mode = force_generic_plan")
    versions = Ledger(CONSUMER).versions
    keys = ["1", "2", "3"]
    newest = {Entity(TOPIC, SHARED, key): StoredVersion(2, Origin(1, uuid.uuid4().hex, "1-0"), None, 0) for key in keys}
    calls = {
        "advance_in_order": lambda: versions.advance_in_order(connection, newest, "saved", ["saved", "deleted"], 1),
        "lock": lambda: versions.lock(connection, newest),
        "read": lambda: versions.read(connection, newest),
        "of_each_type": lambda: versions.of_each_type(connection, TOPIC, keys),
    }
    for call in calls.values():
        call()
    connection.execute("DELETE FROM entity_versions WHERE consumer = %s", (CONSUMER,))
    fill(connection, CONSUMER, ROWS, types)
    # A rollback would make psycopg discard its prepared statements.
    reads = {name: count_reads(connection, call, commit=True) for name, call in calls.items()}
    assert max(reads.values()) <= MAX_READS, reads


def test_barrier_does_not_prepare_a_scan_of_a_small_ledger(database_url: str) -> None:
    engine = sqlalchemy.create_engine(
        "postgresql+psycopg://", creator=lambda: psycopg.connect(database_url), poolclass=sqlalchemy.StaticPool
    )
    gateway = Gateway(engine, Ledger(CONSUMER))
    with closing(engine.raw_connection().driver_connection) as connection:
        fill(connection, CONSUMER, 2, [])
        connection.execute("ANALYZE processed_messages; SET plan_cache_mode = force_generic_plan")
        connection.commit()
        assert gateway.execute_barrier([stored_id("gap", 1)], 1, after_cancellations=False, may_repeat=False) == [
            "waiting"
        ]
        [(name,)] = connection.execute("SELECT name FROM pg_prepared_statements WHERE statement ~ 'KEY SHARE'")
        plan = str(connection.execute(f"EXPLAIN EXECUTE {name} ('', '{{}}', '1')").fetchall())
    assert "Index Scan" in plan
    assert "Seq Scan" not in plan


def test_update_of_a_waiting_event_does_not_read_its_payload(connect: Callable[[], Connection]) -> None:
    connection = connect()
    fill(connection, CONSUMER, 1, ["saved"])
    connection.execute(
        "UPDATE message_failures SET fields = fields || %s::bytea", (hashlib.shake_128().digest(20_000),)
    )
    scans = """
        SELECT pg_stat_get_xact_numscans(indexrelid) FROM pg_class JOIN pg_index ON indrelid = reltoastrelid
        WHERE oid = 'message_failures'::regclass
    """
    with connection.transaction():
        before = connection.execute(scans).fetchall()
        assert connection.execute("UPDATE message_failures SET next_attempt_at = now()").rowcount
        assert connection.execute(scans).fetchall() == before
