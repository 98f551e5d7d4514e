"""faststream-outbox adapter. The relay publishes through FastStream's Redis broker to a FastStream subscriber.

Tuned according to its performance and subscriber guides: more workers, larger fetches, shorter poll intervals, its
autovacuum settings and batched deletes (``terminal_flush_batch_size``, which allows more duplicates after a crash).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any

import psycopg
import redis
import uvloop
from faststream import FastStream
from faststream.redis import RedisBroker, StreamSub
from faststream_outbox import OutboxBroker, make_outbox_table, outbox_autovacuum_ddl
from psycopg_pool import AsyncConnectionPool
from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from benchmarks.workload import service_async, wallet
from benchmarks.workload.cli import BATCH, SAME_HANDLER, TUNED, Event, main, received

_STREAM, _GROUP = "payments", "wallet"
_WORKERS = 16 if TUNED else 1
_RELAY: dict[str, Any] = (
    {
        "max_workers": 16,
        "fetch_batch_size": 1000,
        "terminal_flush_batch_size": 100,
        "min_fetch_interval": 0.1,
        "max_fetch_interval": 1.0,
    }
    if TUNED
    else {}
)

metadata = MetaData()
table = make_outbox_table(metadata, table_name="outbox")
engine = create_async_engine(os.environ["DATABASE_URL"].replace("postgresql://", "postgresql+asyncpg://"), pool_size=20)
outbox = OutboxBroker(engine, outbox_table=table)
bus = RedisBroker(os.environ["REDIS_URL"], logger=None)


async def setup() -> None:
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        wallet.reset_wallets(connection)
    async with engine.begin() as connection:
        await connection.run_sync(metadata.create_all)
        if TUNED:
            await connection.exec_driver_sql(outbox_autovacuum_ddl("outbox"))
    # A subscriber that creates the group itself would skip existing entries.
    redis.Redis.from_url(os.environ["REDIS_URL"]).xgroup_create(_STREAM, _GROUP, "0", mkstream=True)


async def record(chunks: Iterable[list[Event]], before_commit: Callable[[], None]) -> None:
    async with AsyncSession(engine) as session:
        for events in chunks:
            async with session.begin():
                bodies = [{"wallet": event.wallet, **event.payload} for event in events]
                await outbox.publish_batch(*bodies, queue=_STREAM, session=session)
                before_commit()


def relay() -> None:
    @bus.publisher(stream=_STREAM)
    @outbox.subscriber(_STREAM, **_RELAY)
    async def publish(body: dict[str, Any]) -> dict[str, Any]:
        return body

    uvloop.run(FastStream(outbox, on_startup=[bus.connect], logger=None).run())


def consume() -> None:
    pool = AsyncConnectionPool(
        os.environ["DATABASE_URL"], min_size=_WORKERS, max_size=_WORKERS, kwargs={"autocommit": True}, open=False
    )

    async def credit(body: dict[str, Any]) -> None:
        received(body)
        async with pool.connection() as connection:
            await connection.execute(wallet.CREDIT, (body["amount"], body["wallet"]))

    async def credit_in_session(body: dict[str, Any]) -> None:
        await service_async.credit(body["wallet"], body["amount"])

    async def credit_many(bodies: list[dict[str, Any]]) -> None:
        for body in bodies:
            received(body)
        async with pool.connection() as connection:
            parameters = [body["wallet"] for body in bodies], [body["amount"] for body in bodies]
            await connection.execute(wallet.CREDIT_MANY, parameters)

    group: dict[str, Any] = {"group": _GROUP, "consumer": str(os.getpid())}
    if BATCH:
        bus.subscriber(stream=StreamSub(_STREAM, **group, batch=True, max_records=1000))(credit_many)
    else:
        subscriber = bus.subscriber(stream=StreamSub(_STREAM, **group), max_workers=_WORKERS)
        handler = subscriber(credit_in_session if SAME_HANDLER else credit)
        bus.subscriber(stream=StreamSub(_STREAM, **group, min_idle_time=60_000))(handler)  # crash recovery
    uvloop.run(FastStream(bus, on_startup=[pool.open], after_shutdown=[pool.close], logger=None).run())


if __name__ == "__main__":
    main(setup=setup, record=record, relay=relay, consume=consume)
