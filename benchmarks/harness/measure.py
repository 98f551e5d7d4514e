"""Measurement tools. A `Bench` holds one round's servers, and `Bench.measure` measures one variant on them.

By default, a measurement starts after a PostgreSQL checkpoint, with earlier writes on disk. It records elapsed
time, WAL volume, the memory of the measured process tree, and the CPU time of that tree, PostgreSQL and Valkey,
including children that have exited. CPU time and memory come from /proc and require Linux.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, LiteralString, Self, TypeVar

import psycopg
import redis
from psycopg import sql

from benchmarks.harness.processes import cpu_seconds, memory_bytes, stat
from outbox.embedded import PostgresServer, ValkeyServer

#: Typical settings for a small server, with fsync on. The default of 128 MB of buffers suits only the smallest
#: machines, and the default of 1 GB of WAL would trigger checkpoints during arbitrary measurements.
POSTGRES_SETTINGS = {"shared_buffers": "512MB", "max_wal_size": "4GB"}
#: One fsync per second, as the Redis documentation recommends. The default rewrite threshold of 64 MB would trigger an
#: AOF rewrite during the second variant's measurement.
VALKEY_SETTINGS = {"appendonly": "yes", "appendfsync": "everysec", "auto-aof-rewrite-min-size": "4gb"}
_SAMPLE_SECONDS = 0.1
_T = TypeVar("_T")


@dataclass
class Measurement:
    """One variant's result: `events` in `seconds`, or a `note` that explains why it could not be measured.

    CPU times are in seconds. `memory_bytes` is the peak private memory of the measured process tree. `dead_rows` is the
    number of row versions left for VACUUM.
    """

    label: str
    role: str = ""
    events: int = 0
    seconds: float = 0.0
    postgres_cpu: float = 0.0
    valkey_cpu: float = 0.0
    process_cpu: float = 0.0
    memory_bytes: int = 0
    wal_bytes: int = 0
    dead_rows: int | None = None
    details: dict[str, Any] = field(default_factory=dict)
    note: str = ""
    #: ID of the measured process.
    process: int = field(default_factory=os.getpid, repr=False)
    #: Resets the clock and counters, to exclude setup such as process startup.
    restart: Callable[[], None] = field(default=lambda: None, repr=False)

    @property
    def rate(self) -> float:
        """Events per second."""
        return self.events / self.seconds if self.events and self.seconds else 0.0

    @property
    def cpu(self) -> float:
        """CPU time of the measured processes and both servers."""
        return self.postgres_cpu + self.valkey_cpu + self.process_cpu

    def add(self, other: Measurement) -> None:
        """Accumulate another measurement of the same variant."""
        for name in ("events", "seconds", "postgres_cpu", "valkey_cpu", "process_cpu", "wal_bytes"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.memory_bytes = max(self.memory_bytes, other.memory_bytes)
        if other.dead_rows is not None:
            self.dead_rows = (self.dead_rows or 0) + other.dead_rows
        self.details |= other.details
        self.note = self.note or other.note


class Bench:
    """The servers, workload size and measurements of one round of a suite.

    Args:
        postgres: Superuser URL of a local server.
        valkey: URL of a local server.
        events: Number of events for the fastest variants; slower ones get proportionally fewer.
        full: Use the sizes of large installations, for `make bench-full`.
        round: Zero-based round number.
    """

    def __init__(
        self, postgres: str, valkey: str, events: int = 100_000, *, full: bool = False, round: int = 0
    ) -> None:
        self.postgres, self.valkey, self.events, self.full, self.round = postgres, valkey, events, full, round
        self.measurements: list[Measurement] = []
        self._db = psycopg.connect(postgres, autocommit=True)
        self._db.execute("CREATE EXTENSION IF NOT EXISTS pg_walinspect")
        self._client = redis.Redis.from_url(valkey)
        #: Process IDs of PostgreSQL and Valkey.
        self.servers = (int(stat(self._db.info.backend_pid)[1]), int(self._client.info("server")["process_id"]))

    @classmethod
    @contextmanager
    def on_new_servers(
        cls, events: int = 100_000, *, full: bool = False, round: int = 0, postgres: Mapping[str, str] | None = None
    ) -> Iterator[Self]:
        """Start temporary servers for one round. `postgres` holds additional PostgreSQL settings."""
        settings = POSTGRES_SETTINGS | dict(postgres or {})
        with PostgresServer(settings=settings) as pg, ValkeyServer(settings=VALKEY_SETTINGS) as kv:
            bench = cls(pg.url, kv.url, events, full=full, round=round)
            try:
                yield bench
            finally:
                bench.close()

    def choose_baselines(self) -> None:
        """Make the fastest other library of each group (``group: variant``) its baseline, preferring faultless ones."""
        peers: dict[str, list[Measurement]] = {}
        for measurement in self.measurements:
            if measurement.role == "peer":
                peers.setdefault(measurement.label.partition(": ")[0], []).append(measurement)
        for group in peers.values():
            fastest = max(group, key=lambda peer: (not peer.note, peer.rate))
            fastest.role = "baseline"

    def close(self) -> None:
        """Close the connections."""
        self._db.close()
        self._client.close()

    def order(self, variants: Sequence[_T]) -> list[_T]:
        """Rotate and reverse the variants by round, to offset the bias of servers that fill up during a round."""
        first = self.round // 2 * 2 % len(variants) if variants else 0
        variants = [*variants[first:], *variants[:first]]
        return variants[::-1] if self.round % 2 else variants

    @contextmanager
    def measure(
        self, label: str, *, role: str = "", table: str = "", flush: bool = True, **details: Any
    ) -> Iterator[Measurement]:
        """Measure one variant. Measurements with the same label in one round are summed.

        The block sets `events` and optionally `details`, and may set `seconds` to override the elapsed time. To measure
        another process, it sets `process` and calls `restart`; that process must outlive the block.

        Args:
            label: The variant's name, identical in every round.
            role: "baseline" (the denominator of ratios), "peer" (an alternative implementation), empty for this
                project, or "alone" for a measurement that is compared with nothing.
            table: The table whose dead rows are counted, including its partitions.
            flush: Write earlier changes to disk first, which takes up to a second.
        """
        wal, cpu, started = 0, [0.0], 0.0

        def start() -> None:
            nonlocal wal, cpu, started
            measurement.memory_bytes = 0
            wal, cpu, started = self.wal_position("insert"), self._cpu(measurement.process), time.perf_counter()

        measurement = Measurement(label, role, details=details, restart=start)
        if flush:
            self._flush()
        with self._sampling_memory(measurement):
            start()
            yield measurement
            seconds = time.perf_counter() - started
            used = [after - before for before, after in zip(cpu, self._cpu(measurement.process), strict=True)]
        measurement.seconds = measurement.seconds or seconds
        measurement.postgres_cpu, measurement.valkey_cpu, measurement.process_cpu = used
        measurement.wal_bytes = self.wal_position("insert") - wal
        measurement.dead_rows = self._dead_rows(table, wal) if table else None
        if existing := next((other for other in self.measurements if other.label == label), None):
            existing.add(measurement)
        else:
            self.measurements.append(measurement)
        print(f"    {label}: {measurement.note or f'{measurement.rate:,.0f}/s'}", file=sys.stderr, flush=True)

    def _flush(self) -> None:
        """Flush earlier writes to disk."""
        self._db.execute("CHECKPOINT")
        with suppress(redis.ResponseError):  # AOF is disabled, or the server is older than 7.2
            self._client.set("bench:settled", 1, px=1)
            self._client.waitaof(1, 0, 10_000)

    def wal_position(self, position: LiteralString) -> int:
        """Return the WAL `insert` or `flush` position in bytes."""
        return int(value(self._db, f"SELECT pg_current_wal_{position}_lsn() - '0/0'"))

    def _dead_rows(self, table: str, since: int) -> int:
        """Count dead rows in the WAL, because statistics lag and omit pruned rows that still need index cleanup."""
        query = """
            SELECT count(*) FROM pg_get_wal_block_info('0/0'::pg_lsn + %s, '0/0'::pg_lsn + %s, show_data => false)
            WHERE resource_manager = 'Heap' AND record_type ~ '^(HOT_)?UPDATE|^DELETE' AND block_id = 0
            AND relfilenode IN (SELECT pg_relation_filenode(part) FROM unnest(%s::regclass[]) part)
        """
        until = self.wal_position("flush")
        return int(value(self._db, query, (since, until, leaf_tables(self._db, table)))) if since < until else 0

    def _cpu(self, process: int) -> list[float]:
        postgres, valkey = self.servers
        return [cpu_seconds(postgres), cpu_seconds(valkey), cpu_seconds(process, without=self.servers)]

    @contextmanager
    def _sampling_memory(self, measurement: Measurement) -> Iterator[None]:
        stop = threading.Event()

        def sample() -> None:
            measurement.memory_bytes = max(measurement.memory_bytes, memory_bytes(measurement.process, self.servers))

        def sample_periodically() -> None:
            while not stop.wait(_SAMPLE_SECONDS):
                sample()

        thread = threading.Thread(target=sample_periodically, daemon=True)
        thread.start()
        try:
            yield
            sample()
        finally:
            stop.set()
            thread.join()


def value(connection: psycopg.Connection[Any], query: str | sql.Composed, parameters: Any = None) -> Any:
    """Return the first column of the first row."""
    row = connection.execute(query, parameters).fetchone()
    assert row is not None
    return row[0]


def leaf_tables(connection: psycopg.Connection[Any], table: str) -> list[int]:
    """Return the OIDs of the table's leaf partitions, or its own OID if it has none."""
    query = "SELECT relid::oid FROM pg_partition_tree(%s) WHERE isleaf"
    found = [oid for (oid,) in connection.execute(query, (table,))]
    return found or [value(connection, "SELECT %s::regclass::oid", (table,))]


def size(connection: psycopg.Connection[Any], table: str) -> int:
    """Return the table's size in bytes, including partitions, indexes and TOAST data."""
    query = "SELECT sum(pg_total_relation_size(part)) FROM unnest(%s::regclass[]) part"
    return int(value(connection, query, (leaf_tables(connection, table),)))
