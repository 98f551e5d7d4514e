"""Tasks that are unique while pending or that expire, with a relay and workers."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import psycopg
import pytest
import redis
import sqlalchemy

from consumer import Consumer, Envelope, Retry, RetryLater
from consumer.ledger import Ledger
from consumer.ledger.admission import UNIQUE
from consumer.processing.outcomes import LOCKED, Item
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, context
from tests.support.drivers import dialect
from tests.support.job_commands import JobCommands
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually
from tests.support.wallet import deliveries, entry

PAST = datetime(2020, 1, 1, tzinfo=UTC)
NOW = timedelta(0)
FINISHED = "completed", "cancelled"


class RecordingTask:
    """A task that notes its calls, and then runs `during`."""

    def __init__(self, jobs, **options):
        self.jobs, self.db, self.url = jobs, jobs.db, jobs.addresses["database_url"]
        retry = Retry(first_seconds=0.001, longest_seconds=0.001)
        self.app = Consumer("mailer", queues=["mail"], retry=retry, database=options.pop("database", None))
        self.ran, self.during = [], lambda number: None

        @self.app.task(**options)
        def index(number: int):
            self.ran.append(number)
            self.during(number)

        self.task = index

    def call(self, number, connection=None, **options):
        return self.task.using(**{"unique": "key"} | options).enqueue(connection or self.db, number)

    def outcomes(self, *ids):
        stored = dict(self.db.execute("SELECT event_id, outcome FROM processed_messages").fetchall())
        return [stored.get(each) for each in ids]

    def finish(self, *ids, worker=None):
        """Run a worker until the jobs are finished, and return their outcomes."""
        worker = worker or self.jobs.worker(self.app)

        def is_finished():
            self.jobs.relay.run_once()
            worker.run_once()
            states = [self.jobs.lists.job("mail", each) for each in ids]
            has_retries = self.jobs.count("SELECT count(*) FROM message_failures")
            return not has_retries and all(state and state.status in FINISHED for state in states)

        eventually(is_finished, timeout_seconds=20)
        return self.outcomes(*ids)

    def admit(self, job_id, connection=None, run_at=None, key="key"):
        """Admit a call, as a worker does just before it runs one."""
        job = Envelope(job_id, "queue/mail", "index", b"{}", {}, headers={UNIQUE: key}, run_at=run_at)
        return Ledger("mailer").admission.refuse(connection or self.db, job) is None


@pytest.fixture
def jobs(database_url, redis_url, prefix):
    with ExitStack() as stack:
        yield JobCommands(database_url, redis_url, prefix, stack)


@pytest.fixture(params=["no transaction", "transaction", "database"])
def site(request, jobs, database_url):
    engine = sqlalchemy.create_engine(dialect(database_url))
    jobs.stack.callback(engine.dispose)
    database = engine if request.param == "database" else None
    return RecordingTask(jobs, transaction=request.param != "no transaction", database=database)


@pytest.fixture
def plain(jobs):
    return RecordingTask(jobs)


def actions(caplog, action):
    return [record for record in caplog.records if getattr(record, "action", None) == action]


@pytest.mark.long
def test_one_waiting_call_of_each_key_runs(site):
    ids = [site.call(1), site.call(2), site.call(3, unique="other"), site.call(4, unique=None), site.call(5)]
    assert site.finish(*ids) == ["applied", "stale", "applied", "applied", "stale"]
    assert site.ran == [1, 3, 4]
    assert site.jobs.lists.job("mail", ids[1]).status == "cancelled"


@pytest.mark.long
@pytest.mark.parametrize(("run_at", "expected"), [(None, [0, 1, 2]), (NOW, [3, 4, 5])])
def test_calls_are_merged_only_within_their_scope(plain, run_at, expected):
    ids = []
    for number, tenant in enumerate(["acme", None, "zenith"] * 2):
        with context.bind(tenant=tenant, correlationid=number):
            ids.append(plain.call(number, run_at=run_at))
    plain.finish(*ids)
    assert sorted(plain.ran) == expected
    assert ("key",) in plain.db.execute("SELECT key FROM consumer_unique_calls").fetchall()


@pytest.mark.long
def test_scope_has_the_header_that_replaces_a_bound_value(plain):
    with context.bind(tenant="acme"):
        ids = [plain.call(1), plain.call(2, headers={"tenant": "zenith"})]
    with context.bind(tenant="zenith"):
        ids.append(plain.call(3))
    assert plain.finish(*ids) == ["applied", "applied", "stale"]


@pytest.mark.long
def test_longest_key_with_a_large_scope(plain):
    rng = random.Random(0)  # PostgreSQL would compress repeated text
    with context.bind(**{f"name{number}": rng.randbytes(512).hex() for number in range(20)}):
        ids = [plain.call(number, unique="\N{BANK}" * 200) for number in range(2)]
    assert plain.finish(*ids) == ["applied", "stale"]


@pytest.mark.long
def test_calls_that_were_stored_without_their_scope_all_run(plain, caplog):
    ids = []
    for number, tenant in enumerate(["acme", "zenith"]):
        with context.bind(tenant=tenant):
            ids.append(plain.call(number))
    plain.db.execute("UPDATE consumer_unique_calls SET key = 'key'")  # as in 0.8.0
    assert plain.finish(*ids) == ["applied", "applied"]
    assert not actions(caplog, "unique_call_missing")


@pytest.mark.long
def test_last_delayed_call_runs(site):
    assert site.finish(*[site.call(number, run_at=NOW) for number in range(3)]) == ["stale", "stale", "applied"]
    assert site.ran == [2]


@pytest.mark.long
def test_replaced_call_that_is_due_after_the_ledger_retention_does_not_run(plain):
    late, first = plain.call(1, run_at=timedelta(days=400)), plain.call(2)
    assert plain.finish(first) == ["applied"]
    Ledger("mailer").admission.purge(plain.db, 100)
    plain.db.execute("DELETE FROM processed_messages")  # as retention does
    assert not plain.admit(late)


@pytest.mark.long
def test_refusal_of_a_finished_job_names_its_outcome(plain):
    job_id = plain.call(1)
    assert plain.finish(job_id) == ["applied"]
    job = Envelope(job_id, "queue/mail", "index", b"{}", {}, headers={UNIQUE: "key"})
    assert Ledger("mailer").admission.refuse(plain.db, job) == "applied"


@pytest.mark.long
def test_rolled_back_call_replaces_nothing(site):
    first = site.call(1, run_at=NOW)
    with psycopg.connect(site.url) as connection:
        site.call(2, connection, run_at=NOW)
        connection.rollback()
    assert (site.finish(first), site.ran) == (["applied"], [1])


@pytest.mark.long
@pytest.mark.parametrize("run_at", [None, NOW])
def test_call_that_commits_late_runs_and_blocks_nobody(site, run_at):
    with psycopg.connect(site.url) as connection:
        late = site.call(1, connection, run_at=run_at)
        site.finish(site.call(2, run_at=run_at))
    assert (site.finish(late), site.ran) == (["applied"], [2, 1])


@pytest.mark.long
def test_call_made_during_the_run_is_kept(site):
    later = []
    site.during = lambda number: number == 1 and later.append(site.call(2))
    site.finish(site.call(1))
    assert (site.finish(*later), site.ran) == (["applied"], [1, 2])


@pytest.mark.long
def test_retry_is_replaced_by_a_waiting_call(site, monkeypatch):
    monkeypatch.setattr("consumer.ledger.admission._RECHECK", timedelta(seconds=0.1))
    later = []

    def fail_once(number):
        if not later:
            later.append(site.call(2, run_at=timedelta(seconds=0.3)))
            raise ValueError

    site.during = fail_once
    first = site.call(1)
    site.finish(first)
    assert (site.finish(first, *later), site.ran) == (["stale", "applied"], [1, 2])


@pytest.mark.long
@pytest.mark.parametrize("loses_redis", [False, True])
def test_retry_does_not_overwrite_a_newer_call_that_has_finished(site, loses_redis, redis_url, prefix):
    def fail(number):
        if number == 100:
            raise RetryLater(3600)

    site.during = fail
    worker = site.jobs.worker(site.app)

    def run_until(job_id, outcome):
        eventually(lambda: (site.jobs.relay.run_once(), worker.run_once(), site.outcomes(job_id) == [outcome])[2])

    run_until(old := site.call(100, run_at=NOW), "waiting")
    run_until(new := site.call(200, run_at=NOW), "applied")
    assert Ledger("mailer").admission.purge(site.db, 100) == 0
    site.db.execute("UPDATE consumer_unique_calls SET run_at = NULL")  # as if an hour had passed
    assert Ledger("mailer").admission.purge(site.db, 100) > 0
    if loses_redis:
        with redis.Redis.from_url(redis_url) as client:
            assert client.delete(*client.scan_iter(f"{prefix}*"))
    site.db.execute("UPDATE message_failures SET next_attempt_at = now()")
    run_until(old, "stale")
    assert (site.finish(site.call(300), worker=worker), site.ran) == (["applied"], [100, 200, 300])
    assert site.outcomes(old, new) == ["stale", "applied"]


def test_call_that_started_before_a_crash_runs_again(plain):
    first, second = plain.call(1), plain.call(2)
    assert [plain.admit(first), plain.admit(first), plain.admit(second)] == [True, True, False]


@pytest.mark.long
def test_of_calls_that_started_before_crashes_only_the_newest_runs_again(plain):
    ids = []
    for number in range(3):
        ids.append(plain.call(number))
        assert plain.admit(ids[-1])
    assert plain.outcomes(*ids) == [None] * 3  # each may still be running
    assert (plain.finish(*ids), plain.ran) == (["stale", "stale", "applied"], [2])


def test_call_that_commits_late_replaces_the_retry_of_one_that_started_before(plain):
    with psycopg.connect(plain.url) as connection:
        late = plain.call(1, connection, run_at=PAST)
        assert plain.admit(early := plain.call(2, run_at=PAST), run_at=PAST)
    assert [plain.admit(late, run_at=PAST), plain.admit(early, run_at=PAST)] == [True, False]


def test_expired_call_replaces_a_retry(plain):
    assert plain.admit(first := plain.call(1))
    plain.call(2, expires=PAST)
    assert not plain.admit(first)


@pytest.mark.long
def test_running_call_finishes_although_a_newer_one_starts(site):
    later = []

    def start_another(number):
        if number == 1:
            later.append(site.call(2))
            assert site.admit(later[0])

    site.during = start_another
    site.finish(first := site.call(1))
    assert (site.finish(first, *later), site.ran) == (["applied", "applied"], [1, 2])


@pytest.mark.long
def test_redelivery_of_a_running_call_that_is_replaced_is_not_an_outage(jobs, monkeypatch):
    monkeypatch.setattr("consumer.ledger.statements.LOCK_TIMEOUT_SECONDS", 0.01)
    site = RecordingTask(jobs, transaction=True)
    first = site.call(1)
    assert site.admit(first)
    assert site.admit(site.call(2))
    engine = sqlalchemy.create_engine(dialect(site.url))
    jobs.stack.callback(engine.dispose)
    processor = Processor(site.app, engine)
    job = Envelope(first, "queue/mail", "index", b"{}", {}, headers={UNIQUE: "key"})
    item = Item(deliveries(entry())[0], job, site.app.handler("index"), None)
    with psycopg.connect(site.url) as running:
        running.execute("INSERT INTO processed_messages (consumer, event_id) VALUES ('mailer', %s)", [first])
        processor.run_items([item])
    assert (item.outcome, site.outcomes(first), site.ran) == (LOCKED, ["applied"], [])


@pytest.mark.long
@pytest.mark.parametrize("statistics", ["none", "stale", "current"])
@pytest.mark.parametrize("has_one_key", [True, False])
def test_admission_reads_few_of_the_waiting_calls(plain, has_one_key, statistics):
    insert = """
        INSERT INTO consumer_unique_calls (consumer, job_id, type, key, state)
        SELECT %s, gen_random_uuid(), 'index', (n * %s)::text, %s FROM generate_series(1, %s) n RETURNING job_id, key
    """
    plain.db.execute("ALTER TABLE consumer_unique_calls SET (autovacuum_enabled = false)")
    if statistics == "stale":
        plain.db.execute(insert, ["other", 1, "started", 200])
        plain.db.execute("ANALYZE consumer_unique_calls")
    calls = plain.db.execute(insert, ["mailer", int(not has_one_key), "waiting", 10_000]).fetchall()
    if statistics == "current":
        plain.db.execute("ANALYZE consumer_unique_calls")
    rows_read = """
        SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname LIKE 'consumer_unique_calls%'
    """
    for job_id, key in calls[0], calls[5000]:
        for _ in "first attempt", "second attempt":
            with plain.db.transaction():  # the counters are not reset during a transaction
                [(before,)] = plain.db.execute(rows_read)
                assert plain.admit(job_id, run_at=PAST, key=key) is not has_one_key
                [(after,)] = plain.db.execute(rows_read)
            assert 0 < after - before < 50


def test_start_deletes_the_finished_calls_of_its_key(plain):
    for number in range(5):
        job_id = plain.call(number)
        assert plain.admit(job_id)
        plain.db.execute("INSERT INTO processed_messages (consumer, event_id) VALUES ('mailer', %s)", [job_id])
    assert plain.db.execute("SELECT DISTINCT job_id FROM consumer_unique_calls").fetchall() == [(job_id,)]


@pytest.mark.long
def test_lost_reply_of_the_admission_loses_no_call(jobs, database_url):
    with Proxy(port_of(database_url)) as proxy:
        site = RecordingTask(jobs, transaction=True)
        proxy.cut_at(b"WITH calls AS NOT MATERIALIZED", lambda number: "after" if number == 1 else None)
        addresses = jobs.addresses | {"database_url": through(proxy, database_url)}
        ids = site.call(1), site.call(2)
        jobs.relay.run_once()
        worker = Worker(site.app, ConsumerSettings(**addresses, block_seconds=0.02))
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(worker.run)
            try:
                eventually(lambda: jobs.relay.run_once() is not None and site.outcomes(*ids) == ["applied", "stale"])
            finally:
                worker.stop()
            running.result()
        worker.close()
        assert (proxy.cuts, site.ran) == (1, [1])


@pytest.mark.long
def test_replaced_call_stays_replaced_when_redis_loses_the_queue(site, redis_url, prefix):
    first, second = site.call(1), site.call(2, run_at=timedelta(seconds=0.5))
    site.jobs.relay.run_once()
    assert site.admit(first)
    with redis.Redis.from_url(redis_url) as client:
        assert client.delete(*client.scan_iter(f"{prefix}*"))
    assert (site.finish(first, second), site.ran) == (["applied", "stale"], [1])


@pytest.mark.long
@pytest.mark.parametrize("run_at", [None, PAST])
def test_of_calls_that_start_at_once_one_runs(plain, run_at):
    with ExitStack() as stack, ThreadPoolExecutor(4) as threads:
        connections = [stack.enter_context(psycopg.connect(plain.url, autocommit=True)) for _ in range(4)]
        for _ in range(25):
            ids = [plain.call(number, run_at=run_at) for number in range(4)]
            admitted = list(threads.map(plain.admit, ids, connections, [run_at] * 4))
            assert admitted.count(True) == 1
            assert admitted[-1] or not run_at
            assert plain.outcomes(*ids) == [None if runs else "stale" for runs in admitted]


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "run_at"), [("cancelled", None), ("expired", None), ("duplicate", None), ("duplicate", PAST)]
)
def test_call_that_is_skipped_drops_no_other(plain, kind, run_at):
    """It is the first that a worker sees or, with `run_at`, the last that was made."""
    options = {"run_at": run_at, "priority": "low" if run_at else "high"}
    if kind == "duplicate":
        plain.finish(done := plain.call(0))
        plain.ran.clear()
        options["id"] = done
    wanted = plain.call(1, run_at=run_at)
    other = plain.call(2, expires=PAST if kind == "expired" else None, **options)
    if kind == "cancelled":
        plain.jobs.worker(Consumer("mailer", queues=["mail"])).run_once()
        plain.jobs.output("cancel", "mailer", str(other), "--unseen")
    assert (plain.finish(wanted), plain.ran) == (["applied"], [1])


@pytest.mark.long
def test_parked_call_is_replaced(plain):
    parked, old = plain.call(1), plain.jobs.worker(Consumer("mailer", queues=["mail"]))
    eventually(lambda: (plain.jobs.relay.run_once(), old.run_once(), plain.outcomes(parked) == ["waiting"])[2])
    assert plain.admit(second := plain.call(2))
    assert (plain.finish(parked, second), plain.ran) == (["stale", "applied"], [2])


@pytest.mark.long
def test_call_without_a_row_runs_with_one_warning(plain, caplog):
    ids = plain.jobs.record(
        *[Job(queue="mail", type="index", payload={"number": n}, headers={UNIQUE: "key"}) for n in (1, 2)]
    )
    worker = plain.jobs.worker(plain.app)
    eventually(lambda: (plain.jobs.relay.run_once(), worker.run_once(), len(plain.ran) == len(ids))[2])
    assert len(actions(caplog, "unique_call_missing")) == 1


@pytest.mark.long
def test_maintenance_purges_only_finished_calls(plain):
    plain.finish(plain.call(1), plain.call(2))
    waiting = plain.call(3, run_at=timedelta(minutes=5))
    worker = plain.jobs.worker(plain.app)
    rows = "SELECT job_id FROM consumer_unique_calls"
    eventually(lambda: (worker.run_once(), plain.db.execute(rows).fetchall() == [(waiting,)])[1], timeout_seconds=10)


@pytest.mark.long
def test_expired_job_does_not_run(site, caplog):
    ids = site.call(1, unique=None, expires=PAST), site.call(2, unique=None, expires=timedelta(hours=1))
    assert (site.finish(*ids), site.ran) == (["stale", "applied"], [2])
    assert [record.event_id for record in actions(caplog, "job_expired")] == [str(ids[0])]


@pytest.mark.long
def test_job_expires_while_it_waits_for_a_retry(site):
    worker = site.jobs.worker(site.app)
    site.finish(site.call(0), worker=worker)  # the worker has started, so the first attempt is in time
    expires = datetime.now(UTC) + timedelta(seconds=2)

    def fail_late(number):
        eventually(lambda: datetime.now(UTC) > expires)
        raise ValueError

    site.during = fail_late
    assert (site.finish(site.call(1, expires=expires), worker=worker), site.ran) == (["stale"], [0, 1])


@pytest.mark.long
def test_commands_report_a_replaced_call_as_cancelled(plain):
    first, second = plain.call(1), plain.call(2, run_at=timedelta(minutes=5))
    plain.finish(first)
    assert plain.jobs.listed() == []
    assert plain.jobs.json("show", "mail", str(second))[0]["status"] == "cancelled"
    assert "superseded or expired" in plain.jobs.output("show", "mail", str(second))
    assert "is already cancelled" in plain.jobs.output("cancel", "mailer", str(second))
