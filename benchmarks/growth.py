"""Scalability: each pair of variants runs the same workload at a small and a large size.

The ratio is the fraction of throughput that remains. The large outbox has 10 times ``--events`` rows and the large
ledger 50 times. With ``--full`` the factors are 100 and 500: 10 and 50 million rows by default. Tables are filled on
the server, outside the measurements.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import count
from typing import Any

import psycopg
import redis

from benchmarks.measure import Bench
from consumer import Consumer, Envelope
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.store import Store

_FILL = """
    INSERT INTO outbox (event_id, topic, type, key, version, data)
    SELECT {id}, '{topic}' || n %% %(topics)s, 'payment.received', 'wallet-' || n %% 1000, n,
           convert_to('{{"amount_halala": 5000, "note": "' || repeat('x', %(size)s) || '"}}', 'UTF8')
    FROM generate_series(1, %(events)s) n
"""
_FILL_LEDGER = (
    "INSERT INTO processed_messages (consumer, event_id) SELECT 'wallet', {id} FROM generate_series(1, %(events)s)"
)
#: Seals all rows in a batch that no stream needs, as if they had been published and acknowledged.
_RETAINED = """
    INSERT INTO outbox_batch (seq, epoch, prev, snap, after, last, done, events)
    SELECT 1, 1, '1:1:', pg_current_snapshot(), 0, max(position), true, count(*) FROM outbox
"""
_names = count()


def run(bench: Bench) -> None:
    """Measure one round of all pairs."""
    for pair in (_retained, _topics, _lanes, _groups, _payloads, _snapshot, _ledger, _backlog):
        pair(bench)


def _retained(bench: Bench) -> None:
    rows = bench.events * (100 if bench.full else 10)
    with _outbox(bench) as deployment:
        deployment.drain("relay, rows retained: 0", bench.events, role="baseline")
    with _outbox(bench) as deployment:
        deployment.create_partitions(rows)
        deployment.fill(rows)
        deployment.db.execute(_RETAINED)
        deployment.db.execute("VACUUM ANALYZE outbox")
        deployment.drain(f"relay, rows retained: {rows:,}", bench.events)


def _topics(bench: Bench) -> None:
    for topics in (1, 1000):
        with _outbox(bench) as deployment:
            deployment.drain(f"relay, topics: {topics:,}", bench.events, role=_role(topics), topics=topics)


def _lanes(bench: Bench) -> None:
    for lanes in (1, 64):
        with _outbox(bench, lanes={"payments0": lanes}) as deployment:
            deployment.drain(f"relay, lanes: {lanes}", bench.events, role=_role(lanes))


def _groups(bench: Bench) -> None:
    for groups in (1, 100):
        with _outbox(bench, trim_seconds=0.2) as deployment:  # polls the groups more often than by default
            for number in range(groups):
                deployment.redis.xgroup_create("{payments0}", f"group-{number}", "0", mkstream=True)
            deployment.drain(f"relay, groups: {groups}", bench.events, role=_role(groups))


def _payloads(bench: Bench) -> None:
    """Measure throughput in megabytes rather than events."""
    megabytes = max(10, bench.events // 500)
    for size, per_megabyte in ((10_000, 100), (1_000_000, 1)):
        with _outbox(bench) as deployment:
            label = f"relay, megabytes by payload size: {size:,} bytes"
            deployment.drain(
                label,
                megabytes * per_megabyte,
                role=_role(1 if per_megabyte > 1 else 2),
                size=size,
                events_per_unit=per_megabyte,
            )


def _snapshot(bench: Bench) -> None:
    for held in (False, True):
        with _outbox(bench) as deployment, psycopg.connect(deployment.url) as reader:
            if held:
                reader.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
                reader.execute("SELECT pg_current_xact_id()")
            label = f"relay, concurrent transaction: {'long-running' if held else 'none'}"
            deployment.drain(label, bench.events, role=_role(1 + held))


def _ledger(bench: Bench) -> None:
    rows = bench.events * (500 if bench.full else 50)
    for kind, event_id in (("UUIDv7", "uuidv7(-random() * interval '1 minute')"), ("UUIDv4", "gen_random_uuid()")):
        with _outbox(bench) as deployment:
            schema.upgrade(deployment.url, "consumer")
            deployment.consume(f"consumer, {kind} ledger rows: 0", bench.events, event_id, role="baseline")
            deployment.fill_ledger(rows, event_id)
            deployment.consume(f"consumer, {kind} ledger rows: {rows:,}", bench.events, event_id)


def _backlog(bench: Bench) -> None:
    """Drain a backlog that exceeds the stream length limit, so that acknowledgements pace the relay."""
    for events in (bench.events, bench.events * (100 if bench.full else 10)):
        with _outbox(bench, max_stream_length=bench.events, trim_seconds=0.2, stream_keep_seconds=0) as deployment:
            deployment.create_partitions(events)
            deployment.fill(events)
            client = deployment.redis
            client.xgroup_create("{payments0}", "reader", "0", mkstream=True)
            before = client.info("memory")["used_memory"]
            reader = subprocess.Popen([sys.executable, "-m", __name__, bench.valkey, str(events)])
            while not client.xinfo_consumers("{payments0}", "reader"):  # wait for the reader to start
                time.sleep(0.01)
            with bench.measure(
                f"relay and a reader, backlog: {events:,}", role=_role(events // bench.events)
            ) as measurement:
                peak = 0
                while reader.poll() is None:
                    deployment.relay.run_once()
                    peak = max(peak, client.info("memory")["used_memory"] - before)
                measurement.events, measurement.details["valkey_mb"] = events, round(peak / 1e6)
            assert reader.returncode == 0


def read(valkey: str, events: int) -> None:
    """Read and acknowledge `events` entries."""
    with redis.Redis.from_url(valkey) as client:
        while events:
            reply: Any = client.xreadgroup("reader", "one", {"{payments0}": ">"}, count=2000, block=1000)
            for _, pages in reply.items() if isinstance(reply, dict) else reply:
                entries = pages[0] if isinstance(reply, dict) else pages
                client.xack("{payments0}", "reader", *(receipt for receipt, _ in entries))
                events -= len(entries)


class _Deployment:
    """A dedicated database with an outbox and its relay."""

    def __init__(self, bench: Bench, url: str, db: psycopg.Connection[Any], client: redis.Redis, relay: Relay) -> None:
        self.bench, self.url, self.db, self.redis, self.relay = bench, url, db, client, relay

    def create_partitions(self, events: int) -> None:
        """Create the partitions that a running relay would have created for `events` rows."""
        Store().partitions.create(self.db, 1_000_000, events // 1_000_000 + 3)

    def fill(self, events: int, *, topics: int = 1, size: int = 160, event_id: str = "gen_random_uuid()") -> None:
        self._insert(_FILL.format(id=event_id, topic="payments"), events, {"topics": topics, "size": size})

    def fill_ledger(self, events: int, event_id: str) -> None:
        """Add ledger rows. The index is built afterwards, because 50 million indexed inserts take an hour."""
        key = "CONSTRAINT processed_messages_pkey"
        self.db.execute("SET maintenance_work_mem = '1GB'")
        self.db.execute(f"ALTER TABLE processed_messages DROP {key}")
        self._insert(_FILL_LEDGER.format(id=event_id), events, {})
        self.db.execute(f"ALTER TABLE processed_messages ADD {key} PRIMARY KEY (consumer, event_id)")
        self.db.execute("VACUUM ANALYZE processed_messages")

    def _insert(self, statement: str, events: int, parameters: dict[str, Any]) -> None:
        """Insert one million rows per transaction, with one concurrent transaction per core."""

        def insert(rows: int) -> None:
            with psycopg.connect(self.url, autocommit=True) as db:
                db.execute(statement, {"events": rows, **parameters})

        with ThreadPoolExecutor(os.cpu_count()) as pool:
            list(pool.map(insert, (min(1_000_000, events - before) for before in range(0, events, 1_000_000))))

    def drain(
        self, label: str, events: int, *, role: str = "", topics: int = 1, size: int = 160, events_per_unit: int = 1
    ) -> None:
        """Measure the relay in steady state, with its streams already created."""
        self.fill(topics, topics=topics)
        self._publish(topics)
        self.fill(events, topics=topics, size=size)
        self.db.execute("VACUUM ANALYZE outbox")
        with self.bench.measure(label, role=role) as measurement:
            measurement.events = self._publish(events) // events_per_unit

    def _publish(self, events: int) -> int:
        published = 0
        while published < events:
            counts = self.relay.run_once()
            published += counts.published + counts.repaired
        assert published == events
        return published

    def consume(self, label: str, events: int, event_id: str, role: str = "") -> None:
        """Measure a worker with a no-op handler, which isolates the cost of the ledger."""
        consumer = Consumer("wallet", topics=["payments0"])
        consumer.on_batch("payment.received", raw=True)(_no_op)
        settings = ConsumerSettings(database_url=self.url, redis_url=self.bench.valkey)  # type: ignore[arg-type]  # strings are accepted
        worker = Worker(consumer, settings)
        worker.run_once()  # creates the partitions and the consumer group
        self.fill(events, event_id=event_id)
        self._publish(events)
        with self.bench.measure(label, role=role) as measurement:
            while measurement.events < events:
                measurement.events += sum(worker.run_once().values())
        worker.close()


def _no_op(events: Sequence[Envelope], connection: psycopg.Connection[Any]) -> None:
    """Ignore the events."""


@contextmanager
def _outbox(bench: Bench, **settings: Any) -> Iterator[_Deployment]:
    name = f"growth_{next(_names)}"
    url = bench.postgres.rpartition("/")[0] + f"/{name}"
    with psycopg.connect(bench.postgres, autocommit=True) as server, redis.Redis.from_url(bench.valkey) as client:
        client.flushall()  # the server is dedicated to this round
        server.execute(f"CREATE DATABASE {name}")
        try:
            schema.upgrade(url, "outbox")
            relay = Relay(RelaySettings(database_url=url, redis_url=bench.valkey, **settings))  # type: ignore[arg-type]  # strings are accepted
            with closing(relay), psycopg.connect(url, autocommit=True) as db:
                relay.run_once()  # creates the partitions
                yield _Deployment(bench, url, db, client, relay)
        finally:
            server.execute(f"DROP DATABASE {name} WITH (FORCE)")


def _role(size: int) -> str:
    return "baseline" if size == 1 else ""


if __name__ == "__main__":
    read(sys.argv[1], int(sys.argv[2]))
