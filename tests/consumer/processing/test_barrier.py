"""Asynchronous commits and the durability barrier: no acknowledged event is lost when PostgreSQL crashes."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import psycopg
import pytest
import redis
import sqlalchemy
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Reject
from consumer.operations.jobs import open_job_admin, status_of
from consumer.processing import durability
from consumer.processing.lending.transactions import WorkerTransactions
from consumer.processing.outcomes import APPLIED, DUPLICATE, Outcome
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job
from outbox.embedded import PostgresServer, postgres_servers
from outbox.envelope import QUEUE_PREFIX, uuid7
from outbox.errors import DatabaseUnavailable
from outbox.jobs import enqueue
from outbox.postgres import connections
from outbox.postgres import connections as postgres_connections
from outbox.postgres import schema as schemas
from outbox.transport import Delivery, ListTransport
from pytest_outbox import missing, started
from tests.support.cached_postgres import CachedPostgres
from tests.support.proxy import Proxy, When, port_of, through
from tests.support.standby import base_backup, promote
from tests.support.waiting import eventually
from tests.support.wal import BARRIER, LAZY_WAL, crash, wal_writer_suspended
from tests.support.wallet import Database, deliveries, entry, wallet

pytestmark = pytest.mark.xdist_group("barrier")

direct_and_pooled = pytest.mark.parametrize("system", ["direct", "pooled"], indirect=True)
pooled = pytest.mark.parametrize("system", ["pooled"], indirect=True)


def direct_and_pooled_with(*, extended: str) -> pytest.MarkDecorator:
    """Like `direct_and_pooled`, where one of the two only repeats the other."""
    kinds = [pytest.param(kind, marks=[pytest.mark.extended] * (kind == extended)) for kind in ("direct", "pooled")]
    return pytest.mark.parametrize("system", kinds, indirect=True)


class System:
    """A stream and a consumer whose events are the numbers 1, 2, 3 and so on, all with one key.

    Attributes:
        url: The database as workers reach it.
        calls: The event of each handler call.
        lost: The number of commits lost in each crash.
    """

    def __init__(self, server: PostgresServer, redis_url: str, prefix: str, stack: ExitStack) -> None:
        self.server, self.url, self._stack = server, server.url, stack
        self._redis_url, self._prefix, self._stream = redis_url, prefix, f"{prefix}{{payments}}"
        self._redis: Any = stack.enter_context(redis.Redis.from_url(redis_url))
        self._connections: dict[int, psycopg.Connection[Any]] = {}  # by the server's process ID
        self._ids = [str(uuid7()) for _ in range(11)]
        self.calls: list[int] = []
        self.lost: list[int] = []
        self.consumer = Consumer("ledger", topics=["payments"])
        self.consumer.on("paid")(self.apply)

    def apply(self, event: Envelope, session: Session) -> None:
        self.calls.append(event.payload)
        session.execute(sqlalchemy.text("INSERT INTO effects (number) VALUES (:n)"), {"n": event.payload})

    def fields(self, number: int, type: str = "paid") -> dict[bytes, bytes]:
        return {b"id": self._ids[number].encode(), b"type": type.encode(), b"subject": b"A", b"data": b"%d" % number}

    def publish(self, *numbers: int, type: str = "paid") -> None:
        for number in numbers:
            self._redis.xadd(self._stream, self.fields(number, type))

    def worker(self) -> Worker:
        """Return a worker that has finished its startup writes. Call this before `publish`."""
        settings = ConsumerSettings(
            database_url=self.url, redis_url=self._redis_url, key_prefix=self._prefix,
            block_seconds=0.01, claim_seconds=600, check_seconds=60,
        )  # fmt: skip
        worker = self._stack.enter_context(closing(Worker(self.consumer, settings)))
        assert not worker.run_once()
        return worker

    def crash(self) -> None:
        self.lost.append(crash(self.server))
        self._stack.enter_context(wal_writer_suspended(self.server))

    def query(self, statement: str) -> list[Any]:
        """Run a statement on a connection that lasts as long as the server's process."""
        if self.server.pid not in self._connections:
            connection = psycopg.connect(self.server.url, autocommit=True, prepare_threshold=None)
            self._connections[self.server.pid] = self._stack.enter_context(closing(connection))
        cursor = self._connections[self.server.pid].execute(statement)
        return [row[0] for row in cursor] if cursor.description else []

    def effects(self) -> list[int]:
        return self.query("SELECT number FROM effects ORDER BY id")

    def pending(self) -> int:
        return int(self._redis.xpending(self._stream, "ledger")["pending"])

    def assert_durable(self, *effects: int) -> None:
        """Assert that everything is acknowledged, and that exactly these effects survive a crash, in this order."""
        assert self.pending() == 0
        self.crash()
        assert self.effects() == list(effects)


def create_tables(server: PostgresServer) -> None:
    schemas.upgrade(server.url, "consumer")
    with psycopg.connect(server.url) as connection:
        connection.execute("CREATE TABLE effects (id serial, number int)")


def process_group(worker: Worker) -> Counter[Outcome]:
    return eventually(worker.run_once, ignoring=(DatabaseUnavailable,))


@contextmanager
def consumer_server() -> Iterator[PostgresServer]:
    with started(CachedPostgres, settings=LAZY_WAL | {"shared_buffers": "16MB"}) as running:
        create_tables(running)
        yield running


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    with consumer_server() as running:
        yield running


@pytest.fixture
def system(
    request: pytest.FixtureRequest, server: PostgresServer, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[System]:
    monkeypatch.setattr(durability, "_FLUSH_SECONDS", math.inf)  # flushes must not depend on machine load
    with ExitStack() as stack:
        made = System(server.start(), redis_url, prefix, stack)
        made.query("TRUNCATE effects, dead_letters")
        if getattr(request, "param", None) == "pooled":
            made.url = request.getfixturevalue("own_bouncer")(server.url).through(server.url)
        stack.enter_context(wal_writer_suspended(server))
        yield made


Before = Callable[..., list[Any]]


@pytest.fixture
def before(monkeypatch: pytest.MonkeyPatch) -> Before:
    """Run an action before the nth call of a `WorkerTransactions` method. Return a list of each call's connection."""

    def patch(method: str, action: Callable[[], object] = lambda: None, nth: int = 1) -> list[Any]:
        original, connections = getattr(WorkerTransactions, method), []

        def patched(self: WorkerTransactions, *arguments: Any, **options: Any) -> Any:
            connections.append(self._driver and self._driver.native)
            if len(connections) == nth:
                action()
            return original(self, *arguments, **options)

        monkeypatch.setattr(WorkerTransactions, method, patched)
        return connections

    return patch


@pytest.mark.core
@pytest.mark.long
@direct_and_pooled
def test_acknowledged_events_survive_a_crash(system: System) -> None:
    worker = system.worker()
    system.publish(1, 2, 3)
    assert process_group(worker) == {APPLIED: 3}
    system.assert_durable(1, 2, 3)


@pytest.mark.core
@pytest.mark.long
@direct_and_pooled_with(extended="pooled")
def test_commits_lost_before_the_barrier_run_again(system: System, before: Before) -> None:
    worker = system.worker()
    system.publish(1, 2, 3)
    before("yield_to_barrier", system.crash)
    assert process_group(worker) == {APPLIED: 3}
    assert (system.lost, system.calls) == ([3], [1, 2, 3, 1, 2, 3])
    system.assert_durable(1, 2, 3)


@pytest.mark.long
@pooled
def test_the_barrier_detects_a_crash_that_leaves_the_connection_open(system: System, before: Before) -> None:
    worker = system.worker()
    system.publish(1, 2, 3)
    connections = before("yield_to_barrier", system.crash)
    assert worker.run_once() == {APPLIED: 3}
    assert system.lost == [3]
    assert not connections[0].closed
    system.assert_durable(1, 2, 3)


@pytest.mark.core
def test_nothing_is_acknowledged_while_the_barrier_cannot_run(system: System, before: Before) -> None:
    worker = system.worker()
    system.publish(1, 2, 3)
    before("yield_to_barrier", system.server.kill)
    with pytest.raises(DatabaseUnavailable):
        worker.run_once()
    system.server.start()
    assert (system.pending(), system.effects()) == (3, [])
    assert process_group(worker) == {APPLIED: 3}
    system.assert_durable(1, 2, 3)


@pytest.mark.long
def test_a_stopping_worker_does_not_acknowledge_lost_commits(system: System, before: Before) -> None:
    worker = system.worker()
    system.publish(1, 2, 3)
    before("commit", worker.stop, nth=2)
    before("yield_to_barrier", system.crash)
    assert not worker.run_once()
    assert (system.lost, system.pending()) == ([2], 3)


@pytest.mark.long
@direct_and_pooled
@pytest.mark.parametrize("step", ["invocation", "commit"])
def test_lost_commits_run_again_before_later_events(system: System, before: Before, step: str) -> None:
    worker = system.worker()
    system.publish(1, 2, 3, 4, 5)
    before(step, system.crash, nth=3)
    assert process_group(worker) == {APPLIED: 5}
    assert system.lost == [2]
    system.assert_durable(1, 2, 3, 4, 5)


@pytest.mark.long
@direct_and_pooled_with(extended="direct")
def test_a_batch_does_not_overtake_lost_commits(system: System, before: Before) -> None:
    """A batch's BEGIN is not chained to the preceding COMMIT, so a pooler hides a crash between the two."""

    @system.consumer.on_batch("counted")
    def apply_all(events: list[Envelope], session: Session) -> None:
        for event in events:
            system.apply(event, session)

    worker = system.worker()
    system.publish(1, 2)
    system.publish(3, 4, type="counted")
    before("begin", system.crash, nth=3)
    assert process_group(worker) == {APPLIED: 4}
    system.assert_durable(1, 2, 3, 4)


@pytest.mark.long
@direct_and_pooled_with(extended="direct")
def test_events_after_a_failure_do_not_overtake_lost_commits(system: System, before: Before) -> None:
    """No transaction is open after a rollback, so a pooler hides a crash at that moment."""

    @system.consumer.on("invalid")
    def reject(event: Envelope, session: Session) -> None:
        raise Reject("invalid")

    worker = system.worker()
    system.publish(1)
    system.publish(2, type="invalid")
    system.publish(3)
    before("begin", system.crash, nth=3)
    assert process_group(worker) == {APPLIED: 2, Outcome.DEAD: 1}
    system.assert_durable(1, 3)


@pytest.mark.long
@direct_and_pooled_with(extended="pooled")
@pytest.mark.parametrize("crashes_first", [False, True])
def test_a_duplicate_of_another_workers_unflushed_commit(system: System, before: Before, crashes_first: bool) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    first, second = system.worker(), system.worker()
    system.publish(1, 2)
    before("yield_to_barrier", interrupt)
    with pytest.raises(KeyboardInterrupt):
        first.run_once()
    system.publish(1)
    if crashes_first:
        before("yield_to_barrier", system.crash)
    assert process_group(second) == {APPLIED if crashes_first else DUPLICATE: 1}
    assert system.pending() == 2
    system.crash()
    assert system.effects() == ([1] if crashes_first else [1, 2])


@pytest.mark.core
@direct_and_pooled_with(extended="pooled")
@pytest.mark.parametrize(
    ("request_text", "when", "calls"),
    [
        pytest.param(b"synchronous_commit", "after", [1, 2, 3], id="commit-reply"),
        pytest.param(b"synchronous_commit", "before", [1, 1, 2, 3], id="commit-request"),
        pytest.param(BARRIER, "after", [1, 2, 3], id="barrier-reply"),
        pytest.param(BARRIER, "before", [1, 2, 3], id="barrier-request"),
    ],
)
def test_a_lost_message_repeats_no_effect(system: System, request_text: bytes, when: When, calls: list[int]) -> None:
    with Proxy(port_of(system.url)) as proxy:
        system.url = through(proxy, system.url)
        worker = system.worker()
        system.publish(1, 2, 3)
        proxy.cut_at(request_text, lambda number: when if number == 1 else None)
        assert process_group(worker) == {APPLIED: 3}
        assert (proxy.cuts, system.calls) == (1, calls)
        system.assert_durable(1, 2, 3)


@pytest.mark.long
def test_the_barrier_needs_no_second_connection(database: Database, database_url: str) -> None:
    engine = connections.engine(database_url, "test", pool_size=1, max_overflow=0, pool_timeout=0)
    batch = deliveries(entry(), entry(), entry())
    assert Processor(wallet(), engine).process(batch) == [APPLIED] * 3
    assert Processor(wallet(), engine).process(batch) == [DUPLICATE] * 3
    engine.dispose()


@pytest.mark.long
def test_a_lone_event_commits_durably_without_a_barrier(system: System, before: Before) -> None:
    worker, barriers = system.worker(), before("yield_to_barrier")
    system.publish(1)
    assert process_group(worker) == {APPLIED: 1}
    assert not barriers
    system.assert_durable(1)


@pytest.mark.long
@pytest.mark.parametrize("reason", ["setting", "flush interval"])
def test_every_commit_is_durable(system: System, before: Before, monkeypatch: pytest.MonkeyPatch, reason: str) -> None:
    if reason == "setting":
        monkeypatch.setenv("CONSUMER_DURABLE_COMMITS", "true")
    else:
        monkeypatch.setattr(durability, "_FLUSH_SECONDS", 0)
    worker = system.worker()
    system.publish(1, 2, 3)
    before("invocation", system.crash, nth=3)
    assert process_group(worker) == {APPLIED: 3}
    assert system.lost == [0]
    system.assert_durable(1, 2, 3)


@pytest.mark.long
@pytest.mark.parametrize(
    ("durable_commits", "is_short", "lost"),
    [(None, False, 0), (None, True, 2), (True, True, 0), (False, False, 2)],
    ids=["long", "short", "short and durable", "long and not durable"],
)
def test_only_short_jobs_share_a_flush_by_default(system, before, monkeypatch, durable_commits, is_short, lost):
    if is_short:  # no job is reliably short on a busy machine
        monkeypatch.setattr(durability, "_SHORT_JOB_SECONDS", math.inf)
    consumer = Consumer("clerk", queues=["payouts"])

    @consumer.job("paid")
    def pay(job, session):
        time.sleep(0.002)
        system.apply(job, session)

    system.worker()  # creates the ledger's partitions
    jobs = [Delivery(f"{QUEUE_PREFIX}payouts", f"1-{number}", system.fields(number)) for number in (1, 2, 3)]
    before("invocation", system.crash, nth=3)
    engine = postgres_connections.engine(system.url, "test", poolclass=sqlalchemy.NullPool)
    assert Processor(consumer, engine, durable_commits=durable_commits).process(jobs) == [APPLIED] * 3
    assert (system.lost, system.effects()) == ([lost], [1, 2, 3])


@pytest.mark.long
def test_a_short_job_is_reported_only_once_it_is_durable(system, before, monkeypatch, redis_url, prefix):
    monkeypatch.setattr(durability, "_SHORT_JOB_SECONDS", math.inf)
    for name in ("_PREFETCH_SECONDS", "_BATCH_SECONDS", "_OVERRUN_SECONDS"):  # jobs run together on any machine
        monkeypatch.setattr(f"consumer.worker.batch_size.{name}", 3600)
    system.consumer = Consumer("clerk", queues=["payouts"])
    system.consumer.job("paid")(system.apply)
    worker, jobs = system.worker(), [Job(queue="payouts", type="paid", payload=number) for number in range(5)]
    at_crash = []

    def statuses():
        """Return each job's status, as the command line and the dashboard show it."""
        settings = ConsumerSettings(database_url=system.url, redis_url=redis_url, key_prefix=prefix)
        with open_job_admin(settings, "public") as admin:
            return list(map(status_of, admin.find_jobs([str(job.id) for job in jobs], ["clerk"], ["payouts"])))

    before("yield_to_barrier", lambda: (at_crash.extend(statuses()), system.crash()))
    with closing(ListTransport.from_url(redis_url, prefix=prefix)) as queues:
        enqueue(queues, *jobs)
    assert process_group(worker) + process_group(worker) == {APPLIED: 5}  # the first fetch has one job
    assert (at_crash, statuses()) == (["completed"] + ["running"] * 4, ["completed"] * 5)
    system.crash()
    assert (system.lost, system.effects()) == ([4, 0], [0, 1, 2, 3, 4])


@pytest.mark.core
def test_an_after_commit_hook_runs_after_a_durable_commit(system: System) -> None:
    @system.consumer.on("hooked")
    def hooked(event: Envelope, session: Session) -> None:
        system.apply(event, session)
        sqlalchemy.event.listen(session, "after_commit", lambda _: system.crash())

    worker = system.worker()
    system.publish(1)
    system.publish(2, type="hooked")
    system.publish(3)
    assert process_group(worker) == {APPLIED: 3}
    assert (system.lost, system.calls) == ([0], [1, 2, 3])
    system.assert_durable(1, 2, 3)


@pytest.mark.long
def test_the_barrier_waits_for_a_synchronous_standby(
    system: System, own_postgres: Callable[..., PostgresServer]
) -> None:
    complete = [path for path in postgres_servers().values() if (path / "pg_basebackup").exists()]
    binaries = complete[0] if complete else missing("no pg_basebackup: apt-get install postgresql")
    primary = own_postgres(binaries=binaries, settings=LAZY_WAL)
    create_tables(primary)
    system.server, system.url = primary, primary.url
    standby = own_postgres(data_dir=base_backup(primary, binaries, "standby"), binaries=binaries)
    system.query("ALTER SYSTEM SET synchronous_standby_names = '*'")
    primary.restart()
    eventually(lambda: system.query("SELECT sync_state FROM pg_stat_replication") == ["sync"])
    worker = system.worker()
    system.query("DELETE FROM consumer_gaps RETURNING 1")  # closing the start guard would wait for the standby too
    system.publish(1, 2, 3)
    standby.pause()
    with ThreadPoolExecutor(1) as pool:
        group = pool.submit(process_group, worker)
        try:
            eventually(lambda: group.done() or "SyncRep" in system.query("SELECT wait_event FROM pg_stat_activity"))
            assert (system.effects(), system.pending()) == ([1, 2, 3], 3)
        finally:
            standby.resume()
        assert group.result() == {APPLIED: 3}
    primary.kill()
    promote(standby)
    system.server = standby
    assert (system.effects(), system.pending()) == ([1, 2, 3], 0)
