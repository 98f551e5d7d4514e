"""The producers' commit rate with and without a relay, when a WAL flush is slow.

Each producer is a thread that commits one event per transaction, without pausing. ``commit_delay`` lengthens every
flush. Each variant has its own database on the same server:

* The baseline has no relay.
* The control has a relay that cannot get the wake-up lock, so its producers never notify. It shares the cores and the
  flushes with them, and its seals have the same effects on ``commit_delay``.
* The last has an ordinary relay, which is idle and holds the lock when the producers start.

In the last rows, each variant has four databases like that one, and its producers are spread over them.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
import redis
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict

from benchmarks.harness.deployment import wait_until
from benchmarks.harness.environments import Unavailable, running
from benchmarks.harness.measure import Bench
from benchmarks.suites.outboxes import OURS
from outbox import Event, record
from outbox.postgres import schema

#: Additional server settings. The delay applies even to a lone transaction, and autovacuum would disturb single rows.
POSTGRES_SETTINGS = {"commit_siblings": "0", "autovacuum": "off"}
_FLUSH_MS = (1, 4, 8)
_PRODUCERS = (1, 2, 4, 16)
#: For each number of outboxes, the flush times and the numbers of producers.
_LOADS = {1: (_FLUSH_MS, _PRODUCERS), 4: ((8,), (4, 16))}
#: Time for the relay to notice the load, and for the commits that have already notified to finish.
_WARMUP_SECONDS = 0.4
_MEASURED_SECONDS = 1.0
#: The lock that a producer takes instead of notifying. See `outbox.store.wakeups`.
_DENY_WAKE_UP_LOCK = "SELECT pg_advisory_lock_shared(hashtextextended('public', 14))"


@dataclass(frozen=True)
class _Variant:
    """`role` is as in `Bench.measure`."""

    name: str
    role: str


_BASELINE = _Variant("alone", "baseline")
_CONTROL = _Variant("control", "peer")
_VARIANTS = (_BASELINE, _CONTROL, _Variant("relay", ""))


def run(bench: Bench) -> None:
    """Measure each variant at each flush time and number of producers.

    Raises:
        Unavailable: A relay did not publish every event.
    """
    with psycopg.connect(bench.postgres, autocommit=True) as admin:
        for outboxes, (flush_times, producer_counts) in _LOADS.items():
            with ExitStack() as stack:
                connections = {variant: _deploy_all(stack, bench, admin, variant, outboxes) for variant in _VARIANTS}
                for flush_ms, producers in itertools.product(flush_times, producer_counts):
                    _delay_flushes(admin, flush_ms)
                    load = f"{flush_ms} ms, {producers} {'producer' if producers == 1 else 'producers'}"
                    if outboxes > 1:
                        load += f", {outboxes} outboxes"
                    for variant in bench.order(_VARIANTS):
                        _measure(bench, f"{load}: {variant.name}", variant.role, connections[variant][:producers])
                _delay_flushes(admin, 0)


def _delay_flushes(admin: psycopg.Connection[Any], milliseconds: int) -> None:
    admin.execute(sql.SQL("ALTER SYSTEM SET commit_delay = {}").format(1000 * milliseconds))
    admin.execute("SELECT pg_reload_conf()")


def _deploy_all(
    stack: ExitStack, bench: Bench, admin: psycopg.Connection[Any], variant: _Variant, outboxes: int
) -> list[psycopg.Connection[Any]]:
    """Return a connection for each producer. Consecutive connections are to different outboxes."""
    deployments = []
    for number in range(outboxes):
        name = f"{variant.name}_{number}_of_{outboxes}"
        deployments.append(stack.enter_context(_deploy(bench, admin, variant, name, max(_PRODUCERS) // outboxes)))
    return list(itertools.chain.from_iterable(zip(*deployments, strict=True)))


@contextmanager
def _deploy(
    bench: Bench, admin: psycopg.Connection[Any], variant: _Variant, name: str, producers: int
) -> Iterator[list[psycopg.Connection[Any]]]:
    """Create a database, run its relay if the variant has one, and yield a connection for each producer."""
    server = conninfo_to_dict(bench.postgres)
    url = f"postgresql://{server['user']}@{server['host']}:{server['port']}/{name}"
    admin.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
    schema.upgrade(url, "outbox")
    with ExitStack() as stack:
        connections = [stack.enter_context(psycopg.connect(url)) for _ in range(producers)]
        for connection in connections:
            _commit_event(connection)
        if variant is _BASELINE:
            yield connections
            return

        db = stack.enter_context(psycopg.connect(url, autocommit=True))
        if variant is _CONTROL:
            db.execute(_DENY_WAKE_UP_LOCK)
        prefix = f"{name}:"
        stack.enter_context(running("outbox relay", OURS.environment(url, bench.valkey, OUTBOX_KEY_PREFIX=prefix)))
        _wait_until_published(db, bench.valkey, prefix)
        yield connections
        _wait_until_published(db, bench.valkey, prefix)


def _wait_until_published(db: psycopg.Connection[Any], valkey: str, prefix: str) -> None:
    [(recorded,)] = db.execute("SELECT count(*) FROM outbox")
    with redis.Redis.from_url(valkey) as client:
        if not wait_until(lambda: client.xlen(f"{prefix}{{payments}}") == recorded):
            raise Unavailable("the relay did not publish every event")


def _measure(bench: Bench, label: str, role: str, connections: Sequence[psycopg.Connection[Any]]) -> None:
    stop = threading.Event()
    commit_times: list[float] = []

    def produce(connection: psycopg.Connection[Any]) -> None:
        while not stop.is_set():
            _commit_event(connection)
            commit_times.append(time.perf_counter())

    with ThreadPoolExecutor(len(connections)) as pool:
        producers = [pool.submit(produce, connection) for connection in connections]
        try:
            time.sleep(_WARMUP_SECONDS)
            with bench.measure(label, role=role, flush=False) as measurement:
                started = time.perf_counter()
                time.sleep(_MEASURED_SECONDS)
                measurement.events = sum(at >= started for at in commit_times)
        finally:
            stop.set()
    for producer in producers:
        producer.result()


def _commit_event(connection: psycopg.Connection[Any]) -> None:
    record(connection, Event(topic="payments", type="payment.received", key="wallet", payload={"note": "x" * 190}))
    connection.commit()
