"""A replaced call stays replaced, however its successor ends."""

import json
from contextlib import ExitStack
from datetime import timedelta

import psycopg
import pytest
import redis

from consumer import Envelope, Reject
from consumer.cli import app as consumer_app
from consumer.jobs import cancel_job
from consumer.ledger import Ledger, Operations
from consumer.ledger.admission import EXPIRES, UNIQUE
from consumer.operations.jobs.by_task import QueueContents
from consumer.operations.jobs.lookup import JobAdmin
from outbox import context
from outbox.cli import app as outbox_app
from outbox.envelope import rfc3339
from tests.consumer.handlers.test_unique_tasks import PAST, RecordingTask
from tests.support.job_commands import JobCommands
from tests.support.reads import count_reads, disable_autovacuum
from tests.support.waiting import eventually

TOMORROW = timedelta(days=1)
LONG_AGO = PAST - timedelta(days=1)


@pytest.fixture
def site(database_url, redis_url, prefix):
    with ExitStack() as stack:
        yield RecordingTask(JobCommands(database_url, redis_url, prefix, stack))


def purge(site):
    return Ledger("mailer").admission.purge(site.db, 100)


def record_outcome(site, job_id, outcome):
    insert = "INSERT INTO processed_messages (consumer, event_id, outcome) VALUES ('mailer', %s, %s)"
    site.db.execute(insert, [job_id, outcome])


def cancel(site, job_id):
    assert Operations("mailer").actions.cancel(site.db, [job_id])[job_id] == (None, True)


def expire(site, job_id):
    job = Envelope(job_id, "queue/mail", "index", b"{}", {}, headers={UNIQUE: "key", EXPIRES: rfc3339(PAST)})
    assert Ledger("mailer").admission.refuse(site.db, job) == "stale"


def die_before_start(site, job_id):
    record_outcome(site, job_id, "dead")


def die(site, job_id):
    assert site.admit(job_id, run_at=PAST)
    record_outcome(site, job_id, "dead")


def succeed(site, job_id):
    assert site.admit(job_id, run_at=PAST)
    record_outcome(site, job_id, "applied")


def replace_and_cancel(site, job_id):
    last = site.call(3, run_at=PAST)
    assert not site.admit(job_id, run_at=PAST)
    cancel(site, last)


ENDINGS = [cancel, expire, die_before_start, die, succeed, replace_and_cancel]


@pytest.mark.parametrize("end", ENDINGS)
@pytest.mark.long
def test_call_stays_replaced(site, end):
    for has_started in False, True:
        for has_retention_passed in False, True:
            first = site.call(1, run_at=None if has_started else TOMORROW)
            if has_started:
                assert site.admit(first)
            end(site, site.call(2, run_at=LONG_AGO))
            if has_retention_passed:
                purge(site)
                site.db.execute("DELETE FROM processed_messages WHERE outcome <> 'cancelled'")
            assert not site.admit(first, run_at=None if has_started else PAST)
            assert site.outcomes(first) == ["stale"]
            site.db.execute("DELETE FROM consumer_unique_calls")


@pytest.mark.parametrize("end", ENDINGS)
@pytest.mark.long
def test_later_call_runs_and_no_row_is_left(site, end):
    first = site.call(1, run_at=PAST)
    end(site, site.call(2, run_at=PAST))
    assert not site.admit(first, run_at=PAST)
    succeed(site, site.call(4, run_at=PAST))
    purge(site)
    assert site.jobs.count("SELECT count(*) FROM consumer_unique_calls") == 0


def test_cancelled_successor_is_purged_after_its_predecessor_has_finished(site):
    first = site.call(1, run_at=PAST)
    cancel(site, site.call(2))
    assert purge(site) == 0
    assert not site.admit(first, run_at=PAST)
    assert purge(site) == 2


def test_purge_keeps_only_the_first_cancelled_successor(site):
    first = site.call(1, run_at=TOMORROW)
    for number in range(2, 5):
        cancel(site, site.call(number))
    assert purge(site) == 2
    assert not site.admit(first, run_at=PAST)


def test_repeated_id_does_not_take_the_place_of_a_successor(site):
    cancel(site, old := site.call(1, run_at=TOMORROW))
    first = site.call(2, run_at=TOMORROW)
    site.call(1, run_at=TOMORROW, id=old)
    cancel(site, site.call(3))
    purge(site)
    assert not site.admit(first, run_at=PAST)


@pytest.mark.parametrize("has_statistics", [False, True])
@pytest.mark.long
def test_purge_of_a_cancelled_backlog_of_one_key_is_linear(site, has_statistics):
    calls = 1000
    backlog = """
        WITH calls AS (
            INSERT INTO consumer_unique_calls (consumer, type, key, job_id)
            SELECT 'mailer', 'index', 'key', gen_random_uuid() FROM generate_series(1, %s) RETURNING job_id)
        INSERT INTO processed_messages (consumer, event_id, outcome) SELECT 'mailer', job_id, 'cancelled' FROM calls
    """
    disable_autovacuum(site.db)
    site.db.execute(backlog, [calls])
    if has_statistics:
        site.db.execute("ANALYZE consumer_unique_calls, processed_messages")
    admission = Ledger("mailer").admission
    assert count_reads(site.db, lambda: admission.purge(site.db, calls), commit=True) < 50 * calls
    assert site.jobs.count("SELECT count(*) FROM consumer_unique_calls") == 0


@pytest.mark.parametrize("end", [cancel, expire, die_before_start])
def test_call_without_run_at_is_not_replaced_before_it_starts(site, end):
    first = site.call(1)
    end(site, site.call(2))
    assert site.admit(first)
    assert site.admit(first)  # its retry


@pytest.mark.parametrize("end", [die, succeed])
def test_call_that_commits_after_the_start_of_a_later_one_runs(site, end):
    with psycopg.connect(site.url) as connection:
        late = site.call(1, connection, run_at=PAST)
        end(site, site.call(2, run_at=PAST))
    purge(site)
    assert site.admit(late, run_at=PAST)


@pytest.mark.parametrize("end", [succeed, expire])
def test_repeated_id_of_a_purged_call_replaces_nothing(site, end):
    end(site, old := site.call(1, run_at=PAST))
    assert purge(site) > 0
    wanted = site.call(2, run_at=PAST)
    site.call(1, run_at=PAST, id=old)
    assert site.admit(wanted, run_at=PAST)


@pytest.mark.long
@pytest.mark.parametrize("run_at", [LONG_AGO, TOMORROW])
@pytest.mark.parametrize("moment", ["unpublished", "published", "before Redis loses data"])
def test_cancelling_the_last_id_sends_no_reminder(site, moment, run_at, monkeypatch, redis_url, prefix):
    for name, value in site.jobs.environment.items():
        monkeypatch.setenv(name, value)
    first = site.call(1, run_at=PAST)
    last = site.call(2, run_at=run_at)
    if moment != "unpublished":
        eventually(lambda: site.jobs.relay.run_once() and site.jobs.lists.job("mail", last))
    assert cancel_job(site.app, last)
    if moment == "before Redis loses data":
        with redis.Redis.from_url(redis_url) as client:
            assert client.delete(*client.scan_iter(f"{prefix}*"))
    assert site.finish(first) == ["stale"]
    assert site.ran == []
    assert cancel_job(site.app, first)
    assert site.jobs.json("show", "mail", str(first))[0]["status"] == "cancelled"
    assert "replaced it" in site.jobs.run(outbox_app, "trace", str(first)).output


@pytest.mark.long
@pytest.mark.parametrize(("command", "expected"), [("discard", [2]), ("requeue", [2, 2])])
def test_call_stays_replaced_after_an_action_on_its_rejected_successor(site, command, expected):
    def reject(number):
        raise Reject("no such address")

    site.during = reject
    first = site.call(1, run_at=TOMORROW)
    last = site.call(2, run_at=PAST)
    worker = site.jobs.worker(site.app)
    eventually(lambda: (site.jobs.relay.run_once(), worker.run_once(), site.outcomes(last) == ["dead"])[2])
    result = site.jobs.run(consumer_app, "dead", command, "mailer", "--all", "--yes")
    assert result.exit_code == 0, result.output
    eventually(lambda: (worker.run_once(), site.ran == expected)[1])
    assert not site.admit(first, run_at=PAST)


def reported_statuses(site, job_id):
    """Return a job's status according to `jobs show`, the trace and `jobs list`, which omits cancelled jobs."""
    eventually(lambda: site.jobs.relay.run_once() and site.jobs.lists.job("mail", job_id))
    [shown] = site.jobs.json("show", "mail", str(job_id))
    traced = json.loads(site.jobs.run(outbox_app, "trace", str(job_id), "--json").stdout)
    listed = {each: status for status, each in site.jobs.listed()}
    counted = QueueContents(JobAdmin(site.db, "public", site.jobs.lists), "mail").counts("delayed")
    assert counted.total() == len(listed)
    return {shown["status"], traced["job"]["status"], listed.get(str(job_id), "cancelled")}


@pytest.mark.long
@pytest.mark.parametrize("tenant", [None, "acme"])
def test_lookups_report_a_replaced_call_before_it_is_due(site, tenant):
    site.jobs.worker(site.app).run_once()
    with context.bind(tenant=tenant, correlationid="request"):
        first = site.call(1, run_at=TOMORROW)
        with psycopg.connect(site.url) as connection:
            last = site.call(2, connection, run_at=TOMORROW)
            assert reported_statuses(site, first) == {"delayed"}
    assert reported_statuses(site, last) == {"delayed"}
    assert reported_statuses(site, first) == {"cancelled"}
    site.jobs.output("cancel", "mailer", str(last))
    assert reported_statuses(site, first) == {"cancelled"}
    assert "replaced by another call" in site.jobs.output("show", "mail", str(first))
    assert "will be skipped by mailer" in site.jobs.run(outbox_app, "trace", str(first)).output
    site.jobs.output("cancel", "mailer", str(first))
    assert site.jobs.lists.job("mail", first).status == "cancelled"


@pytest.mark.long
def test_lookups_do_not_merge_calls_that_were_stored_without_their_scope(site):
    site.jobs.worker(site.app).run_once()
    ids = []
    for tenant in "acme", "zenith":
        with context.bind(tenant=tenant):
            ids.append(site.call(1, run_at=TOMORROW))
    site.db.execute("UPDATE consumer_unique_calls SET key = 'key'")  # as in 0.8.0
    assert reported_statuses(site, ids[0]) == {"delayed"}


@pytest.mark.long
@pytest.mark.parametrize("statistics", ["none", "stale", "current"])
def test_lookup_of_many_calls_reads_few_rows_for_each(site, statistics):
    site.db.execute("ALTER TABLE consumer_unique_calls SET (autovacuum_enabled = false)")
    insert = """
        INSERT INTO consumer_unique_calls (consumer, job_id, type, key, run_at, state)
        SELECT %s, gen_random_uuid(), 'index', 'key', now(), %s FROM generate_series(1, %s) RETURNING job_id::text
    """
    if statistics == "stale":
        site.db.execute(insert, ["other", "started", 200])
        site.db.execute("ANALYZE consumer_unique_calls")
    ids = [job_id for (job_id,) in site.db.execute(insert, ["mailer", "waiting", 1000])]
    if statistics == "current":
        site.db.execute("ANALYZE consumer_unique_calls")
    rows_read = """
        SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname LIKE 'consumer_unique_calls%'
    """
    with site.db.transaction():  # the counters are not reset during a transaction
        [(before,)] = site.db.execute(rows_read)
        assert Operations("mailer").actions.replaced_calls(site.db, ids).keys() == set(ids[:-1])
        [(after,)] = site.db.execute(rows_read)
    assert after - before < 20 * len(ids)
