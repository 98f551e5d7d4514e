"""Relay throughput: drain an outbox of 200-byte events into a stream.

The relay is measured with and without concurrent open transactions. The hand-written baseline uses SKIP LOCKED, UPDATE
and pipelined XADD in batches of 1,000 rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial

import psycopg
import redis

from benchmarks.baselines.hand_written import relay as hand_written
from benchmarks.harness.measure import Bench
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings

_FILL = """
    INSERT INTO {table} (event_id, topic, type, key, version, data)
    SELECT gen_random_uuid(), '{topic}', 'payment.received', 'wallet-' || n % 1000, n,
           convert_to('{{"amount_halala": 5000, "note": "' || repeat('x', 160) || '"}}', 'UTF8')
    FROM generate_series(1, {events}) n
"""
OpenTransaction = Callable[[str], AbstractContextManager[None]]


def run(bench: Bench) -> None:
    """Measure one round."""
    schema.upgrade(bench.postgres, "outbox")
    # Run one iteration first to exclude one-time startup work.
    settings = RelaySettings(database_url=bench.postgres, redis_url=bench.valkey)  # type: ignore[arg-type]  # strings are accepted
    relay = Relay(settings)
    relay.run_once()
    variants: list[Callable[[Bench], None]] = [
        _baseline,
        partial(_relay, relay, "outbox relay", "payments", lambda _: nullcontext()),
        partial(_relay, relay, "outbox relay, with a long-lived snapshot", "beside-snapshot", _snapshot),
        partial(_relay, relay, "outbox relay, with an uncommitted event", "beside-writer", _writer),
    ]
    for variant in bench.order(variants):
        variant(bench)
    relay.close()


def _fill(bench: Bench, table: str, topic: str) -> None:
    with psycopg.connect(bench.postgres, autocommit=True) as connection:
        connection.execute(_FILL.format(table=table, topic=topic, events=bench.events))
        connection.execute(f"VACUUM ANALYZE {table}")


def _baseline(bench: Bench) -> None:
    with psycopg.connect(bench.postgres) as connection:
        connection.execute(hand_written.CREATE_TABLE)
    _fill(bench, "baseline_outbox", "payments")
    with (
        redis.Redis.from_url(bench.valkey) as client,
        psycopg.connect(bench.postgres) as work,
        bench.measure("hand-written", role="baseline", table="baseline_outbox") as measurement,
    ):
        measurement.events = hand_written.drain(work, client)
        assert measurement.events == bench.events == client.xlen(hand_written.STREAM)


def _relay(relay: Relay, label: str, topic: str, open_transaction: OpenTransaction, bench: Bench) -> None:
    _fill(bench, "outbox", topic)
    with (
        open_transaction(bench.postgres),
        redis.Redis.from_url(bench.valkey) as client,
        bench.measure(label, table="outbox") as measurement,
    ):
        while published := relay.run_once().published:
            measurement.events += published
        assert measurement.events == bench.events == client.xlen(f"{{{topic}}}")
        measurement.details["stream_bytes"] = round(client.memory_usage(f"{{{topic}}}", samples=0) / measurement.events)


@contextmanager
def _snapshot(postgres: str) -> Iterator[None]:
    """Hold a snapshot, as a report or pg_dump does, which prevents VACUUM from removing newer dead rows."""
    with psycopg.connect(postgres) as connection:
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        connection.execute("SELECT count(*) FROM outbox_batch")
        yield
        connection.rollback()


@contextmanager
def _writer(postgres: str) -> Iterator[None]:
    """Keep a transaction with an uncommitted event open."""
    with psycopg.connect(postgres) as connection:
        connection.execute(_FILL.format(table="outbox", topic="late", events=1))
        yield
        connection.rollback()
