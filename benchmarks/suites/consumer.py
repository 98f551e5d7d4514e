"""Consumer throughput on a backlog: one worker, compared with a hand-written loop around the same handler.

The handler executes one UPDATE. Each group of rows has its own loop in `benchmarks.baselines.hand_written`:

* SQLAlchemy, asyncpg and Django (`benchmarks.suites.consumer_django`): with ``database=``, the handler opens its own
  transaction. The tuned SQLAlchemy rows use the worker's session instead.
* psycopg: the handler is registered with ``raw=True``.
* Batches: the handler and the loop's ledger each take one statement for many events.
"""

from __future__ import annotations

import gc
import json
import re
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
import redis
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session

from benchmarks.baselines.hand_written import consumer as hand_written
from benchmarks.harness.measure import Bench, Measurement, size, value
from benchmarks.workload.handlers import (
    CREDIT,
    Consume,
    credit_many,
    credit_parameters,
    credit_raw,
    engine_url,
    session_factory,
)
from consumer import Consumer, Envelope, Execute, Order
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.cli.commands import tune_gc
from outbox.postgres import schema

EVENT_TYPE = "payment.received"
_AMOUNT = 5000
_DATA = json.dumps({"amount_halala": _AMOUNT, "note": "x" * 160}, separators=(",", ":"))
#: These events open connections and compile statements before timing starts.
_WARMUP_EVENTS = 50
_SLICES = 3


@dataclass(frozen=True)
class Variant:
    """A row of a group. `start` receives a topic that already has events, and `role` is as in `Bench.measure`."""

    name: str
    start: Callable[[Bench, str], AbstractContextManager[Consume]]
    role: str = ""


def run(bench: Bench) -> None:
    """Measure one round of all groups."""
    gc.collect()
    tune_gc()  # the CLI does this at startup; here it applies to every variant
    schema.upgrade(bench.postgres, "consumer")
    with psycopg.connect(bench.postgres, autocommit=True) as db:
        db.execute("CREATE TABLE wallet (id text PRIMARY KEY, balance bigint NOT NULL DEFAULT 0)")
        db.execute("INSERT INTO wallet SELECT 'wallet-' || n FROM generate_series(0, 999) n")
        db.execute("VACUUM ANALYZE wallet")
        compare(bench, "SQLAlchemy", _SQLALCHEMY)
        compare(bench, "asyncpg", _ASYNCPG)
        _compare_django(bench, db)
        compare(bench, "psycopg", _PSYCOPG)
        compare(bench, "batches", _BATCHES, scale=30)
        applied = value(db, "SELECT count(*) FROM processed_messages")
        assert value(db, "SELECT sum(balance) FROM wallet") == _AMOUNT * applied, "balances do not match the ledger"
        for measurement in bench.measurements:
            if "on_batch" in measurement.label:
                measurement.details["ledger_bytes"] = size(db, "processed_messages") / applied


def _compare_django(bench: Bench, db: psycopg.Connection[Any]) -> None:
    """Measure in another process, because Django's settings are permanent and would affect every later consumer."""
    # Django's foreign keys are deferrable, which makes the worker check constraints at each of the handler's commits.
    db.execute("CREATE TABLE entry (wallet text REFERENCES wallet DEFERRABLE INITIALLY DEFERRED)")
    arguments = [bench.postgres, bench.valkey, str(bench.events), str(bench.round)]
    output = subprocess.check_output([sys.executable, "-m", "benchmarks.suites.consumer_django", *arguments])
    bench.measurements.extend(Measurement(**fields) for fields in json.loads(output))
    db.execute("DROP TABLE entry")


def compare(bench: Bench, group: str, variants: Sequence[Variant], scale: int = 1) -> None:
    """Alternate between the variants in slices, so that a change in the machine's speed affects all of them."""
    events = max(20, scale * bench.events // 300)
    with ExitStack() as stack:
        client = stack.enter_context(redis.Redis.from_url(bench.valkey))
        started = []
        for variant in bench.order(variants):
            topic = re.sub(r"\W+", "-", f"{group} {variant.name}").strip("-").lower()
            _fill(client, topic, _WARMUP_EVENTS)
            consume = stack.enter_context(variant.start(bench, topic))
            _drain(consume, _WARMUP_EVENTS)
            started.append((variant, topic, consume))
        for number, (variant, topic, consume) in enumerate(started * _SLICES):
            _fill(client, topic, events)
            # Waiting for Valkey's next fsync before every slice would take longer than the slices.
            with bench.measure(f"{group}: {variant.name}", role=variant.role, flush=number == 0) as measurement:
                measurement.events = _drain(consume, events)


def _fill(client: redis.Redis, topic: str, events: int) -> None:
    """Add events with time-ordered IDs, as the relay would."""
    first_id = (time.time_ns() // 1_000_000) << 80 | 7 << 76 | 2 << 62
    with client.pipeline(transaction=False) as pipeline:
        for number in range(events):
            fields: dict[Any, Any] = {
                "data": _DATA,
                "id": str(uuid.UUID(int=first_id + number)),
                "type": EVENT_TYPE,
                "subject": f"wallet-{number % 1000}",
                "version": number,
            }
            pipeline.xadd(f"{{{topic}}}", fields)
        pipeline.execute()


def _drain(consume: Consume, events: int) -> int:
    done = 0
    while done < events:
        done += consume()
    return done


@contextmanager
def worker(bench: Bench, consumer: Consumer) -> Iterator[Consume]:
    """Run a worker with default settings in this process."""
    settings = ConsumerSettings(database_url=bench.postgres, redis_url=bench.valkey)  # type: ignore[arg-type]  # strings are accepted
    with closing(Worker(consumer, settings)) as running:
        yield lambda: sum(running.run_once().values())


# SQLAlchemy on psycopg.


@contextmanager
def _database_worker(bench: Bench, topic: str) -> Iterator[Consume]:
    with session_factory(bench) as sessions:
        consumer = Consumer(topic, topics=[topic], database=sessions)

        @consumer.on(EVENT_TYPE, order=Order.ANY)
        def credit(event: Envelope) -> None:
            with sessions.begin() as session:
                session.execute(CREDIT, credit_parameters(event))

        with worker(bench, consumer) as consume:
            yield consume


def _session_worker(bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    consumer = Consumer(topic, topics=[topic])

    @consumer.on(EVENT_TYPE, order=Order.ANY)
    def credit(event: Envelope, session: Session) -> None:
        session.execute(CREDIT, credit_parameters(event))

    return worker(bench, consumer)


def _execute_worker(bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    consumer = Consumer(topic, topics=[topic])

    @consumer.on(EVENT_TYPE, order=Order.ANY)
    def credit(event: Envelope, session: Session) -> Execute:
        return Execute(CREDIT, credit_parameters(event))

    return worker(bench, consumer)


_SQLALCHEMY = (
    Variant("hand-written", hand_written.session_loop, "baseline"),
    Variant("`database=`", _database_worker),
    Variant("tuned, the worker's session", _session_worker),
    Variant("tuned, `Execute`", _execute_worker),
)


# SQLAlchemy on asyncpg.


def _async_worker(bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    sessions = async_sessionmaker(create_async_engine(engine_url(bench, "asyncpg")))
    consumer = Consumer(topic, topics=[topic], database=sessions)

    @consumer.on(EVENT_TYPE, order=Order.ANY)
    async def credit(event: Envelope) -> None:
        async with sessions.begin() as session:
            await session.execute(CREDIT, credit_parameters(event))

    return worker(bench, consumer)


_ASYNCPG = (Variant("hand-written", hand_written.async_loop, "baseline"), Variant("`database=`", _async_worker))


# psycopg, one event per transaction.


def _raw_worker(bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    consumer = Consumer(topic, topics=[topic])
    consumer.on(EVENT_TYPE, order=Order.ANY, raw=True)(credit_raw)
    return worker(bench, consumer)


_PSYCOPG = (Variant("hand-written", hand_written.raw_loop, "baseline"), Variant("tuned, `raw=True`", _raw_worker))


# psycopg, many events per transaction.


def _batch_worker(bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    consumer = Consumer(topic, topics=[topic])
    consumer.on_batch(EVENT_TYPE, order=Order.ANY, raw=True)(credit_many)
    return worker(bench, consumer)


_BATCHES = (Variant("hand-written", hand_written.batch_loop, "baseline"), Variant("tuned, `on_batch`", _batch_worker))
