"""Calls, failures and durations by registered type."""

import asyncio
import math
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing
from itertools import pairwise

import pytest
import redis
import sqlalchemy

from consumer import Consumer, Execute, Reject, Retry, RetryLater
from consumer.processing import durability
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, jobs
from outbox.metrics import Metrics
from tests.outbox.metrics.test_collector import series
from tests.support import loop_clock
from tests.support.drivers import dialect
from tests.support.waiting import eventually
from tests.support.wallet import entry

pytestmark = pytest.mark.long


@pytest.fixture
def shared_tables():
    return ""


@pytest.fixture
def metrics():
    return Metrics()


@pytest.fixture
def engine(database_url):
    engine = sqlalchemy.create_engine(dialect(database_url))
    yield engine
    engine.dispose()


@pytest.fixture
def run(database_url, redis_url, prefix, metrics):
    """Deliver jobs or stream entries, and return the worker when each has its final outcome."""

    def run(app, messages, **options):
        if app.has_queues:
            jobs.enqueue(redis_url, *messages, prefix=prefix)
        else:
            with redis.Redis.from_url(redis_url) as client:
                for fields in messages:
                    client.xadd(prefix + "{orders}", fields)
        options |= {"key_prefix": prefix, "block_seconds": 0.02, "check_seconds": 0.1}
        settings = ConsumerSettings(database_url=database_url, redis_url=redis_url, **options)
        worker = stack.enter_context(closing(Worker(app, settings, observer=metrics)))
        counts = Counter()
        eventually(lambda: counts.update(worker.run_once()) or counts.total() - counts["retry"] == len(messages))
        return worker

    with ExitStack() as stack:
        yield run


def _values(metrics, suffix):
    return {handler: value for (_, handler), value in series(metrics, f"outbox_consumer_handler_{suffix}").items()}


@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("is_joined", [False, True])
def test_every_kind_of_call_is_counted(run, metrics, engine, concurrency, is_joined):
    retry = Retry(attempts=2, first_seconds=0.01)
    app = Consumer("shop", queues=["q"], retry=retry, database=engine if is_joined else None)
    postponed = set()

    def work(job):
        time.sleep(0.01)
        if job.payload == "fail":
            raise KeyError
        if job.payload == "postpone" and job.id not in postponed:
            postponed.add(job.id)
            raise RetryLater(0)

    async def work_async(job):
        await asyncio.to_thread(work, job)

    app.job("sync")(lambda job, session: work(job))
    app.job("raw", raw=True)(lambda job, connection: work(job))
    app.job("direct", transaction=False)(work)
    app.job("async_direct", transaction=False)(work_async)
    app.on_dead(lambda job, failure: None)
    types = ["sync", "raw", "direct", "async_direct"]
    if not is_joined:
        types.append("async")

        @app.job("async")
        async def with_session(job, session):
            await work_async(job)

    added = [Job(queue="q", type=type, payload=payload) for type in types for payload in ("ok", "fail", "postpone")]
    run(app, added, concurrency=concurrency)
    assert _values(metrics, "seconds_count") == dict.fromkeys(types, 5)
    assert _values(metrics, "failures_total") == dict.fromkeys(types, 2)
    assert min(_values(metrics, "seconds_sum").values()) >= 0.05


def test_failure_counter_of_an_idle_handler_is_zero(run, metrics):
    app = Consumer("shop", topics=["orders"])
    app.on("placed")(lambda event, session: None)
    run(app, [])
    assert _values(metrics, "failures_total") == {"placed": 0}


def test_each_part_of_a_split_batch_is_one_call(run, metrics):
    app = Consumer("shop", topics=["orders"])
    failed = []

    @app.on_batch("placed")
    def place(events, session):
        failed.append(any(event.payload == "bad" for event in events))
        if failed[-1]:
            raise Reject("bad")

    run(app, [entry("placed") for _ in range(30)] + [entry("placed", "bad")])
    assert 1 < sum(failed) < len(failed) < 30
    assert _values(metrics, "seconds_count") == {"placed": len(failed)}
    assert _values(metrics, "failures_total") == {"placed": sum(failed)}


def test_timeouts_and_failed_commits_are_failures(run, metrics):
    app = Consumer("shop", topics=["orders"], retry=Retry(attempts=1))
    app.on("returns")(lambda event, session: Execute(sqlalchemy.text("SELECT 1 / 0")))

    @app.on("hangs", timeout_seconds=0.05)
    async def hang(event, session):
        await asyncio.sleep(3600)

    run(app, [entry("returns"), entry("hangs")])
    assert _values(metrics, "failures_total") == {"returns": 1, "hangs": 1}


def test_unregistered_types_share_a_label_and_skipped_events_are_not_calls(run, metrics):
    app = Consumer("shop", topics=["orders"])
    app.on("placed")(lambda event, session: None)
    app.on("*")(lambda event, session: None)
    app.ignore("viewed")
    run(app, [entry("placed")] * 2 + [entry("viewed"), entry("one"), entry("another")])
    assert _values(metrics, "seconds_count") == {"placed": 1, "*": 2}
    assert _values(metrics, "failures_total") == {"placed": 0, "*": 0}


def test_calls_of_an_idle_worker_expire(run):
    loop_clock.stop("consumer.processing.calls.statistics")
    loop_clock.advance((59 - loop_clock.now()) % 60)  # to the last second of a minute
    app = Consumer("shop", topics=["orders"])
    app.on("placed")(lambda event, session: None)
    statistics = run(app, [entry("placed") for _ in range(3)], batch_size=1)._parts.progress._statistics
    loop_clock.advance(600)
    assert [(each.type, each.calls) for each in statistics.recent()] == [("placed", 3)]
    loop_clock.advance(1)
    assert statistics.recent() == []


@pytest.mark.skipif(sys.platform != "linux", reason="psycopg supports tracing only on Linux")
def test_only_the_ledgers_round_trip_separates_two_calls(run, metrics, monkeypatch, tmp_path):
    monkeypatch.setattr(durability, "_FLUSH_SECONDS", math.inf)  # a commit that flushes has one statement fewer
    app = Consumer("shop", topics=["orders"])
    requests = []
    samples = []
    send = redis.Connection.send_packed_command
    monkeypatch.setattr(redis.Connection, "send_packed_command", lambda *a, **k: requests.append(1) or send(*a, **k))

    @app.on("placed", raw=True)
    def place(event, connection):
        connection.pgconn.untrace()  # flushes
        text = (tmp_path / "trace").read_bytes()
        samples.append(
            Counter(redis=len(requests), trips=text.count(b"ReadyForQuery"), sql=text.count(b"CommandComplete"))
        )
        traced.add(connection.pgconn)
        connection.pgconn.trace(trace.fileno())

    traced = set()
    with (tmp_path / "trace").open("ab") as trace:
        try:
            run(app, [entry("placed") for _ in range(100)])
        finally:
            for pgconn in traced:
                pgconn.untrace()
    assert _values(metrics, "seconds_count") == {"placed": 100}
    # The statements are RELEASE, the setting of synchronous_commit, COMMIT AND CHAIN, the ledger insert and SAVEPOINT.
    # The other intervals contain the end of a fetch, or a periodic task.
    assert min((after - before for before, after in pairwise(samples)), key=Counter.total) == {"trips": 1, "sql": 5}
