"""What a suite measures with: a `Bench` has the servers of one round, and each side takes its `Bench.turn` on them.

A turn starts from the same state for every side: what was written before is on disk, and PostgreSQL has just made a checkpoint. It measures
time, the CPU time of PostgreSQL with all its backends, of Valkey, and of this process, or another that does the work, with its children (also of
those that ended meanwhile), their memory, and what PostgreSQL wrote. CPU and memory are read from /proc: on Linux only.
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

from benchmarks.processes import cpu_seconds, memory_bytes, stat
from outbox.embedded import PostgresServer, ValkeyServer

#: What a sensible operator sets on a small server, and the same for every side. The default of 128 MB buffers is for the smallest
#: machines, and with 1 GB of WAL a load like this has checkpoints all the time, in whoever's turn they come. fsync is on.
POSTGRES_SETTINGS = {"shared_buffers": "512MB", "max_wal_size": "4GB"}
#: Written to disk every second, which is what Redis' documentation recommends. By default the file is rewritten once it has doubled and is
#: larger than 64 MB: with a load like this in the turn of whoever comes second.
VALKEY_SETTINGS = {"appendonly": "yes", "appendfsync": "everysec", "auto-aof-rewrite-min-size": "4gb"}
_LOOK_SECONDS = 0.1
_T = TypeVar("_T")


@dataclass
class Turn:
    """One side's turn: `events` in `seconds`; none, and a `note` that says why, where it could not be measured.

    CPU is in seconds. `memory_bytes` is the most that the working process and its children had of their own at once, `dead_rows` how
    many versions of rows the turn left in its table for VACUUM.
    """

    what: str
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
    #: The process that does the work.
    process: int = field(default_factory=os.getpid, repr=False)
    #: To be called by the body: it begins now; what came before, as the start of programs, does not count.
    restart: Callable[[], None] = field(default=lambda: None, repr=False)

    @property
    def rate(self) -> float:
        """Events per second."""
        return self.events / self.seconds if self.events and self.seconds else 0.0

    def add(self, other: Turn) -> None:
        """Another turn of the same side."""
        for name in ("events", "seconds", "postgres_cpu", "valkey_cpu", "process_cpu", "wal_bytes"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.memory_bytes = max(self.memory_bytes, other.memory_bytes)
        if other.dead_rows is not None:
            self.dead_rows = (self.dead_rows or 0) + other.dead_rows
        self.details |= other.details
        self.note = self.note or other.note


class Bench:
    """One round of a suite: its servers, how much there is to do, and the turns so far.

    Args:
        postgres: URL of a server on this machine, where we are superuser.
        valkey: URL of a server on this machine.
        events: how many the fastest sides get; slower ones take less in proportion.
        full: sizes of large installations, for `make bench-full`.
        round: counts from 0.
    """

    def __init__(
        self, postgres: str, valkey: str, events: int = 100_000, *, full: bool = False, round: int = 0
    ) -> None:
        self.postgres, self.valkey, self.events, self.full, self.round = postgres, valkey, events, full, round
        self.turns: list[Turn] = []
        self._db = psycopg.connect(postgres, autocommit=True)
        self._db.execute("CREATE EXTENSION IF NOT EXISTS pg_walinspect")
        self._client = redis.Redis.from_url(valkey)
        #: Child processes that simulate the environment; their CPU time and memory are not attributed to a side.
        self.excluded: list[int] = []
        self._servers = (int(stat(self._db.info.backend_pid)[1]), int(self._client.info("server")["process_id"]))

    @classmethod
    @contextmanager
    def on_new_servers(
        cls, events: int = 100_000, *, full: bool = False, round: int = 0, postgres: Mapping[str, str] | None = None
    ) -> Iterator[Self]:
        """A round on servers that are started for it. `postgres`: settings of PostgreSQL that only this suite needs."""
        settings = POSTGRES_SETTINGS | dict(postgres or {})
        with PostgresServer(settings=settings) as pg, ValkeyServer(settings=VALKEY_SETTINGS) as kv:
            bench = cls(pg.url, kv.url, events, full=full, round=round)
            try:
                yield bench
            finally:
                bench.close()

    def close(self) -> None:
        """End the connections."""
        self._db.close()
        self._client.close()

    def order(self, sides: Sequence[_T]) -> list[_T]:
        """The sides, every other round backwards, and then from another one on: each turn finds the servers fuller than the one before,
        and nobody shall always come after the same."""
        first = self.round // 2 * 2 % len(sides) if sides else 0
        sides = [*sides[first:], *sides[:first]]
        return sides[::-1] if self.round % 2 else sides

    @contextmanager
    def turn(self, what: str, *, role: str = "", table: str = "", **details: Any) -> Iterator[Turn]:
        """Measure one side.

        The body says what it did in `Turn.events`, what else is worth knowing in `Turn.details`, and sets `Turn.seconds` if the
        time is not that of the block. Where another process does the work, it sets `Turn.process`, which has to go on until the end of
        the block, and then calls `Turn.restart`. Turns of one name and round are added up.

        Args:
            what: the side's name, the same in every round.
            role: "baseline": ratios of the sides after it are to it; "limit": what the servers can do at all; "peer": another library.
            table: of which to count the dead rows, with its partitions.
        """
        wal, cpu, started = 0, [0.0], 0.0

        def start() -> None:
            nonlocal wal, cpu, started
            turn.memory_bytes = 0
            wal, cpu, started = self._wal("insert"), self._cpu(turn.process), time.perf_counter()

        turn = Turn(what, role, details=details, restart=start)
        self._settle()
        with self._looking_at_memory(turn):
            start()
            yield turn
            seconds = time.perf_counter() - started
            used = [after - before for before, after in zip(cpu, self._cpu(turn.process), strict=True)]
        turn.seconds = turn.seconds or seconds
        turn.postgres_cpu, turn.valkey_cpu, turn.process_cpu = used
        turn.wal_bytes = self._wal("insert") - wal
        turn.dead_rows = self._dead_rows(table, wal) if table else None
        if same := next((other for other in self.turns if other.what == what), None):
            same.add(turn)
        else:
            self.turns.append(turn)
        print(f"    {what}: {turn.note or f'{turn.rate:,.0f}/s'}", file=sys.stderr, flush=True)

    def _settle(self) -> None:
        """Nothing that came before is still to be written."""
        self._db.execute("CHECKPOINT")
        with suppress(redis.ResponseError):  # it writes no file, or is older than 7.2
            self._client.set("bench:settled", 1, px=1)
            self._client.waitaof(1, 0, 10_000)

    def _wal(self, which: LiteralString) -> int:
        """How far the log is: `insert`, or `flush`: on disk."""
        return int(value(self._db, f"SELECT pg_current_wal_{which}_lsn() - '0/0'"))

    def _dead_rows(self, table: str, since: int) -> int:
        """Counted in the log: the statistics come late, and what was pruned meanwhile still costs VACUUM its way through the indexes."""
        query = """
            SELECT count(*) FROM pg_get_wal_block_info('0/0'::pg_lsn + %s, '0/0'::pg_lsn + %s, show_data => false)
            WHERE resource_manager = 'Heap' AND record_type ~ '^(HOT_)?UPDATE|^DELETE' AND block_id = 0
            AND relfilenode IN (SELECT pg_relation_filenode(part) FROM unnest(%s::regclass[]) part)
        """
        until = self._wal("flush")
        return int(value(self._db, query, (since, until, parts(self._db, table)))) if since < until else 0

    def _cpu(self, process: int) -> list[float]:
        postgres, valkey = self._servers
        return [
            cpu_seconds(postgres),
            cpu_seconds(valkey),
            cpu_seconds(process, without=(*self._servers, *self.excluded)),
        ]

    @contextmanager
    def _looking_at_memory(self, turn: Turn) -> Iterator[None]:
        over = threading.Event()

        def look() -> None:
            turn.memory_bytes = max(turn.memory_bytes, memory_bytes(turn.process, (*self._servers, *self.excluded)))

        def go_on() -> None:
            while not over.wait(_LOOK_SECONDS):
                look()

        thread = threading.Thread(target=go_on, daemon=True)
        thread.start()
        try:
            yield
            look()
        finally:
            over.set()
            thread.join()


def value(connection: psycopg.Connection[Any], query: str, parameters: Any = None) -> Any:
    """The first column of the first row."""
    row = connection.execute(query, parameters).fetchone()
    assert row is not None
    return row[0]


def parts(connection: psycopg.Connection[Any], table: str) -> list[int]:
    """What of a table has rows: its partitions, or itself."""
    query = "SELECT relid::oid FROM pg_partition_tree(%s) WHERE isleaf"
    found = [oid for (oid,) in connection.execute(query, (table,))]
    return found or [value(connection, "SELECT %s::regclass::oid", (table,))]


def size(connection: psycopg.Connection[Any], table: str) -> int:
    """Bytes of a table on disk, with partitions, indexes and what is kept out of line."""
    query = "SELECT sum(pg_total_relation_size(part)) FROM unnest(%s::regclass[]) part"
    return int(value(connection, query, (parts(connection, table),)))
