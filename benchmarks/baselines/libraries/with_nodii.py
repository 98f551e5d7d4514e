"""Adapter for nodii-outbox-dispatcher and its documented counterpart, nodii-replica-consumer.

The consumer replicates rows and has no handlers, so a trigger on the replica table updates the wallet in the same
transaction. Each payment is a separate row. Versioned events share one row per wallet, which older versions do not
overwrite.

Neither library gives tuning advice. Tuned: batches ten times as large, a poll interval of 10 ms instead of 500 ms, and
uvloop. The consumer cannot be tuned, because only one reads a stream at a time.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import uuid
from collections.abc import Callable, Iterable
from typing import Any

import asyncpg
import psycopg
import redis
import redis.asyncio
import uvloop
from nodii_outbox_dispatcher import define_dispatcher, get_outbox_dispatcher_migration_sql, start_dispatcher
from nodii_replica_consumer import (
    ReplicationEvent,
    define_replica,
    get_replica_consumer_migration_sql,
    init_replica_consumer,
    start_replica_consumer,
)

from benchmarks.workload import wallet
from benchmarks.workload.cli import TUNED, Event, main, received

_SERVICE, _STREAM, _TOPIC = "wallet", "pay.payment", "pay.payment.received.v1"
_RELAY: dict[str, Any] = {"batch_size": 500, "poll_ms": 10} if TUNED else {}
_REPLICA_SCHEMA = f"""
    CREATE TABLE payment_replica (
        id text PRIMARY KEY, wallet text NOT NULL, amount bigint NOT NULL, source_entity_version bigint NOT NULL,
        replicated_at timestamptz
    );
    CREATE FUNCTION credit() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN {wallet.CREDIT % ("NEW.amount", "NEW.wallet")}; RETURN NULL; END $$;
    CREATE TRIGGER credit AFTER INSERT OR UPDATE ON payment_replica FOR EACH ROW EXECUTE FUNCTION credit();
"""
_RECORD = """
    INSERT INTO outbox (id, event_id, aggregate_kind, aggregate_id, source_entity_version, topic, payload)
    VALUES (%s, %s, 'Payment', %s, %s, %s, %s)
"""


def setup() -> None:
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        wallet.reset_wallets(connection)
        for script in (get_outbox_dispatcher_migration_sql(), get_replica_consumer_migration_sql(), _REPLICA_SCHEMA):
            connection.execute(script)
    # A consumer that creates the group itself would skip existing entries.
    redis.Redis.from_url(os.environ["REDIS_URL"]).xgroup_create(_STREAM, f"{_SERVICE}:{_STREAM}", "0", mkstream=True)


def record(chunks: Iterable[list[Event]], before_commit: Callable[[], None]) -> None:
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        for events in chunks:
            with connection.transaction(), connection.cursor() as cursor:
                cursor.executemany(_RECORD, [_row(event) for event in events])
                before_commit()


def _row(event: Event) -> tuple[object, ...]:
    row = str(event.id) if event.version is None else event.wallet
    payload = json.dumps({"wallet": event.wallet, **event.payload})
    return str(uuid.uuid4()), str(event.id), row, event.version or 1, _TOPIC, payload


async def relay() -> None:
    dispatcher = define_dispatcher(service_name="payments", stream_for=lambda _: _STREAM, **_RELAY)
    async with asyncpg.create_pool(os.environ["DATABASE_URL"]) as pool:
        client = redis.asyncio.Redis.from_url(os.environ["REDIS_URL"])
        running = await start_dispatcher([dispatcher], redis=client, pg_pool=pool)
        await _sigterm()
        await running.stop()


async def consume() -> None:
    async with asyncpg.create_pool(os.environ["DATABASE_URL"]) as pool:
        client = redis.asyncio.Redis.from_url(os.environ["REDIS_URL"])
        init_replica_consumer(service_name=_SERVICE, redis=client, pg_pool=pool)
        replica = define_replica(
            service_name=_SERVICE,
            replica_table="payment_replica",
            primary_key=["id"],
            source_stream=_STREAM,
            topics=[_TOPIC],
            aggregate_kinds=["Payment"],
            to_row=_replica_row,
        )
        running = await start_replica_consumer([replica])
        await _sigterm()
        await running.stop()


def _replica_row(event: ReplicationEvent) -> dict[str, Any]:
    received(event.payload)
    return {
        "id": event.aggregate_id,
        "wallet": event.payload["wallet"],
        "amount": event.payload["amount"],
        "source_entity_version": event.entity_version,
    }


async def _sigterm() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    await stop.wait()


if __name__ == "__main__":
    if TUNED:
        uvloop.install()
    main(setup=setup, record=record, relay=relay, consume=consume)
