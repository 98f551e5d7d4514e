"""PostgreSQL for the soak test: a server behind a proxy, an optional pooler, standbys and copies."""

from __future__ import annotations

import enum
import itertools
import os
import random
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg

from outbox.embedded import PostgresServer, postgres_servers
from outbox.postgres import schema as schemas
from tests.faults.soak.handlers import TABLES
from tests.faults.soak.network import Fault, connection_faults
from tests.support.bouncer import Bouncer
from tests.support.proxy import Proxy, port_of, through
from tests.support.standby import base_backup, hold_back, promote
from tests.support.waiting import eventually
from tests.support.wal import BARRIER, crash, wal_writer_suspended

_PRODUCER_TABLES = """
    CREATE TABLE public.accounts (
        key text PRIMARY KEY, version bigint NOT NULL, balance bigint NOT NULL, credit_limit bigint
    );
    CREATE TABLE public.journal (event_id uuid, type text, key text, version bigint, amount bigint)
"""
_TERMINATE_CLIENTS = """
    SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
    WHERE pid <> pg_backend_pid() AND backend_type = 'client backend'
"""
#: Longest wait for a barrier. The consumers may still be recovering from the previous fault.
_BARRIER_SECONDS = 2.0
#: Approximate: some WAL is unwritten, and an event was committed since this transaction began.
_HAS_UNFLUSHED_COMMITS = """
    SELECT pg_current_wal_insert_lsn() > pg_current_wal_lsn()
       AND EXISTS (SELECT FROM public.processed_messages WHERE processed_at > now())
"""


class CopyMethod(enum.Enum):
    """The method of copying a database to a new server."""

    DUMP = enum.auto()  #: a new cluster, with other transaction IDs
    SNAPSHOT = enum.auto()  #: the same cluster and timeline, like a disk snapshot
    POINT_IN_TIME = enum.auto()  #: the same cluster on a new timeline


class Database:
    """Holds a consumer's ledger and balances and, unless it is `separate`, the outbox and the producer's accounts.

    Attributes:
        url: Connection URL for writers.
        service_proxy, service_url: A further proxy and its URL, for relays and consumers. Writers have no deadlines,
            and would hang on a deaf connection.
        server: The current primary.
        switches: Number of times that another server became the primary, or the outbox was rewritten.
        loss_windows: `time.monotonic` intervals in which commits did not reach the next primary.
    """

    def __init__(
        self, rng: random.Random, keys: int, *, name: str = "", pooled: bool = False, separate: bool = False
    ) -> None:
        self._rng, self._stack = rng, ExitStack()
        found = postgres_servers()
        self._binaries = Path(name) if "/" in name else found[name or max(found)]
        self.server = self._stack.enter_context(PostgresServer(binaries=self._binaries))
        self._backups = (f"backup{number}" for number in itertools.count())
        schemas.upgrade(self.server.url, "consumer")
        with self.connect() as connection:
            connection.execute(TABLES)
            if not separate:
                schemas.upgrade(self.server.url, "outbox")
                connection.execute(_PRODUCER_TABLES)
                connection.execute(
                    "INSERT INTO public.accounts SELECT 'k' || i, 0, 0 FROM generate_series(0, %s - 1) i", (keys,)
                )
        self._proxy = self._stack.enter_context(Proxy(port_of(self.server.url)))
        self.url = through(self._proxy, self.server.url)
        self._pooler = self._stack.enter_context(Bouncer(self.url, pool_size=30)) if pooled else None
        if self._pooler:
            self.url = self._pooler.through(self.url)
        self.service_proxy = self._stack.enter_context(Proxy(port_of(self.url)))
        self.service_url = through(self.service_proxy, self.url)
        self._copied_at: dict[PostgresServer, float] = {}
        self.switches = 0
        self.loss_windows: list[tuple[float, float]] = []

    def close(self) -> None:
        self._stack.close()

    def connect(self) -> psycopg.Connection[tuple[object, ...]]:
        """Connect in autocommit mode, bypassing the proxy."""
        return psycopg.connect(self.server.url, autocommit=True)

    def rows(self, query: str, *parameters: object) -> list[tuple[Any, ...]]:
        with self.connect() as connection:
            return connection.execute(query, parameters or None).fetchall()

    def dead_letters(self, consumer: str, *reasons: str) -> set[str]:
        """Return the event IDs of a consumer's dead letters that have one of the reasons."""
        query = "SELECT event_id::text FROM public.dead_letters WHERE consumer = %s AND reason = ANY (%s)"
        return {event_id for (event_id,) in self.rows(query, consumer, list(reasons))}

    def faults(self) -> dict[str, Fault]:
        return {
            **connection_faults("PostgreSQL", self._proxy, self._rng, blackhole_seconds=(0.5, 3)),
            "PostgreSQL killed": self.kill,
            "backends terminated": self._terminate,
            **({"poolers killed": self._kill_pooler} if self._pooler else {}),
        }

    def rare_faults(self) -> dict[str, Fault]:
        """Return the faults that are rationed because each copies the data directory."""
        if not self.can_be_copied:
            return {}
        return {
            "PostgreSQL failovers, nothing lost": self._fail_over_synchronous,
            "PostgreSQL failovers, some lost": self._fail_over_lagging,
        }

    def kill_before_barrier(self, resume_consumers: Callable[[], None]) -> int:
        """Kill the server while the proxy holds a consumer's barrier. Return the number of commits lost."""
        reached, released = threading.Event(), threading.Event()

        def hold(_number: int) -> None:
            with suppress(psycopg.Error):
                if connection.execute(_HAS_UNFLUSHED_COMMITS).fetchone() == (True,):
                    reached.set()
                    released.wait()  # under the proxy's lock, so all other requests wait too

        with closing(self.connect()) as connection, wal_writer_suspended(self.server):
            connection.execute("BEGIN; LOCK public.accounts IN EXCLUSIVE MODE")  # a writer's commit would flush the WAL
            connection.execute("SET LOCAL lock_timeout = '1s'")
            self._proxy.cut_at(BARRIER, hold)
            try:
                resume_consumers()
                return max(0, crash(self.server)) if reached.wait(_BARRIER_SECONDS) else 0
            finally:
                released.set()
                self._proxy.cut_at(BARRIER, lambda _: None)

    def kill(self) -> None:
        """Kill and restart the server."""
        self.server.kill()
        time.sleep(self._rng.uniform(0, 0.5))
        self.server.start()

    def _terminate(self) -> None:
        with suppress(psycopg.Error), self.connect() as connection:
            connection.execute(_TERMINATE_CLIENTS)

    def _kill_pooler(self) -> None:
        assert self._pooler is not None
        self._pooler.kill()
        time.sleep(self._rng.uniform(0, 0.5))
        self._pooler.start()

    def _fail_over_synchronous(self) -> None:
        """Fail over to a synchronous standby, which has every confirmed commit."""
        standby = self._standby()
        with self.connect() as connection:
            connection.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
            connection.execute("SELECT pg_reload_conf()")
            query = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'"
            eventually(lambda: connection.execute(query).fetchone() == (1,), 60, "the standby is synchronous")
        time.sleep(self._rng.uniform(0.2, 1))
        self.fail_over_to(standby)

    def _fail_over_lagging(self) -> None:
        with self.lagging_standby() as standby:
            time.sleep(self._rng.uniform(0.2, 1))
            self.fail_over_to(standby)

    @contextmanager
    def lagging_standby(self) -> Iterator[PostgresServer]:
        """Yield a standby that receives no further commits. It must become the primary during the block."""
        standby = self._standby()
        begin = time.monotonic()
        hold_back(self.server, standby)
        try:
            yield standby
        finally:
            self.loss_windows.append((begin, time.monotonic()))

    def _standby(self) -> PostgresServer:
        return self._start(base_backup(self.server, self._binaries, next(self._backups)))

    def fail_over_to(self, standby: PostgresServer) -> None:
        self.server.kill()
        promote(standby)
        self.switch_to(standby)

    # --- copies ---

    @property
    def can_be_copied(self) -> bool:
        """Whether the backup programs are installed."""
        return all(os.access(self._binaries / name, os.X_OK) for name in ("pg_basebackup", "pg_dump", "pg_restore"))

    def copy(self, method: CopyMethod) -> PostgresServer:
        """Start a server with a writable copy of the database."""
        begin = time.monotonic()
        if method is CopyMethod.DUMP:
            copy = self._start(None)
            dump = [self._binaries / "pg_dump", "--format=custom", self.server.url]
            restore = [self._binaries / "pg_restore", "--single-transaction", "--dbname", copy.url]
            subprocess.run(restore, input=subprocess.check_output(dump), check=True)
        elif method is CopyMethod.SNAPSHOT:
            directory = base_backup(self.server, self._binaries, next(self._backups))
            (directory / "data/standby.signal").unlink()
            copy = self._start(directory)
        else:
            copy = self._standby()
            promote(copy)
        self._copied_at[copy] = begin
        return copy

    @contextmanager
    def temporary_copy(self, method: CopyMethod) -> Iterator[PostgresServer]:
        copy = self.copy(method)
        try:
            yield copy
        finally:
            copy.kill()
            shutil.rmtree(copy.data_dir)

    def switch_to(self, server: PostgresServer) -> None:
        """Kill the primary and route all clients to `server`."""
        self.server.kill()
        shutil.rmtree(self.server.data_dir / "data")  # bounds the disk space of a long run
        self._proxy.redirect(port_of(server.url))
        self.server = server
        self.switches += 1

    def revert_to(self, backup: PostgresServer) -> None:
        """Switch to a server that `copy` returned earlier, losing the commits since."""
        self.switch_to(backup)
        self.loss_windows.append((self._copied_at[backup], time.monotonic()))

    @contextmanager
    def disconnected(self) -> Iterator[None]:
        """Keep all clients of `url` disconnected during the block."""
        self._proxy.deaf = True
        try:
            self._proxy.cut()
            with self.connect() as connection:
                eventually(lambda: connection.execute(_TERMINATE_CLIENTS).fetchone() == (0,), 60, "no client is left")
            yield
        finally:
            self._proxy.deaf = False
            self._proxy.cut()  # connections opened meanwhile have lost their first message

    def _start(self, directory: Path | None) -> PostgresServer:
        return self._stack.enter_context(PostgresServer(directory, binaries=self._binaries))
