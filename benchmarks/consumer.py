"""Consumer throughput on a backlog: one worker, compared with a hand-written loop around the same handler.

The handler executes one UPDATE. The loop inserts its ledger row in the handler's transaction, and sends one XACK per
transaction. Each group of rows has its own loop:

* SQLAlchemy, asyncpg and Django (`benchmarks.consumer_django`): with ``database=``, the handler opens its own
  transaction. The tuned SQLAlchemy rows use the worker's session instead.
* psycopg: the handler is registered with ``raw=True``.
* Batches: the handler and the loop's ledger each take one statement for many events.
"""

from __future__ import annotations

import asyncio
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
from functools import partial
from typing import Any

import psycopg
import redis
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from benchmarks.measure import Bench, Measurement, size, value
from consumer import Consumer, Envelope, Execute
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.cli.commands import tune_gc
from outbox.envelope import decode
from outbox.postgres import schema

EVENT_TYPE = "payment.received"
LEDGER_RAW = (
    "INSERT INTO processed_messages (consumer, event_id) VALUES ('by hand', %s) ON CONFLICT DO NOTHING RETURNING 1"
)
_LEDGER = text(LEDGER_RAW % ":id")
_LEDGER_MANY = """
    INSERT INTO processed_messages (consumer, event_id) SELECT 'by hand', unnest(%s::uuid[])
    ON CONFLICT DO NOTHING RETURNING event_id
"""
_CREDIT_RAW = "UPDATE wallet SET balance = balance + %s WHERE id = %s"
_CREDIT = text(_CREDIT_RAW % (":amount", ":id"))
_CREDIT_MANY = """
    UPDATE wallet SET balance = balance + batch.amount
    FROM (
        SELECT id, sum(amount) AS amount FROM unnest(%s::text[], %s::bigint[]) AS batch (id, amount) GROUP BY id
    ) AS batch
    WHERE wallet.id = batch.id
"""
_AMOUNT = 5000
_DATA = json.dumps({"amount_halala": _AMOUNT, "note": "x" * 160}, separators=(",", ":"))
_GROUP = "by-hand"
_ENTRIES_PER_READ = 500
#: These events open connections and compile statements before timing starts.
_WARMUP_EVENTS = 50
_SLICES = 3

#: Processes some events and returns their number.
Consume = Callable[[], int]
#: Receipts and their events.
Entries = list[tuple[bytes, Envelope]]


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
    output = subprocess.check_output([sys.executable, "-m", "benchmarks.consumer_django", *arguments])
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


class Stream:
    """A hand-written loop's view of its topic."""

    def __init__(self, bench: Bench, topic: str) -> None:
        self._topic = topic
        self._key = f"{{{topic}}}"
        self._client = redis.Redis.from_url(bench.valkey, protocol=2)
        self._client.xgroup_create(self._key, _GROUP, "0")

    def read(self) -> Entries:
        reply: Any = self._client.xreadgroup(_GROUP, "one", {self._key: ">"}, count=_ENTRIES_PER_READ)
        [(_, entries)] = reply
        return [(receipt, decode(self._topic, fields)) for receipt, fields in entries]

    def acknowledge(self, *receipts: bytes) -> None:
        self._client.xack(self._key, _GROUP, *receipts)

    def apply_each(self, apply: Callable[[Envelope], None]) -> int:
        """Read some events, then apply and acknowledge them one at a time. Return their number."""
        entries = self.read()
        for receipt, event in entries:
            apply(event)
            self.acknowledge(receipt)
        return len(entries)

    def close(self) -> None:
        self._client.close()


def _url(bench: Bench, driver: str) -> sqlalchemy.URL:
    return sqlalchemy.make_url(bench.postgres).set(drivername=f"postgresql+{driver}")


def _values(event: Envelope) -> dict[str, Any]:
    return {"amount": event.payload["amount_halala"], "id": event.key}


# SQLAlchemy on psycopg.


@contextmanager
def _sessions(bench: Bench) -> Iterator[sessionmaker[Session]]:
    engine = sqlalchemy.create_engine(_url(bench, "psycopg"))
    yield sessionmaker(engine)
    engine.dispose()


@contextmanager
def _session_loop(bench: Bench, topic: str) -> Iterator[Consume]:
    def apply(event: Envelope) -> None:
        with sessions.begin() as session:
            if session.execute(_LEDGER, {"id": event.id}).first():
                session.execute(_CREDIT, _values(event))

    with _sessions(bench) as sessions, closing(Stream(bench, topic)) as stream:
        yield partial(stream.apply_each, apply)


@contextmanager
def _database_worker(bench: Bench, topic: str) -> Iterator[Consume]:
    with _sessions(bench) as sessions:
        consumer = Consumer(topic, topics=[topic], database=sessions)

        @consumer.on(EVENT_TYPE)
        def credit(event: Envelope) -> None:
            with sessions.begin() as session:
                session.execute(_CREDIT, _values(event))

        with worker(bench, consumer) as consume:
            yield consume


def _session_worker(bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    consumer = Consumer(topic, topics=[topic])

    @consumer.on(EVENT_TYPE)
    def credit(event: Envelope, session: Session) -> None:
        session.execute(_CREDIT, _values(event))

    return worker(bench, consumer)


def _execute_worker(bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    consumer = Consumer(topic, topics=[topic])

    @consumer.on(EVENT_TYPE)
    def credit(event: Envelope, session: Session) -> Execute:
        return Execute(_CREDIT, _values(event))

    return worker(bench, consumer)


_SQLALCHEMY = (
    Variant("hand-written", _session_loop, "baseline"),
    Variant("`database=`", _database_worker),
    Variant("tuned, the worker's session", _session_worker),
    Variant("tuned, `Execute`", _execute_worker),
)


# SQLAlchemy on asyncpg.


@contextmanager
def _async_loop(bench: Bench, topic: str) -> Iterator[Consume]:
    engine = create_async_engine(_url(bench, "asyncpg"))
    sessions = async_sessionmaker(engine)

    async def consume() -> int:  # Redis is called synchronously, which costs less than its async client
        entries = stream.read()
        for receipt, event in entries:
            async with sessions.begin() as session:
                claim = await session.execute(_LEDGER, {"id": event.id})
                if claim.first():
                    await session.execute(_CREDIT, _values(event))
            stream.acknowledge(receipt)
        return len(entries)

    with closing(Stream(bench, topic)) as stream, asyncio.Runner() as loop:
        yield lambda: loop.run(consume())
        loop.run(engine.dispose())


def _async_worker(bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    sessions = async_sessionmaker(create_async_engine(_url(bench, "asyncpg")))
    consumer = Consumer(topic, topics=[topic], database=sessions)

    @consumer.on(EVENT_TYPE)
    async def credit(event: Envelope) -> None:
        async with sessions.begin() as session:
            await session.execute(_CREDIT, _values(event))

    return worker(bench, consumer)


_ASYNCPG = (Variant("hand-written", _async_loop, "baseline"), Variant("`database=`", _async_worker))


# psycopg, one event per transaction.


def _credit_raw(event: Envelope, connection: psycopg.Connection[Any]) -> None:
    connection.execute(_CREDIT_RAW, (event.payload["amount_halala"], event.key))


@contextmanager
def _raw_loop(bench: Bench, topic: str) -> Iterator[Consume]:
    def apply(event: Envelope) -> None:
        with connection.transaction():
            if connection.execute(LEDGER_RAW, (event.id,)).fetchone():
                _credit_raw(event, connection)

    with psycopg.connect(bench.postgres) as connection, closing(Stream(bench, topic)) as stream:
        yield partial(stream.apply_each, apply)


def _raw_worker(bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    consumer = Consumer(topic, topics=[topic])
    consumer.on(EVENT_TYPE, raw=True)(_credit_raw)
    return worker(bench, consumer)


_PSYCOPG = (Variant("hand-written", _raw_loop, "baseline"), Variant("tuned, `raw=True`", _raw_worker))


# psycopg, many events per transaction.


def _credit_many(events: Sequence[Envelope], connection: psycopg.Connection[Any]) -> None:
    wallets = [event.key for event in events]
    amounts = [event.payload["amount_halala"] for event in events]
    connection.execute(_CREDIT_MANY, (wallets, amounts))


@contextmanager
def _batch_loop(bench: Bench, topic: str) -> Iterator[Consume]:
    def consume() -> int:
        receipts, events = zip(*stream.read(), strict=True)
        with connection.transaction():
            claims = connection.execute(_LEDGER_MANY, ([event.id for event in events],))
            new_ids = {event_id for (event_id,) in claims}
            _credit_many([event for event in events if event.id in new_ids], connection)
        stream.acknowledge(*receipts)
        return len(events)

    with psycopg.connect(bench.postgres) as connection, closing(Stream(bench, topic)) as stream:
        yield consume


def _batch_worker(bench: Bench, topic: str) -> AbstractContextManager[Consume]:
    consumer = Consumer(topic, topics=[topic])
    consumer.on_batch(EVENT_TYPE, raw=True)(_credit_many)
    return worker(bench, consumer)


_BATCHES = (Variant("hand-written", _batch_loop, "baseline"), Variant("tuned, `on_batch`", _batch_worker))
