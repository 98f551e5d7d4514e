"""Handlers on the application's connection (``database=``), compared with a hand-written loop on the same driver.

The handler opens its own session, executes one UPDATE and commits. The loop inserts its ledger row in that session and
sends one XACK per event. The groups are repeated after a deferrable constraint is created, because the worker then
checks constraints at each of the application's commits. A last group has one function that commits 1,000 times.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any

import psycopg
import redis
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from benchmarks.consumer import CREDIT, GROUP, LEDGER, WARMUP_EVENTS, create_tables, fill, read
from benchmarks.measure import Bench, value
from consumer import Consumer, Envelope
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.cli.commands import tune_gc
from outbox.envelope import decode

_DRIVERS = ("psycopg", "psycopg2", "asyncpg")
_COMMITS, _SLICES = 1000, 4
_ENTRIES = "CREATE TABLE entry (wallet text REFERENCES wallet DEFERRABLE INITIALLY DEFERRED)"

Consume = Callable[[], int]


def run(bench: Bench) -> None:
    """Measure one round of all rows."""
    gc.collect()
    tune_gc()
    with psycopg.connect(bench.postgres, autocommit=True) as db:
        create_tables(bench, db)
        _each_driver(bench, "")
        db.execute(_ENTRIES)
        _each_driver(bench, ", deferrable constraints")
        applied = value(db, "SELECT count(*) FROM processed_messages")
        assert value(db, "SELECT sum(balance) FROM wallet") == 5000 * applied, "balances do not match the ledger"
    _many_commits(bench)


def _each_driver(bench: Bench, suffix: str) -> None:
    """Alternate between the two variants, so that a change in the machine's speed affects both."""
    events = max(20, bench.events // 50 // _SLICES)
    for driver in _DRIVERS:
        url = sqlalchemy.make_url(bench.postgres).set(drivername=f"postgresql+{driver}")
        with ExitStack() as stack:
            client, variants = stack.enter_context(redis.Redis.from_url(bench.valkey)), []
            for name, role, start in bench.order([("hand-written", "baseline", _by_hand), ("worker", "", _worker)]):
                fill(client, topic := f"{name}-{len(bench.measurements)}", WARMUP_EVENTS)
                _drain(consume := stack.enter_context(start(bench, url, topic)), WARMUP_EVENTS)
                variants.append((f"{driver}{suffix}: {name}", role, topic, consume))
            for label, role, topic, consume in variants * _SLICES:
                fill(client, topic, events)
                with bench.measure(label, role=role) as measurement:
                    measurement.events = _drain(consume, events)


def _many_commits(bench: Bench) -> None:
    """The rates are commits per second."""
    engine = sqlalchemy.create_engine(sqlalchemy.make_url(bench.postgres).set(drivername="postgresql+psycopg"))
    commits = max(10, min(_COMMITS, bench.events // 10))

    def add_entries(_event: object = None) -> None:
        for n in range(commits):
            with engine.begin() as connection:
                connection.execute(text("INSERT INTO entry VALUES (:wallet)"), {"wallet": f"wallet-{n}"})

    with _running(bench, "commits", engine, add_entries) as consume, redis.Redis.from_url(bench.valkey) as client:

        def in_handler() -> None:
            fill(client, "commits", 1)
            _drain(consume, 1)

        for name, role, call in bench.order([("direct call", "baseline", add_entries), ("handler", "", in_handler)]):
            call()
            with bench.measure(f"{_COMMITS:,} commits in one function: {name}", role=role) as measurement:
                call()
                measurement.events = commits
    engine.dispose()


def _drain(consume: Consume, events: int) -> int:
    done = 0
    while done < events:
        done += consume()
    return done


def _values(event: Envelope) -> dict[str, Any]:
    return {"amount": event.payload["amount_halala"], "id": event.key}


def credit(factory: Any, event: Envelope, *, by_hand: bool = False) -> None:
    with factory() as session:
        if not by_hand or session.execute(LEDGER, {"id": event.id}).first():
            session.execute(CREDIT, _values(event))
        session.commit()


async def credit_async(factory: Any, event: Envelope, *, by_hand: bool = False) -> None:
    async with factory() as session:
        if not by_hand or (await session.execute(LEDGER, {"id": event.id})).first():
            await session.execute(CREDIT, _values(event))
        await session.commit()


@contextmanager
def _by_hand(bench: Bench, url: sqlalchemy.URL, topic: str) -> Iterator[Consume]:
    is_async = url.get_driver_name() == "asyncpg"
    engine: Any = (create_async_engine if is_async else sqlalchemy.create_engine)(url)
    factory = (async_sessionmaker if is_async else sessionmaker)(engine)

    async def consume() -> int:  # Redis is called synchronously, which costs less than its async client
        entries = read(client, topic, 500)
        for receipt, fields in entries:
            if is_async:
                await credit_async(factory, decode(topic, fields), by_hand=True)
            else:
                credit(factory, decode(topic, fields), by_hand=True)
            client.xack(f"{{{topic}}}", GROUP, receipt)
        return len(entries)

    with redis.Redis.from_url(bench.valkey) as client, asyncio.Runner() as loop:
        client.xgroup_create(f"{{{topic}}}", GROUP, "0")
        yield lambda: loop.run(consume())
        loop.run(engine.dispose()) if is_async else engine.dispose()


@contextmanager
def _worker(bench: Bench, url: sqlalchemy.URL, topic: str) -> Iterator[Consume]:
    if url.get_driver_name() == "asyncpg":
        factory: Any = async_sessionmaker(create_async_engine(url))
        handler: Any = partial(credit_async, factory)
    else:
        factory = sessionmaker(sqlalchemy.create_engine(url))
        handler = partial(credit, factory)
    with _running(bench, topic, factory, handler) as consume:
        yield consume


@contextmanager
def _running(bench: Bench, topic: str, database: object, handler: Callable[[Envelope], object]) -> Iterator[Consume]:
    consumer = Consumer(topic, topics=[topic], database=database)
    consumer.on("payment.received")(handler)
    settings = ConsumerSettings(database_url=bench.postgres, redis_url=bench.valkey)  # type: ignore[arg-type]  # strings are accepted
    with closing(Worker(consumer, settings)) as worker:
        yield lambda: sum(worker.run_once().values())
