"""The baselines of the ``consumer`` suite.

Each loop inserts its ledger rows in the handler's transaction, and sends one XACK per transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import psycopg
import redis
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from benchmarks.harness.measure import Bench
from benchmarks.workload.handlers import (
    CREDIT,
    Consume,
    credit_many,
    credit_parameters,
    credit_raw,
    engine_url,
    session_factory,
)
from consumer import Envelope
from outbox.envelope import decode

LEDGER_RAW = (
    "INSERT INTO processed_messages (consumer, event_id) VALUES ('by hand', %s) ON CONFLICT DO NOTHING RETURNING 1"
)
_LEDGER = text(LEDGER_RAW % ":id")
_LEDGER_MANY = """
    INSERT INTO processed_messages (consumer, event_id) SELECT 'by hand', unnest(%s::uuid[])
    ON CONFLICT DO NOTHING RETURNING event_id
"""
_GROUP = "by-hand"
_ENTRIES_PER_READ = 500

#: Receipts and their events.
Entries = list[tuple[bytes, Envelope]]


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


@contextmanager
def session_loop(bench: Bench, topic: str) -> Iterator[Consume]:
    def apply(event: Envelope) -> None:
        with sessions.begin() as session:
            if session.execute(_LEDGER, {"id": event.id}).first():
                session.execute(CREDIT, credit_parameters(event))

    with session_factory(bench) as sessions, closing(Stream(bench, topic)) as stream:
        yield partial(stream.apply_each, apply)


@contextmanager
def async_loop(bench: Bench, topic: str) -> Iterator[Consume]:
    engine = create_async_engine(engine_url(bench, "asyncpg"))
    sessions = async_sessionmaker(engine)

    async def consume() -> int:  # Redis is called synchronously, which costs less than its async client
        entries = stream.read()
        for receipt, event in entries:
            async with sessions.begin() as session:
                claim = await session.execute(_LEDGER, {"id": event.id})
                if claim.first():
                    await session.execute(CREDIT, credit_parameters(event))
            stream.acknowledge(receipt)
        return len(entries)

    with closing(Stream(bench, topic)) as stream, asyncio.Runner() as loop:
        yield lambda: loop.run(consume())
        loop.run(engine.dispose())


@contextmanager
def raw_loop(bench: Bench, topic: str) -> Iterator[Consume]:
    def apply(event: Envelope) -> None:
        with connection.transaction():
            if connection.execute(LEDGER_RAW, (event.id,)).fetchone():
                credit_raw(event, connection)

    with psycopg.connect(bench.postgres) as connection, closing(Stream(bench, topic)) as stream:
        yield partial(stream.apply_each, apply)


@contextmanager
def batch_loop(bench: Bench, topic: str) -> Iterator[Consume]:
    def consume() -> int:
        receipts, events = zip(*stream.read(), strict=True)
        with connection.transaction():
            claims = connection.execute(_LEDGER_MANY, ([event.id for event in events],))
            new_ids = {event_id for (event_id,) in claims}
            credit_many([event for event in events if event.id in new_ids], connection)
        stream.acknowledge(*receipts)
        return len(events)

    with psycopg.connect(bench.postgres) as connection, closing(Stream(bench, topic)) as stream:
        yield consume
