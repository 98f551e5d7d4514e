"""The runs of a schedule start one at a time, oldest first, however they came to be due."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import psycopg
import pytest

from consumer import Reject
from consumer.cli import app
from consumer.ledger import Ledger
from consumer.ledger.operator.actions import OperatorActions
from consumer.ledger.schedules import Schedules
from tests.consumer.worker.fetching.test_schedules import column, ids, miss, output, periodic, step, ticks
from tests.consumer.worker.fetching.test_schedules import started as started
from tests.support import loop_clock
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


def reject(job):
    raise Reject("not today")


@pytest.fixture
def scene(started):
    """Return a scene without workers, in which the last three ticks are dead letters."""
    scene, worker = started(periodic(reject, catch_up=True))
    miss(scene.production, 3)
    eventually(lambda: step(worker) or column(scene.production, "SELECT count(*) FROM dead_letters") == [3])
    worker.close()
    return scene


def requeue(scene, *places):
    """Requeue the dead ticks at these places, where 0 is the oldest."""
    for place in places:
        output(scene, app, "dead", "requeue", "ledger", "--id", ids(3)[place], "--yes")
        assert ids(3)[place] in column(scene.production, "SELECT event_id::text FROM message_failures")


def lease(connection, seconds=60):
    return Ledger("ledger").retries.lease(connection, seconds, 10)[0]


def job_ids(leased):
    return [str(row.event().id) for row in leased]


@pytest.mark.parametrize("has_transaction", [False, True])
def test_requeued_ticks_and_an_added_run_take_turns_on_two_workers(scene, has_transaction):
    log = []
    may_finish = threading.Semaphore(0)

    def run(job):
        log.append(job.run_at)
        assert may_finish.acquire(timeout=60)
        log.append("end")

    def advance():
        loop_clock.advance(1)
        for worker in workers:
            worker.run_once()

    consumer = periodic((lambda job, session: run(job)) if has_transaction else run)
    now = datetime.now(UTC).replace(microsecond=0)
    assert Schedules("ledger").run_now(scene.production.db, "interest", now, ids(1)[0])
    requeue(scene, 2, 0, 1)
    workers = [scene.worker(consumer=consumer, concurrency=4) for _ in range(2)]
    expected = []
    try:
        for tick in [*ticks(3), now]:
            expected.append(tick)
            eventually(lambda: advance() or len(log) >= len(expected))
            advance()
            assert log == expected
            may_finish.release()
            expected.append("end")
        eventually(lambda: advance() or log == expected)
    finally:
        may_finish.release(4)


def test_older_tick_waits_for_a_running_one(scene):
    connection = scene.production.db
    requeue(scene, 2)
    running = lease(connection)
    requeue(scene, 1, 0)
    leased, due_seconds = Ledger("ledger").retries.lease(connection, 60, 10)
    assert leased == []
    assert due_seconds > 0  # otherwise the workers would keep asking
    Ledger("ledger").retries.delete(connection, running)
    assert job_ids(lease(connection)) == [ids(3)[0]]


def test_later_tick_waits_for_the_retry_of_an_older_one(scene):
    requeue(scene, 0, 1)
    statement = "UPDATE message_failures SET next_attempt_at = now() + interval '1 h' WHERE event_id = %s"
    scene.production.db.execute(statement, (ids(3)[0],))
    assert lease(scene.production.db) == []


def test_run_whose_worker_crashed_is_repeated_before_any_other(scene):
    requeue(scene, 1)
    lease(scene.production.db, seconds=0)
    requeue(scene, 0, 2)
    with psycopg.connect(scene.production.url) as backend:  # it outlives its worker for a while
        backend.execute("SELECT FROM message_failures WHERE lease IS NOT NULL FOR UPDATE")
        assert lease(scene.production.db) == []
    assert job_ids(lease(scene.production.db)) == [ids(3)[1]]
    assert lease(scene.production.db) == []


def test_workers_that_see_different_oldest_ticks_do_not_both_start(scene):
    """The first worker's statement begins before an older tick is requeued, and ends after the second has leased it."""
    connection = scene.production.db
    requeue(scene, 1)
    connection.execute(f"""
        CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';
        CREATE TRIGGER wait BEFORE UPDATE ON message_failures FOR EACH ROW
            WHEN (NEW.event_id = '{ids(3)[1]}') EXECUTE FUNCTION wait();
        SELECT pg_advisory_lock(1)
    """)
    with psycopg.connect(scene.production.url, autocommit=True) as other, ThreadPoolExecutor(1) as pool:
        first = pool.submit(lease, other)
        try:
            blockers = f"SELECT cardinality(pg_blocking_pids({other.info.backend_pid}))"
            eventually(lambda: column(scene.production, blockers) == [1])
            requeue(scene, 0)
            second = lease(connection)
        finally:
            connection.execute("SELECT pg_advisory_unlock(1)")
        assert (job_ids(first.result()), job_ids(second)) == ([], [ids(3)[0]])
    assert column(scene.production, "SELECT starts FROM message_failures ORDER BY event_id") == [1, 0]


def test_restored_runs_with_expired_leases_take_turns(scene):
    """Rows that 0.8.0 stored may have been leased together."""
    requeue(scene, 2, 1, 0)
    scene.production.db.execute("UPDATE message_failures SET lease = gen_random_uuid(), starts = 1")
    for job_id in ids(3):
        leased = lease(scene.production.db)
        assert (job_ids(leased), lease(scene.production.db)) == ([job_id], [])
        Ledger("ledger").retries.delete(scene.production.db, leased)


def test_enqueued_jobs_of_the_same_type_do_not_wait(scene):
    connection = scene.production.db
    connection.execute("""
        INSERT INTO message_failures (consumer, stream, stream_id, topic, event_id, type, fields, reason)
        SELECT consumer, stream, job_id::text, topic, job_id, type,
               fields[:3] || job_id::text::bytea || fields[5:], 'failed'
        FROM (SELECT *, gen_random_uuid() AS job_id FROM dead_letters) AS jobs
    """)
    with connection.transaction():
        OperatorActions("ledger").requeue(connection, column(scene.production, "SELECT id FROM dead_letters"), [])
    leased = job_ids(lease(connection))
    assert len(leased) == 4
    assert set(leased) & set(ids(3)) == {ids(3)[0]}
