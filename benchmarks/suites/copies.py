"""The cost of a kept copy's fill, of an UPDATE, and of a resync when the copy is correct.

It compares this checkout with PostgreSQL's logical replication and with other checkouts, such as releases. They run
one after another. The source and the copy have a server each. The CPU time includes both servers, Valkey, the relay,
the worker and the command, but not the backend that executes the UPDATE. During the fill, one row is changed twice
per second, and timed until the copy has the change. Nothing is saved. Requires Linux.
"""

from __future__ import annotations

import argparse
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import redis
from psycopg import sql

from benchmarks.harness.environments import ROOT, Library, Unavailable, running
from benchmarks.harness.measure import POSTGRES_SETTINGS, VALKEY_SETTINGS, value
from benchmarks.harness.processes import cpu_seconds, memory_bytes, stat
from benchmarks.reporting.report import text
from outbox.embedded import PostgresServer, ValkeyServer
from tests.support.waiting import eventually

_CONSUMER = "benchmarks.workload.kept_copy:store"
_SIZES = (100_000, 1_000_000)
#: Updating a million rows would take longer than all other phases together.
_UPDATED_ROWS = 50_000
_TABLE = "CREATE TABLE products (id bigint PRIMARY KEY, name text, cents int)"
_ROWS = "INSERT INTO products SELECT n, repeat('x', 170), -n FROM generate_series(1, %s) n"
_UPDATE = "UPDATE products SET cents = id WHERE id <= %s"
_COUNT_UPDATED = "SELECT count(*) FROM products WHERE id BETWEEN 1 AND %s AND cents = id"
_WAL_BYTES = "SELECT pg_current_wal_insert_lsn() - '0/0'"
_CHECKSUM = "SELECT ARRAY[count(*), sum(hashtext(products::text))] FROM products"
_POLL_SECONDS = 0.2
#: The pause between live changes during the fill.
_CHANGE_SECONDS = 0.5
_TIMEOUT_SECONDS = 1800

_Connection = psycopg.Connection[Any]


@dataclass
class Phase:
    """The cost of a fill, an UPDATE or a resync.

    Attributes:
        rows: How many it copies, updates or compares.
        cpu: Seconds by process tree.
        wal_ratio: The WAL of both servers, divided by the initial size of the source's table without its index.
        memory: Peak private bytes of the relay, the worker and the command, as sampled at each poll.
        delays: The seconds that live changes took.
    """

    rows: int
    seconds: float = 0.0
    cpu: dict[str, float] = field(default_factory=dict)
    wal_ratio: float = 0.0
    memory: dict[str, int] = field(default_factory=dict)
    delays: list[float] = field(default_factory=list)

    def sample_memory(self, name: str, pid: int) -> None:
        self.memory[name] = max(self.memory.get(name, 0), memory_bytes(pid))


#: One round of one variant, by the name of the phase.
Phases = dict[str, Phase]


class _Site:
    """The two servers, with the source's rows."""

    def __init__(self, stack: ExitStack, rows: int, wal_level: str) -> None:
        self.rows = rows
        self.servers = [
            stack.enter_context(PostgresServer(settings=POSTGRES_SETTINGS | {"wal_level": level}))
            for level in (wal_level, "replica")
        ]
        self.source, self.copy = (
            stack.enter_context(psycopg.connect(server.url, autocommit=True)) for server in self.servers
        )
        self.source.execute(_TABLE)
        self.copy.execute(_TABLE)
        self.source.execute(_ROWS, (rows,))
        self.copy.execute("SET max_parallel_workers_per_gather = 0")  # a poll's workers would count as the server
        self._table_bytes = value(self.source, "SELECT pg_table_size('products')")
        self.processes = {"source": _postmaster(self.source), "copy": _postmaster(self.copy)}

    @contextmanager
    def measure(self, rows: int) -> Iterator[Phase]:
        """Measure the block, and raise `Unavailable` unless the tables are equal after it."""
        # No earlier phase leaves work for autovacuum, and the first change of each page logs all of it.
        for connection in (self.source, self.copy):
            connection.execute("VACUUM ANALYZE")
            connection.execute("CHECKPOINT")
        phase = Phase(rows)
        wal_before = self._wal_bytes()
        cpu_before = self._cpu()
        started = time.perf_counter()
        yield phase
        phase.seconds = time.perf_counter() - started
        phase.cpu = {name: used - cpu_before[name] for name, used in self._cpu().items()}
        phase.wal_ratio = (self._wal_bytes() - wal_before) / self._table_bytes
        if value(self.copy, _CHECKSUM) != value(self.source, _CHECKSUM):
            raise Unavailable("the copy differs from the table")

    def wait(self, phase: Phase, is_done: Callable[[], object], poll_seconds: float = _POLL_SECONDS) -> None:
        def sample() -> object:
            for name in self.processes.keys() & {"relay", "worker"}:
                phase.sample_memory(name, self.processes[name])
            return is_done()

        eventually(sample, _TIMEOUT_SECONDS, poll_seconds=poll_seconds)

    def _wal_bytes(self) -> int:
        return sum(int(value(connection, _WAL_BYTES)) for connection in (self.source, self.copy))

    def _cpu(self) -> dict[str, float]:
        own = [self.source.info.backend_pid, self.copy.info.backend_pid]
        seconds = {name: cpu_seconds(pid, own) for name, pid in self.processes.items()}
        exited = resource.getrusage(resource.RUSAGE_CHILDREN)  # during a phase, only the command exits
        return seconds | {"command": exited.ru_utime + exited.ru_stime}


def _postmaster(connection: _Connection) -> int:
    return int(stat(connection.info.backend_pid)[1])


def replicate(rows: int) -> Phases:
    with ExitStack() as stack:
        site = _Site(stack, rows, "logical")
        site.source.execute("CREATE PUBLICATION products FOR TABLE products")
        subscribe = sql.SQL("CREATE SUBSCRIPTION products CONNECTION {} PUBLICATION products")
        with site.measure(rows) as fill:
            site.copy.execute(subscribe.format(site.servers[0].url))
            site.wait(fill, lambda: value(site.copy, "SELECT srsubstate = 'r' FROM pg_subscription_rel"))
        return {"fill": fill, "update": _update(site)}


def keep_copy(rows: int, checkout: Path = ROOT) -> Phases:
    with ExitStack() as stack:
        site = _Site(stack, rows, "replica")
        environment = _start_services(stack, site, checkout)
        phases = {"fill": _fill(site)}
        phases["update"] = _update(site)
        phases["resync --yes"] = _resync(site, "--yes", environment, checkout)
        if "--check" in Library("consumer", root=checkout).call(environment | {"TERM": "dumb"}, "resync", "--help"):
            phases["resync --check"] = _resync(site, "--check", environment, checkout)
        return phases


def _start_services(stack: ExitStack, site: _Site, checkout: Path) -> dict[str, str]:
    """Migrate with the checkout's code, start its relay and its worker, and return the worker's environment."""
    valkey = stack.enter_context(ValkeyServer(settings=VALKEY_SETTINGS))
    outbox = Library("outbox", root=checkout)
    consumer = Library("consumer", root=checkout)
    source = outbox.environment(site.servers[0].url, valkey.url)
    copy = consumer.environment(site.servers[1].url, valkey.url)
    outbox.call(source, "migrate")
    consumer.call(copy, "migrate")
    with redis.Redis.from_url(valkey.url) as client:
        site.processes["Valkey"] = int(client.info("server")["process_id"])
    site.processes["relay"] = stack.enter_context(running("outbox relay", source, checkout))
    site.processes["worker"] = stack.enter_context(running(f"consumer run {_CONSUMER}", copy, checkout))
    eventually(lambda: value(site.copy, "SELECT count(*) FROM consumer_copies"), message="the worker starts")
    eventually(lambda: value(site.source, "SELECT count(*) FROM outbox_lease"), message="the relay starts")
    return copy


def _fill(site: _Site) -> Phase:
    with site.measure(site.rows) as phase:
        site.source.execute("SELECT outbox_record_changes('products', 'products', 'product', ARRAY['name', 'cents'])")
        site.wait(phase, lambda: _change_unless_filled(site, phase), _CHANGE_SECONDS)
    return phase


def _change_unless_filled(site: _Site, phase: Phase) -> bool:
    if value(site.copy, "SELECT bool_and(compared_at IS NOT NULL) FROM consumer_copies"):
        return True
    cents = -len(phase.delays)
    started = time.perf_counter()
    site.source.execute("UPDATE products SET cents = %s WHERE id = 1", (cents,))
    has_arrived = "SELECT EXISTS (SELECT FROM products WHERE id = 1 AND cents = %s)"
    eventually(lambda: value(site.copy, has_arrived, (cents,)), poll_seconds=0.01)
    phase.delays.append(time.perf_counter() - started)
    return False


def _update(site: _Site) -> Phase:
    rows = min(site.rows, _UPDATED_ROWS)
    with site.measure(rows) as phase:
        site.source.execute(_UPDATE, (rows,))
        site.wait(phase, lambda: value(site.copy, _COUNT_UPDATED, (rows,)) == rows)
    return phase


def _resync(site: _Site, option: str, environment: Mapping[str, str], checkout: Path) -> Phase:
    """Run the command, and raise `Unavailable` unless it finds the copy correct."""
    command = ["consumer", "resync", _CONSUMER, option]
    with tempfile.TemporaryFile("w+") as log, site.measure(site.rows) as phase:
        process = subprocess.Popen(command, env=environment, cwd=checkout, stdout=log, stderr=log)

        def has_exited() -> bool:
            phase.sample_memory("command", process.pid)
            return process.poll() is not None

        try:
            site.wait(phase, has_exited)
        finally:
            process.kill()
            process.wait()
        if process.returncode:
            log.seek(0)
            raise Unavailable(f"resync {option} exited with code {process.returncode}: {log.read()}")
    return phase


def _figures(phase: Phase) -> dict[str, float]:
    """Return a phase's figures by the label of their row."""
    total = sum(phase.cpu.values())
    figures = {"elapsed, s": phase.seconds, "CPU time per row, µs": 1e6 * total / phase.rows, "CPU time, s": total}
    figures |= {f"CPU time, s: {name}": seconds for name, seconds in phase.cpu.items() if seconds}
    figures["WAL ÷ table size"] = phase.wal_ratio
    figures |= {f"peak memory, MB: {name}": peak / 1e6 for name, peak in sorted(phase.memory.items())}
    if phase.delays:
        figures["live change, ms: median"] = 1000 * statistics.median(phase.delays)
        figures["live change, ms: longest"] = 1000 * max(phase.delays)
    return figures


def _cell(values: Sequence[float]) -> str:
    """Format the median of the rounds, and their range if there are several."""
    if not values:
        return ""
    median = _number(statistics.median(values))
    if len(values) == 1:
        return median
    return f"{median} ({_number(min(values))} to {_number(max(values))})"


def _number(figure: float) -> str:
    if figure >= 100:
        return f"{figure:,.0f}"
    return f"{round(figure, 4):.3g}"


def report(rows: int, results: Mapping[str, Sequence[Phases]]) -> str:
    """Return a table with a column for each variant, given its rounds."""
    values: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for variant, rounds in results.items():
        for phases in rounds:
            for name, phase in phases.items():
                for label, figure in _figures(phase).items():
                    values[name, label][variant].append(figure)
    table = [[f"{rows:,} rows", "", *results]]
    for labels, by_variant in values.items():
        table.append([*labels, *(_cell(by_variant[variant]) for variant in results)])
    return text(table)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.copies", description=__doc__)
    parser.add_argument("checkouts", type=Path, nargs="*", help="the roots of the other checkouts")
    parser.add_argument("--rows", type=int, action="append", help="may be repeated (default: 100,000 and 1,000,000)")
    parser.add_argument("--rounds", type=int, default=1, help="default: 1")
    arguments = parser.parse_args()
    variants: dict[str, Callable[[int], Phases]] = {"this checkout": keep_copy}
    for checkout in arguments.checkouts:
        if not (checkout / "consumer/copies").is_dir():
            parser.error(f"{checkout} is not a checkout of this project with kept copies")
        variants[str(checkout)] = partial(keep_copy, checkout=checkout.resolve())
    variants["logical replication"] = replicate
    for rows in arguments.rows or _SIZES:
        results = defaultdict(list)
        for _ in range(arguments.rounds):
            for variant, run in variants.items():
                print(f"{rows:,} rows: {variant} ...", file=sys.stderr, flush=True)
                results[variant].append(run(rows))
        print(report(rows, results), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
