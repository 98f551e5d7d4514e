"""From commit to effect: how long after a service has committed an event its consumer commits what the event changes.

Relay and consumer are processes with default settings. PostgreSQL itself says when each transaction was committed, by one clock. Events
come at random, a given number a second on average, as from many users. The first turn has none: what waiting for them costs.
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

from benchmarks.measure import Bench, Turn, value
from benchmarks.processes import cpu_seconds
from consumer import Consumer, Envelope, Execute
from outbox import Event, record
from outbox.postgres import schema

#: What the suite needs of PostgreSQL besides.
POSTGRES_SETTINGS = {"track_commit_timestamp": "on"}
#: Events per second, and by how many writers: each has one transaction at a time.
_RATES = {10: 1, 100: 4, 1000: 16}
_SECONDS, _IDLE_SECONDS = 10.0, 10.0
_ACCOUNTS = 1000

wallet = Consumer("wallet", topics=["payments"])


@wallet.on("payment.received", raw=True)
def credit(event: Envelope, _connection: psycopg.Connection[Any]) -> Execute:
    return Execute(
        "UPDATE wallet SET balance = balance + %s WHERE id = %s", (event.payload["amount_halala"], event.key)
    )


def run(bench: Bench) -> None:
    """An idle turn, then one for each rate."""
    schema.upgrade(bench.postgres, "outbox")
    schema.upgrade(bench.postgres, "consumer")
    with psycopg.connect(bench.postgres, autocommit=True) as db, ExitStack() as processes:
        db.execute("CREATE TABLE account (id text PRIMARY KEY, balance bigint NOT NULL DEFAULT 0)")  # the service's
        db.execute("INSERT INTO account SELECT n::text FROM generate_series(1, %s) n", (_ACCOUNTS,))
        db.execute("CREATE TABLE wallet (LIKE account INCLUDING ALL)")  # the consumer's
        db.execute("INSERT INTO wallet SELECT * FROM account")
        relay = processes.enter_context(_process(bench, "outbox", "relay"))
        consumer = processes.enter_context(_process(bench, "consumer", "run", f"{__name__}:wallet"))
        _pay(bench, 10, 1.0)
        _all_applied(db)
        time.sleep(2)  # what both do once, after their start, is not part of it
        with bench.turn("idle: transactions at PostgreSQL") as turn, _shares(turn, relay, consumer):
            commands = _commands(bench)
            before = _transactions(db)
            time.sleep(_IDLE_SECONDS)
            turn.events = _transactions(db) - before
            turn.details["valkey_commands_per_second"] = round((_commands(bench) - commands) / _IDLE_SECONDS)
        for rate in _RATES:
            last = value(db, "SELECT coalesce(max(position), 0) FROM outbox")
            with bench.turn(f"commit to effect: {rate:,} events per second") as turn, _shares(turn, relay, consumer):
                turn.events = _pay(bench, rate, _SECONDS)
                _all_applied(db)
            waited = [ms for (ms,) in db.execute(_WAITED, (last,))]
            assert len(waited) == turn.events
            cuts = statistics.quantiles(waited, n=100, method="inclusive")
            turn.details |= {f"p{percent}_ms": round(cuts[percent - 1], 1) for percent in (50, 95, 99)}


_WAITED = """
    SELECT 1000 * extract(epoch FROM pg_xact_commit_timestamp(effect.xmin) - pg_xact_commit_timestamp(cause.xid::xid))::float8
    FROM outbox cause JOIN processed_messages effect USING (event_id) WHERE cause.position > %s
"""


@contextmanager
def _process(bench: Bench, *command: str) -> Iterator[int]:
    """One of ours, as people run it; its process id."""
    environment = os.environ | {"DATABASE_URL": bench.postgres, "REDIS_URL": bench.valkey}
    process = subprocess.Popen([sys.executable, "-m", *command], env=environment, stderr=subprocess.DEVNULL)
    try:
        yield process.pid
    finally:
        process.terminate()
        process.wait()


@contextmanager
def _shares(turn: Turn, relay: int, consumer: int) -> Iterator[None]:
    """What relay and consumer take of a core meanwhile."""
    started, before = time.perf_counter(), [cpu_seconds(relay), cpu_seconds(consumer)]
    yield
    seconds = time.perf_counter() - started
    for name, pid, used in zip(("relay", "consumer"), (relay, consumer), before, strict=True):
        turn.details[f"{name}_percent_of_a_core"] = round(100 * (cpu_seconds(pid) - used) / seconds, 1)


def _pay(bench: Bench, rate: int, seconds: float) -> int:
    """Payments at random moments; returns how many."""
    writers = _RATES[rate]

    def write(number: int) -> int:
        chance, done = random.Random(number), 0
        with psycopg.connect(bench.postgres) as connection:
            due = time.perf_counter()
            until = due + seconds
            while (due := due + chance.expovariate(rate / writers)) < until:
                time.sleep(max(0.0, due - time.perf_counter()))
                account = str(chance.randint(1, _ACCOUNTS))
                connection.execute("UPDATE account SET balance = balance + 5000 WHERE id = %s", (account,))
                payload = {"amount_halala": 5000, "note": "x" * 160}
                record(connection, Event(topic="payments", type="payment.received", key=account, payload=payload))
                connection.commit()
                done += 1
        return done

    with ThreadPoolExecutor(writers) as pool:
        return sum(pool.map(write, range(writers)))


def _all_applied(db: psycopg.Connection[Any]) -> None:
    deadline = time.monotonic() + 60
    while value(db, "SELECT (SELECT count(*) FROM outbox) > (SELECT count(*) FROM processed_messages)"):
        assert time.monotonic() < deadline, "events are not applied"
        time.sleep(0.1)


def _transactions(db: psycopg.Connection[Any]) -> int:
    return int(
        value(db, "SELECT sum(xact_commit + xact_rollback) FROM pg_stat_database WHERE datname = current_database()")
    )


def _commands(bench: Bench) -> int:
    with redis.Redis.from_url(bench.valkey) as client:
        return int(client.info("stats")["total_commands_processed"])
