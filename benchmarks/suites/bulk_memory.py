"""The memory that one transaction's events keep in its PostgreSQL backend, without a relay and with an idle one.

Each write has a new connection, and is rolled back. Requires Linux.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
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
        with running("outbox relay", OURS.environment(bench.postgres, bench.valkey)):
            if not wait_until(lambda: bool(db.execute(_RELAY_IS_IDLE).rowcount)):
                raise Unavailable("the relay did not ask for notifications")
            return {name: (alone[name], _kept_bytes(bench, write)) for name, write in _WRITES.items()}


def _kept_bytes(bench: Bench, write: _Write) -> int:
    with psycopg.connect(bench.postgres) as connection:
        before = memory_bytes(connection.info.backend_pid)
        write(connection)
        after = memory_bytes(connection.info.backend_pid)
        connection.rollback()
    return after - before


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.bulk_memory", description=__doc__)
    parser.add_argument("--events", type=int, default=100_000, help="events per transaction (default: 100,000)")
    with Bench.on_new_servers(parser.parse_args().events) as bench:
        kept = measure(bench)
    rows = [["", "no relay", "idle relay", "ratio"]]
    for name, (alone, with_relay) in kept.items():
        rows.append([name, f"{alone / 1e6:.1f} MB", f"{with_relay / 1e6:.1f} MB", f"{with_relay / alone:.2f}"])
    print(text(rows))


if __name__ == "__main__":
    main()
