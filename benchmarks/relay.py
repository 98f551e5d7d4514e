"""Draining a full outbox of 200-byte events into a stream: our relay, undisturbed and beside transactions that stay open, and what one
would write by hand: SKIP LOCKED + UPDATE + pipelined XADD, 1,000 rows at a time. Plain XADD by the same client, with nothing read
from anywhere, shows what of it is the client's."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial

import psycopg
import redis

from benchmarks import limits
from benchmarks.measure import Bench
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings

_BASELINE = """
    CREATE TABLE baseline_outbox (
        position bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, event_id uuid NOT NULL, topic text NOT NULL,
        type text NOT NULL, key text, version bigint, data bytea NOT NULL, published_at timestamptz);
    CREATE INDEX ON baseline_outbox (position) WHERE published_at IS NULL;
"""
_FILL = """
    INSERT INTO {table} (event_id, topic, type, key, version, data)
    SELECT gen_random_uuid(), '{topic}', 'payment.received', 'wallet-' || n % 1000, n,
           convert_to('{{"amount_halala": 5000, "note": "' || repeat('x', 160) || '"}}', 'UTF8')
    FROM generate_series(1, {events}) n
"""
Beside = Callable[[str], AbstractContextManager[None]]


def run(bench: Bench) -> None:
    """All sides' turns."""
    schema.upgrade(bench.postgres, "outbox")
    # A relay is a running process: what it does once, at its start, is not part of draining.
    settings = RelaySettings(database_url=bench.postgres, redis_url=bench.valkey)  # type: ignore[arg-type]  # text is taken
    relay = Relay(settings)
    relay.run_once()
    sides = [
        _baseline,
        limits.xadd,
        partial(_relay, relay, "outbox relay", "payments", lambda _: nullcontext()),
        partial(_relay, relay, "outbox relay, beside a snapshot held", "beside-snapshot", _snapshot),
        partial(_relay, relay, "outbox relay, beside an event not committed", "beside-writer", _writer),
    ]
    for side in bench.order(sides):
        side(bench)
    relay.close()


def _fill(bench: Bench, table: str, topic: str) -> None:
    with psycopg.connect(bench.postgres, autocommit=True) as connection:
        connection.execute(_FILL.format(table=table, topic=topic, events=bench.events))  # type: ignore[arg-type]  # our own text
        connection.execute(f"VACUUM ANALYZE {table}")  # type: ignore[arg-type]


def _baseline(bench: Bench) -> None:
    with psycopg.connect(bench.postgres) as connection:
        connection.execute(_BASELINE)
    _fill(bench, "baseline_outbox", "payments")
    with (
        redis.Redis.from_url(bench.valkey) as client,
        psycopg.connect(bench.postgres) as work,
        bench.turn("SKIP LOCKED + UPDATE, pipelined XADD", role="baseline", table="baseline_outbox") as turn,
    ):
        while True:
            rows = work.execute(
                "SELECT position, event_id::text, type, key, version, data FROM baseline_outbox "
                "WHERE published_at IS NULL ORDER BY position LIMIT 1000 FOR UPDATE SKIP LOCKED",
                binary=True,
            ).fetchall()
            if not rows:
                break
            with client.pipeline(transaction=False) as pipeline:
                for _, event_id, kind, key, version, data in rows:
                    pipeline.xadd(
                        "baseline", {"id": event_id, "type": kind, "subject": key, "version": version, "data": data}
                    )
                pipeline.execute()
            work.execute(
                "UPDATE baseline_outbox SET published_at = now() WHERE position = ANY (%s)", ([r[0] for r in rows],)
            )
            work.commit()
            turn.events += len(rows)
        assert turn.events == bench.events == client.xlen("baseline")


def _relay(relay: Relay, what: str, topic: str, beside: Beside, bench: Bench) -> None:
    _fill(bench, "outbox", topic)
    with (
        beside(bench.postgres),
        redis.Redis.from_url(bench.valkey) as client,
        bench.turn(what, table="outbox") as turn,
    ):
        while published := relay.run_once().published:
            turn.events += published
        assert turn.events == bench.events == client.xlen(f"{{{topic}}}")
        turn.details["stream_bytes"] = round(client.memory_usage(f"{{{topic}}}", samples=0) / turn.events)


@contextmanager
def _snapshot(postgres: str) -> Iterator[None]:
    """A report, a pg_dump or a forgotten session: it has a snapshot, which keeps VACUUM from all that came after it."""
    with psycopg.connect(postgres) as connection:
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        connection.execute("SELECT count(*) FROM outbox_batch")
        yield
        connection.rollback()


@contextmanager
def _writer(postgres: str) -> Iterator[None]:
    """Its event comes later than all that are drained, with a lower position than some."""
    with psycopg.connect(postgres) as connection:
        connection.execute(_FILL.format(table="outbox", topic="late", events=1))  # type: ignore[arg-type]
        yield
        connection.rollback()
