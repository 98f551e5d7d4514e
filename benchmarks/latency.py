"""Latency from the producer's commit to the consumer's commit.

The relay and the consumer run as processes with default settings. Both times are PostgreSQL commit timestamps, so they
share a clock. Events arrive as a Poisson process. The first measurement has no events and shows the cost of idling.
"""

from __future__ import annotations

import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import psycopg
import redis

from benchmarks.measure import Bench, Measurement, value
from benchmarks.processes import cpu_seconds
from consumer import Consumer, Envelope, Execute
from outbox import Event, record
from outbox.postgres import schema

#: Additional server settings for this suite.
POSTGRES_SETTINGS = {"track_commit_timestamp": "on"}
#: Maps events per second to the number of writers. Each writer runs one transaction at a time.
_RATES = {10: 1, 100: 4, 1000: 16}
_SECONDS, _IDLE_SECONDS = 10.0, 10.0
_WARMUP_SECONDS, _STARTUP_SECONDS = 1.0, 2.0
_ACCOUNTS = 1000

wallet = Consumer("wallet", topics=["payments"])


@wallet.on("payment.received", raw=True)
def credit(event: Envelope, _connection: psycopg.Connection[Any]) -> Execute:
    return Execute(
        "UPDATE wallet SET balance = balance + %s WHERE id = %s", (event.payload["amount_halala"], event.key)
    )


def run(bench: Bench) -> None:
    """Measure the idle cost, then the latency at each rate."""
    schema.upgrade(bench.postgres, "outbox")
    schema.upgrade(bench.postgres, "consumer")
    with psycopg.connect(bench.postgres, autocommit=True) as db, ExitStack() as processes:
        db.execute("CREATE TABLE account (id text PRIMARY KEY, balance bigint NOT NULL DEFAULT 0)")  # producer
        db.execute("INSERT INTO account SELECT n::text FROM generate_series(1, %s) n", (_ACCOUNTS,))
        db.execute("CREATE TABLE wallet (LIKE account INCLUDING ALL)")  # consumer
        db.execute("INSERT INTO wallet SELECT * FROM account")
        relay = processes.enter_context(_process(bench, "outbox", "relay"))
        consumer = processes.enter_context(_process(bench, "consumer", "run", f"{__name__}:wallet"))
        _pay(bench, 10, _WARMUP_SECONDS)
        _wait_until_applied(db)
        time.sleep(_STARTUP_SECONDS)  # exclude one-time startup work
        with bench.measure("idle: PostgreSQL transactions") as measurement, _cpu_usage(measurement, relay, consumer):
            commands = _commands(bench)
            before = _transactions(db)
            time.sleep(_IDLE_SECONDS)
            measurement.events = _transactions(db) - before
            measurement.details["valkey_commands_per_second"] = round((_commands(bench) - commands) / _IDLE_SECONDS)
        for rate in _RATES:
            last = value(db, "SELECT coalesce(max(position), 0) FROM outbox")
            with (
                bench.measure(f"commit to effect: {rate:,} events per second") as measurement,
                _cpu_usage(measurement, relay, consumer),
            ):
                measurement.events = _pay(bench, rate, _SECONDS)
                _wait_until_applied(db)
            latencies = [ms for (ms,) in db.execute(_LATENCIES_MS, (last,))]
            assert len(latencies) == measurement.events
            percentiles = statistics.quantiles(latencies, n=100, method="inclusive")
            measurement.details |= {f"p{percent}_ms": round(percentiles[percent - 1], 1) for percent in (50, 95, 99)}


_LATENCIES_MS = """
    SELECT 1000 * extract(
        epoch FROM pg_xact_commit_timestamp(effect.xmin) - pg_xact_commit_timestamp(cause.xid::xid)
    )::float8
    FROM outbox cause JOIN processed_messages effect USING (event_id) WHERE cause.position > %s
"""


@contextmanager
def _process(bench: Bench, *command: str) -> Iterator[int]:
    """Run ``python -m COMMAND`` and yield its process ID."""
    environment = os.environ | {"DATABASE_URL": bench.postgres, "REDIS_URL": bench.valkey}
    process = subprocess.Popen([sys.executable, "-m", *command], env=environment, stderr=subprocess.DEVNULL)
    try:
        yield process.pid
    finally:
        process.terminate()
        process.wait()


@contextmanager
def _cpu_usage(measurement: Measurement, relay: int, consumer: int) -> Iterator[None]:
    """Record the CPU usage of the relay and the consumer during the block, in percent of one core."""
    started, before = time.perf_counter(), [cpu_seconds(relay), cpu_seconds(consumer)]
    yield
    seconds = time.perf_counter() - started
    for name, pid, used in zip(("relay", "consumer"), (relay, consumer), before, strict=True):
        measurement.details[f"{name}_percent_of_a_core"] = round(100 * (cpu_seconds(pid) - used) / seconds, 1)


def _pay(bench: Bench, rate: int, seconds: float) -> int:
    """Record payments at random intervals and return their number."""
    writers = _RATES[rate]

    def write(number: int) -> int:
        rng, done = random.Random(number), 0
        with psycopg.connect(bench.postgres) as connection:
            due = time.perf_counter()
            until = due + seconds
            while (due := due + rng.expovariate(rate / writers)) < until:
                time.sleep(max(0.0, due - time.perf_counter()))
                account = str(rng.randint(1, _ACCOUNTS))
                connection.execute("UPDATE account SET balance = balance + 5000 WHERE id = %s", (account,))
                payload = {"amount_halala": 5000, "note": "x" * 160}
                record(connection, Event(topic="payments", type="payment.received", key=account, payload=payload))
                connection.commit()
                done += 1
        return done

    with ThreadPoolExecutor(writers) as pool:
        return sum(pool.map(write, range(writers)))


def _wait_until_applied(db: psycopg.Connection[Any]) -> None:
    deadline = time.monotonic() + 60
    while value(db, "SELECT (SELECT count(*) FROM outbox) > (SELECT count(*) FROM processed_messages)"):
        assert time.monotonic() < deadline, "timed out waiting for events to be applied"
        time.sleep(0.1)


def _transactions(db: psycopg.Connection[Any]) -> int:
    return int(
        value(db, "SELECT sum(xact_commit + xact_rollback) FROM pg_stat_database WHERE datname = current_database()")
    )


def _commands(bench: Bench) -> int:
    with redis.Redis.from_url(bench.valkey) as client:
        return int(client.info("stats")["total_commands_processed"])
