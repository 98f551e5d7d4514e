"""Measure the time and peak memory of `consumer clone` for ledgers of several sizes.

Usage: python -m benchmarks.suites.cloning [ROWS …]

Each size gets a new database, whose ledger is not analyzed. Its rows are spread over the default partition and two
weekly ones, and another consumer has as many. The topic has had no events, so the command waits for no relay.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
from psycopg import sql

from benchmarks.harness.processes import peak_memory_bytes
from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.postgres import schema as schemas

_SIZES = (0, 100_000, 1_000_000)
#: UUIDv7 IDs from a week ago until a week from now.
_FILL = """
    INSERT INTO processed_messages (consumer, event_id)
    SELECT name, (lpad(to_hex((extract(epoch FROM now()) * 1000 + (n::float8 / %(rows)s - 0.5) * 1209600000)::bigint),
                       12, '0') || left(md5(n::text), 20))::uuid
    FROM generate_series(1, %(rows)s) AS n, unnest(ARRAY['old', 'other']) AS name
"""


def measure(database_url: str, redis_url: str, rows: int) -> tuple[float, float, float]:
    """Return the command's seconds, the CPU seconds of its server process, and its peak resident memory in MiB."""
    schemas.upgrade(database_url, "consumer")
    prefix = f"rows{rows}:"
    consumer = Consumer("old", topics=["orders"])
    consumer.ignore("placed")
    worker = Worker(consumer, ConsumerSettings(database_url=database_url, redis_url=redis_url, key_prefix=prefix))
    worker.run_once()
    worker.close()
    environment = os.environ | {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute(_FILL, {"rows": rows})
        connection.execute("CHECKPOINT")
        begun_at = time.monotonic()
        command = [sys.executable, "-m", "consumer", "clone", "old", "new", "--yes"]
        with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:
            server_seconds = 0.0
            peak_mib = 0.0
            while process.poll() is None:
                server_seconds = max(server_seconds, _server_seconds(connection))
                peak_mib = max(peak_mib, peak_memory_bytes(process.pid) / 2**20)
                time.sleep(0.05)
        seconds = time.monotonic() - begun_at
        [(copied,)] = connection.execute("SELECT count(*) FROM processed_messages WHERE consumer = 'new'")
    if process.returncode or copied != rows:
        raise RuntimeError(f"the command exited with {process.returncode}, and copied {copied} of {rows} rows")
    return seconds, server_seconds, peak_mib


def _server_seconds(connection: psycopg.Connection[tuple[int]]) -> float:
    query = (
        "SELECT pid FROM pg_stat_activity WHERE application_name = 'consumer clone' AND backend_type = 'client backend'"
    )
    for (pid,) in connection.execute(query):
        with suppress(OSError):  # it has exited
            user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
            return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
    return 0.0


def main() -> None:
    print("| Ledger rows | Elapsed | PostgreSQL's CPU time | The command's peak memory |\n|---|---|---|---|")
    with PostgresServer() as postgres, ValkeyServer() as valkey:
        for rows in map(int, sys.argv[1:] or _SIZES):
            name = f"rows{rows}"
            with psycopg.connect(postgres.url, autocommit=True) as connection:
                connection.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
            url = urlsplit(postgres.url)._replace(path=f"/{name}").geturl()
            seconds, server_seconds, peak_mib = measure(url, valkey.url, rows)
            print(f"| {rows:,} | {seconds:.1f} s | {server_seconds:.1f} s | {peak_mib:.0f} MiB |", flush=True)


if __name__ == "__main__":
    main()
