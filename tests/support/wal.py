"""Make the loss of asynchronous commits in a PostgreSQL crash deterministic."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psycopg

from outbox.embedded import EmbeddedServerError, PostgresServer
from tests.support.waiting import eventually

#: Keeps background processes from writing the WAL. A kill loses only unwritten WAL, so fsync is not needed.
LAZY_WAL = {"fsync": "off", "wal_writer_delay": "10s", "bgwriter_lru_maxpages": "0", "autovacuum": "off"}
#: The barrier's first statement, for `Proxy.cut_at`.
BARRIER = b"BEGIN ISOLATION LEVEL READ COMMITTED"


@contextmanager
def wal_writer_suspended(server: PostgresServer) -> Iterator[None]:
    """Keep asynchronous commits in memory until a synchronous commit follows. DROP DATABASE blocks meanwhile.

    A large wal_writer_delay is not enough: it can expire at any moment, and a full WAL page may wake the writer.
    """
    query = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'WalWriterMain'"
    postmaster = server.pid
    with psycopg.connect(server.url, autocommit=True) as connection:

        def suspend() -> int:
            for (pid,) in connection.execute(query).fetchall():
                os.kill(pid, signal.SIGSTOP)
                if connection.execute(query).fetchone():  # still idle, so it holds no lock
                    return int(pid)
                os.kill(pid, signal.SIGCONT)
            return 0

        writer = eventually(suspend, message="the WAL writer is idle")
    try:
        yield
    finally:
        with suppress(EmbeddedServerError):  # the server is down
            if server.pid == postmaster:
                os.kill(writer, signal.SIGCONT)


def crash(server: PostgresServer, url: str | None = None) -> int:
    """Kill and restart the server. Return the number of committed ledger rows that the database at `url` lost."""

    def count() -> int:
        with psycopg.connect(url or server.url, autocommit=True) as connection:
            [(rows,)] = connection.execute("SELECT count(*) FROM public.processed_messages")
        return int(rows)

    before = count()
    server.kill()
    server.start()
    return before - count()
