"""Scalability: each pair of variants runs the same workload at a small and a large size.

The ratio is the fraction of throughput that remains. With ``--full`` and the default ``--events``, the large outbox
has 10 million rows and the large ledgers 50 and 20 million. Without ``--full``, they have a tenth of that.

The large tables are filled in the first round and kept, so each round adds ``--events`` rows to them. The other
databases are new in every round. A pair's variants take turns, so that a change in the machine's speed affects both.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import psycopg
import redis

from benchmarks.harness.measure import Bench, value
from consumer import Consumer, Envelope, Order
from consumer.ledger.retention import LedgerPartitions
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.store import Store

#: Filling the large tables takes much longer than measuring a round.
SHARES_SERVERS = True

#: Turns per variant and round. Each processes an equal share of the events.
_TURNS = 4
_ROWS_PER_TRANSACTION = 1_000_000
_OUTBOX_PARTITION_ROWS = 1_000_000
#: SQL expressions that generate event IDs.
_UUID7 = "uuidv7()"
_UUID4 = "gen_random_uuid()"
_FILL_OUTBOX = """
    INSERT INTO outbox (event_id, topic, type, key, version, data)
    SELECT {id}, 'payments' || n %% {topics}, 'payment.received', 'wallet-' || n %% 1000, n,
           convert_to('{{"amount_halala": 5000, "note": "' || repeat('x', 160) || '"}}', 'UTF8')
    FROM generate_series(1, %(rows)s) n
"""
_FILL_LEDGER = """
    INSERT INTO processed_messages (consumer, event_id) SELECT 'wallet', {id} FROM generate_series(1, %(rows)s)
"""
#: Seals all rows in a batch that no stream needs, as if they had been published and acknowledged.
_SEAL_RETAINED = """
    INSERT INTO outbox_batch (seq, epoch, prev, snap, after, last, done, events)
    SELECT 1, 1, '1:1:', pg_current_snapshot(), 0, max(position), true, count(*) FROM outbox
"""


@dataclass(frozen=True)
class _Deployment:
    """The URLs of a PostgreSQL database and a Valkey database that one variant has to itself."""

    postgres: str
    valkey: str


@dataclass(frozen=True)
class _Workload:
    """The two steps of a turn. Each takes the number of events, and only `process` is measured."""

    prepare: Callable[[int], None]
    process: Callable[[int], None]


def run(bench: Bench) -> None:
    """Measure one round of all pairs."""
    scale = bench.events * (10 if bench.full else 1)
    _retained(bench, rows=10 * scale)
    _topics(bench)
    _ledger(bench, "UUIDv7", _UUID7, rows=50 * scale, valkey_database=4)
    _ledger(bench, "UUIDv4", _UUID4, rows=20 * scale, valkey_database=5)


def _retained(bench: Bench, *, rows: int) -> None:
    fill = partial(_fill_outbox, rows=rows)
    large = _kept_deployment(bench, f"growth_outbox_{rows}", fill, valkey_database=3)
    with (
        _empty_deployment(bench, valkey_database=1) as empty,
        _publishing(empty) as baseline,
        _publishing(large) as grown,
    ):
        _alternate(bench, "relay, rows retained", {0: baseline, rows: grown})


def _topics(bench: Bench) -> None:
    with (
        _empty_deployment(bench, valkey_database=1) as first,
        _empty_deployment(bench, valkey_database=2) as second,
        _publishing(first) as baseline,
        _publishing(second, topics=1000) as grown,
    ):
        _alternate(bench, "relay, topics", {1: baseline, 1000: grown})


def _ledger(bench: Bench, kind: str, event_id: str, *, rows: int, valkey_database: int) -> None:
    fill = partial(_fill_ledger, rows=rows, event_id=event_id)
    large = _kept_deployment(bench, f"growth_{kind.lower()}_{rows}", fill, valkey_database=valkey_database)
    with (
        _empty_deployment(bench, valkey_database=1) as empty,
        _consuming(empty, event_id) as baseline,
        _consuming(large, event_id) as grown,
    ):
        _alternate(bench, f"consumer, {kind} ledger rows", {0: baseline, rows: grown})


def _alternate(bench: Bench, group: str, workloads: dict[int, _Workload]) -> None:
    """Measure the workloads, given by size, in turns. The smallest size is the baseline."""
    events = bench.events // _TURNS
    sizes = bench.order(sorted(workloads))
    for turn in range(_TURNS):
        for size in sizes:
            workloads[size].prepare(events)
            role = "baseline" if size == min(sizes) else ""
            with bench.measure(f"{group}: {size:,}", role=role, flush=turn == 0) as measurement:
                workloads[size].process(events)
                measurement.events = events
        sizes.reverse()


@contextmanager
def _publishing(deployment: _Deployment, *, topics: int = 1) -> Iterator[_Workload]:
    """Yield a relay that drains backlogs in steady state, with its streams already created."""

    def prepare(events: int) -> None:
        _record(deployment, events, topics=topics)
        with psycopg.connect(deployment.postgres, autocommit=True) as db:
            db.execute("VACUUM outbox")  # otherwise the relay's first read of each row sets its hint bits

    with _relay(deployment) as relay, redis.Redis.from_url(deployment.valkey) as client:
        prepare(topics)
        _publish(relay, topics)
        yield _Workload(prepare, partial(_publish, relay))
        # Acknowledge the events, so that the next round's relay trims them.
        with suppress(redis.ResponseError):  # the group exists from an earlier round
            client.xgroup_create("{payments0}", "reader")
        client.xgroup_setid("{payments0}", "reader", "$")


@contextmanager
def _consuming(deployment: _Deployment, event_id: str) -> Iterator[_Workload]:
    """Yield a worker with a no-op handler, which isolates the cost of the ledger."""

    def prepare(events: int) -> None:
        _record(deployment, events, event_id=event_id)
        _publish(relay, events)

    def process(events: int) -> None:
        while events > 0:
            events -= sum(worker.run_once().values())

    consumer = Consumer("wallet", topics=["payments0"])
    consumer.on_batch("payment.received", order=Order.ANY, raw=True)(_no_op)
    settings = ConsumerSettings(database_url=deployment.postgres, redis_url=deployment.valkey)  # type: ignore[arg-type]  # strings are accepted
    with _relay(deployment) as relay, closing(Worker(consumer, settings)) as worker:
        worker.run_once()  # creates the partitions and the consumer group
        yield _Workload(prepare, process)


def _no_op(events: Sequence[Envelope], connection: psycopg.Connection[Any]) -> None:
    """Ignore the events."""


@contextmanager
def _relay(deployment: _Deployment) -> Iterator[Relay]:
    settings = RelaySettings(database_url=deployment.postgres, redis_url=deployment.valkey, stream_keep_seconds=0)  # type: ignore[arg-type]  # strings are accepted
    with closing(Relay(settings)) as relay:
        relay.run_once()  # creates the partitions, and trims the previous round's events
        yield relay


def _publish(relay: Relay, events: int) -> None:
    published = 0
    while published < events:
        counts = relay.run_once()
        published += counts.published + counts.repaired
    assert published == events


@contextmanager
def _empty_deployment(bench: Bench, *, valkey_database: int) -> Iterator[_Deployment]:
    name = f"growth_empty_{valkey_database}"
    deployment = _deployment(bench, name, valkey_database)
    with psycopg.connect(bench.postgres, autocommit=True) as server, redis.Redis.from_url(deployment.valkey) as client:
        server.execute(f"CREATE DATABASE {name}")
        try:
            _migrate(deployment)
            yield deployment
        finally:
            server.execute(f"DROP DATABASE {name} WITH (FORCE)")
            client.flushdb()  # the server is dedicated to this suite


def _kept_deployment(
    bench: Bench, name: str, fill: Callable[[_Deployment], None], *, valkey_database: int
) -> _Deployment:
    """Return a deployment that lasts as long as the servers. The first call creates and fills it."""
    deployment = _deployment(bench, name, valkey_database)
    with psycopg.connect(bench.postgres, autocommit=True) as server:
        if not value(server, "SELECT EXISTS (SELECT FROM pg_database WHERE datname = %s)", (name,)):
            server.execute(f"CREATE DATABASE {name}")
            _migrate(deployment)
            fill(deployment)
    return deployment


def _deployment(bench: Bench, name: str, valkey_database: int) -> _Deployment:
    postgres_server = bench.postgres.rpartition("/")[0]
    valkey_server = bench.valkey.rpartition("/")[0]
    return _Deployment(postgres=f"{postgres_server}/{name}", valkey=f"{valkey_server}/{valkey_database}")


def _migrate(deployment: _Deployment) -> None:
    schema.upgrade(deployment.postgres, "outbox")
    schema.upgrade(deployment.postgres, "consumer")


def _fill_outbox(deployment: _Deployment, rows: int) -> None:
    """Add retained rows, in the partitions that a running relay would have created."""
    with psycopg.connect(deployment.postgres, autocommit=True) as db:
        Store().partitions.create(db, _OUTBOX_PARTITION_ROWS, rows // _OUTBOX_PARTITION_ROWS + 3)
        _record(deployment, rows)
        db.execute(_SEAL_RETAINED)
        db.execute("VACUUM ANALYZE outbox")


def _fill_ledger(deployment: _Deployment, rows: int, event_id: str) -> None:
    """Add ledger rows. The index is built afterwards, because 50 million indexed inserts take an hour."""
    key = "CONSTRAINT processed_messages_pkey"
    with psycopg.connect(deployment.postgres, autocommit=True) as db:
        LedgerPartitions("public").create(db, days=7, ahead=4)  # a worker's defaults
        db.execute(f"ALTER TABLE processed_messages DROP {key}")
        _insert(deployment, _FILL_LEDGER.format(id=event_id), rows)
        db.execute("SET maintenance_work_mem = '1GB'")
        db.execute(f"ALTER TABLE processed_messages ADD {key} PRIMARY KEY (consumer, event_id)")
        db.execute("VACUUM ANALYZE processed_messages")


def _record(deployment: _Deployment, events: int, *, topics: int = 1, event_id: str = _UUID4) -> None:
    _insert(deployment, _FILL_OUTBOX.format(id=event_id, topics=topics), events)


def _insert(deployment: _Deployment, statement: str, rows: int) -> None:
    """Insert the rows in bounded transactions, with one concurrent transaction per core."""

    def insert(before: int) -> None:
        with psycopg.connect(deployment.postgres, autocommit=True) as db:
            db.execute(statement, {"rows": min(_ROWS_PER_TRANSACTION, rows - before)})

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(insert, range(0, rows, _ROWS_PER_TRANSACTION)))
