"""The memory that one transaction's events keep in its PostgreSQL backend, without a relay and with an idle one.

It also measures the peak during an UPDATE of a recorded table, at two sizes and with the relay.

Each write has a new connection, and is rolled back. Requires Linux.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import psycopg

from benchmarks.harness.deployment import wait_until
from benchmarks.harness.environments import Unavailable, running
from benchmarks.harness.measure import Bench
from benchmarks.harness.processes import memory_bytes
from benchmarks.reporting.report import text
from benchmarks.suites.outboxes import OURS
from outbox import Event, record
from outbox.postgres import schema

#: Producers notify while the relay holds this lock. See `outbox.store.wakeups`.
_RELAY_IS_IDLE = """
    SELECT FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock'
        AND (classid::bigint << 32 | objid::bigint) = hashtextextended('public', 14)
"""
_GROWTH = 4
#: Makes a payload of about 200 bytes.
_NAME = "x" * 170

_Connection = psycopg.Connection[Any]
_Write = Callable[[_Connection], object]


def _record_each(connection: _Connection) -> None:
    for (key,) in connection.execute("SELECT id::text FROM products").fetchall():
        record(connection, Event(topic="prices", type="price.changed", key=key, payload={}))


def _call_function(connection: _Connection) -> None:
    connection.execute("SELECT count(outbox_record('prices', 'price.changed', '{}', id::text)) FROM products")


def _update_table(connection: _Connection) -> None:
    connection.execute("UPDATE products SET cents = cents + 1")


_WRITES = {"record": _record_each, "outbox_record": _call_function, "recorded table": _update_table}


def measure(bench: Bench) -> dict[str, tuple[int, int]]:
    """Return the bytes that each kind of write keeps for `bench.events` events, without and with the relay.

    Raises:
        Unavailable: The relay did not ask for notifications.
    """
    schema.upgrade(bench.postgres, "outbox")
    with psycopg.connect(bench.postgres, autocommit=True) as db:
        db.execute("CREATE TABLE products (id int PRIMARY KEY, cents int)")
        db.execute("INSERT INTO products SELECT n, 0 FROM generate_series(1, %s) n", (bench.events,))
        db.execute("SELECT outbox_record_changes('products', 'products', 'product', ARRAY['cents'])")
        alone = {name: _kept_bytes(bench, write) for name, write in _WRITES.items()}
        with _idle_relay(bench, db):
            return {name: (alone[name], _kept_bytes(bench, write)) for name, write in _WRITES.items()}


@contextmanager
def _idle_relay(bench: Bench, db: _Connection) -> Iterator[None]:
    with running("outbox relay", OURS.environment(bench.postgres, bench.valkey)):
        if not wait_until(lambda: bool(db.execute(_RELAY_IS_IDLE).rowcount)):
            raise Unavailable("the relay did not ask for notifications")
        yield


def _kept_bytes(bench: Bench, write: _Write) -> int:
    with psycopg.connect(bench.postgres) as connection:
        before = memory_bytes(connection.info.backend_pid)
        write(connection)
        after = memory_bytes(connection.info.backend_pid)
        connection.rollback()
    return after - before


def measure_peaks(bench: Bench) -> dict[int, int]:
    """Return the peak bytes of an UPDATE by its number of rows: `bench.events`, and `_GROWTH` times as many.

    Raises:
        Unavailable: The relay did not ask for notifications.
    """
    schema.upgrade(bench.postgres, "outbox")
    sizes = (bench.events, _GROWTH * bench.events)
    with psycopg.connect(bench.postgres, autocommit=True) as db:
        db.execute("CREATE TABLE articles (id int PRIMARY KEY, name text, cents int)")
        db.execute("INSERT INTO articles SELECT n, %s, 0 FROM generate_series(1, %s) n", (_NAME, max(sizes)))
        db.execute("ANALYZE articles")
        db.execute("SELECT outbox_record_changes('articles', 'articles', 'article', ARRAY['name', 'cents'])")
        with _idle_relay(bench, db):
            return {rows: _peak_bytes(bench, rows) for rows in sizes}


def _peak_bytes(bench: Bench, rows: int) -> int:
    with psycopg.connect(bench.postgres) as connection:
        before = memory_bytes(connection.info.backend_pid)
        with bench.measure(f"UPDATE of {rows:,} rows", flush=False) as measurement:
            measurement.process = connection.info.backend_pid
            measurement.restart()
            measurement.events = connection.execute("UPDATE articles SET cents = 1 WHERE id <= %s", (rows,)).rowcount
        connection.rollback()
    return measurement.memory_bytes - before


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.bulk_memory", description=__doc__)
    parser.add_argument("--events", type=int, default=100_000, help="events per transaction (default: 100,000)")
    with Bench.on_new_servers(parser.parse_args().events) as bench:
        kept = measure(bench)
        peaks = measure_peaks(bench)
    rows = [["", "no relay", "idle relay", "ratio"]]
    for name, (alone, with_relay) in kept.items():
        rows.append([name, f"{alone / 1e6:.1f} MB", f"{with_relay / 1e6:.1f} MB", f"{with_relay / alone:.2f}"])
    print(text(rows))
    rows = [["rows of an UPDATE", "peak", "ratio"]]
    for size, peak in peaks.items():
        rows.append([f"{size:,}", f"{peak / 1e6:.1f} MB", f"{peak / peaks[bench.events]:.2f}"])
    print(f"\n{text(rows)}")


if __name__ == "__main__":
    main()
