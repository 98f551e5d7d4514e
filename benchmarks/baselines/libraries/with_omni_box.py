"""omni-box adapter for PostgreSQL. The library supports only Kafka, so its protocols are implemented for Redis here.

Defaults: its standard publisher loop and a consumer with one transaction per event.

Tuned: larger batches, a shorter poll interval, uvloop, and two publishers that share work through SKIP LOCKED. The
consumer follows its guide for high volume and retries: eight readers store events in the inbox and acknowledge them,
and one worker processes the inbox in batches.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import time
import uuid
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

import orjson
import psycopg
import redis
import redis.asyncio
import structlog
import uvloop
from omni_box import (
    InboxConsumerRunner,
    InboxEvent,
    OmniBoxDomainService,
    OutboxEvent,
    OutboxPublisher,
    create_inbox_processor,
)
from omni_box.core.protocols import AckHandle, ConsumedMessage, EventConsumer, EventPublisher
from omni_box.infra.storage.postgres import PostgresInboxRepository, PostgresOutboxRepository
from omni_box.infra.storage.postgres.orm import InboxEventDBBase, OutboxEventDBBase
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase

from benchmarks.workload import wallet
from benchmarks.workload.cli import SAME_HANDLER, TUNED, Event, main, received

_STREAM, _GROUP = "payments", "wallet"
_PUBLISHERS, _BATCH, _IDLE_SECONDS = (2, 1000, 0.01) if TUNED else (1, 100, 1.0)
_READERS = 8 if TUNED else 1
_CLAIM_SECONDS = 30.0
_CREDIT = text(wallet.CREDIT % (":amount", ":wallet"))


class Base(DeclarativeBase):
    pass


class Outbox(Base, OutboxEventDBBase):
    pass


class Inbox(Base, InboxEventDBBase):
    pass


engine = create_async_engine(os.environ["DATABASE_URL"].replace("postgresql://", "postgresql+asyncpg://"), pool_size=10)
session_factory = async_sessionmaker(engine)
client = redis.asyncio.Redis.from_url(os.environ["REDIS_URL"])
structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))


async def setup() -> None:
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        wallet.reset_wallets(connection)
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    await client.xgroup_create(_STREAM, _GROUP, "0", mkstream=True)


async def record(chunks: Iterable[list[Event]], before_commit: Callable[[], None]) -> None:
    domain = OmniBoxDomainService()
    for events in chunks:
        rows = [
            domain.create_outbox_event(
                "wallet",
                uuid.uuid5(uuid.NAMESPACE_OID, event.wallet),
                "payment.received",
                _STREAM,
                event.wallet,
                {"wallet": event.wallet, **event.payload},
                idempotency_key=str(event.id),
            )
            for event in events
        ]
        async with session_factory() as session, session.begin():
            await PostgresOutboxRepository(session, model_class=Outbox).bulk_create(rows)
            before_commit()


# Relay.


class Publisher(EventPublisher):
    async def publish(self, event: OutboxEvent, repo: object) -> None:
        fields = {"event_id": str(event.id), "event_type": event.event_type, "payload": orjson.dumps(event.payload)}
        await client.xadd(event.topic, fields)


async def relay() -> None:
    stop = _sigterm()
    await asyncio.gather(*(_publish(f"publisher-{os.getpid()}-{number}", stop) for number in range(_PUBLISHERS)))


async def _publish(name: str, stop: asyncio.Event) -> None:
    while not stop.is_set():
        async with session_factory() as session, session.begin():
            repository = PostgresOutboxRepository(session, model_class=Outbox)
            result = await OutboxPublisher(repository, Publisher()).publish_batch(name, _BATCH)
        if not result.processed_event_ids:
            await asyncio.sleep(_IDLE_SECONDS)


# Consumer.


class Entry(AckHandle):
    def __init__(self, number: bytes) -> None:
        self._number = number

    async def commit(self) -> None:
        await client.xack(_STREAM, _GROUP, self._number)


class Stream(EventConsumer):
    """A stream reader that also reclaims entries pending for 30 seconds, from any consumer."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._read: deque[tuple[bytes, dict[bytes, bytes]]] = deque()
        self._claimed = 0.0

    async def start(self) -> None:
        pass

    async def stop(self) -> None:
        pass

    async def getone(self) -> ConsumedMessage:
        while not self._read:
            if time.monotonic() > self._claimed + _CLAIM_SECONDS / 10:
                self._claimed = time.monotonic()
                idle = int(_CLAIM_SECONDS * 1000)
                self._read.extend((await client.xautoclaim(_STREAM, _GROUP, self._name, idle, count=10))[1])
            for _, entries in await client.xreadgroup(_GROUP, self._name, {_STREAM: ">"}, count=10, block=1000):
                self._read.extend(entries)
        number, fields = self._read.popleft()
        return ConsumedMessage(
            fields[b"event_id"].decode(),
            _STREAM,
            fields[b"event_type"].decode(),
            orjson.loads(fields[b"payload"]),
            ack_handle=Entry(number),
        )


class Transactions:
    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[PostgresInboxRepository]:
        async with session_factory() as session, session.begin():
            yield PostgresInboxRepository(session, model_class=Inbox)


async def _credit(event: InboxEvent, repository: Any) -> None:
    received(event.payload)
    await repository.session.execute(_CREDIT, event.payload)


async def _credit_in_savepoint(event: InboxEvent, repository: Any) -> None:
    async with repository.session.begin_nested():  # a savepoint keeps one failure from aborting the batch
        await _credit(event, repository)


async def consume() -> None:
    stop = _sigterm()
    running = []
    for number in range(_READERS):
        name, handler = f"{os.getpid()}-{number}", None if TUNED else _credit
        runner = InboxConsumerRunner(Stream(name), Transactions(), handler, worker_id=name, consumer_group=_GROUP)
        await runner.start()
        running.append(asyncio.create_task(runner.run_forever()))
    if TUNED:
        await _work(f"{os.getpid()}-worker", stop)
    await stop.wait()
    for task in running:
        task.cancel()
    await asyncio.wait(running)


async def _work(name: str, stop: asyncio.Event) -> None:
    while not stop.is_set():
        async with Transactions().transaction() as repository:
            result = await create_inbox_processor(repository, _credit_in_savepoint).process_batch(name, _BATCH)
        if not result.processed_event_ids:
            await asyncio.sleep(_IDLE_SECONDS)


def _sigterm() -> asyncio.Event:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    return stop


if __name__ == "__main__":
    if TUNED or SAME_HANDLER:
        uvloop.install()
    main(setup=setup, record=record, relay=relay, consume=consume)
