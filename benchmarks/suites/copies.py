"""The CPU time of a kept copy beside PostgreSQL's logical replication, for a fill and for an UPDATE of every row.

The source and the copy have a server each. The time includes both servers, Valkey, the relay and the worker, but not
the backend that executes the UPDATE. During the fill, one row is changed twice per second, and timed until the copy
has the change. Nothing is saved. Requires Linux.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

import psycopg
import redis
from psycopg import sql

from benchmarks.harness.environments import Unavailable, running
from benchmarks.harness.measure import POSTGRES_SETTINGS, VALKEY_SETTINGS, value
from benchmarks.harness.processes import cpu_seconds, memory_bytes, stat
from benchmarks.reporting.report import text
from benchmarks.suites.outboxes import OURS
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.postgres import schema
from tests.support.waiting import eventually

_TABLE = "CREATE TABLE products (id bigint PRIMARY KEY, name text, cents int)"
_ROWS = "INSERT INTO products SELECT n, repeat('x', 170), -n FROM generate_series(1, %s) n"
_UPDATE = "UPDATE products SET cents = id"
_CHECKSUM = "SELECT ARRAY[count(*), sum(hashtext(products::text))] FROM products"
_POLL_SECONDS = 0.5
_TIMEOUT_SECONDS = 1800

_Connection = psycopg.Connection[Any]


@dataclass
class Phase:
    """The cost of a fill or an UPDATE.

    Attributes:
        cpu: Seconds by process tree.
        memory: Peak bytes of the relay and the worker.
        delays: The seconds that live changes took.
    """

    seconds: float = 0.0
    cpu: dict[str, float] = field(default_factory=dict)
    memory: dict[str, int] = field(default_factory=dict)
    delays: list[float] = field(default_factory=list)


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
        self.source.execute("VACUUM ANALYZE products")
        self.source.execute("CHECKPOINT")
        self.processes = {"source": _postmaster(self.source), "copy": _postmaster(self.copy)}

    @contextmanager
    def measure(self) -> Iterator[Phase]:
        phase = Phase()
        before = self._cpu()
        started = time.perf_counter()
        yield phase
        phase.seconds = time.perf_counter() - started
        phase.cpu = {name: used - before[name] for name, used in self._cpu().items()}

    def wait(self, phase: Phase, is_done: Callable[[], object]) -> None:
        def sample() -> object:
            for name in self.processes.keys() & {"relay", "worker"}:
                phase.memory[name] = max(phase.memory.get(name, 0), memory_bytes(self.processes[name]))
            return is_done()

        eventually(sample, _TIMEOUT_SECONDS, poll_seconds=_POLL_SECONDS)

    def check(self) -> None:
        """Raise `Unavailable` unless the tables are equal."""
        if value(self.copy, _CHECKSUM) != value(self.source, _CHECKSUM):
            raise Unavailable("the copy differs from the table")

    def _cpu(self) -> dict[str, float]:
        own = [self.source.info.backend_pid, self.copy.info.backend_pid]
        return {name: cpu_seconds(pid, own) for name, pid in self.processes.items()}


def _postmaster(connection: _Connection) -> int:
    return int(stat(connection.info.backend_pid)[1])


def replicate(rows: int) -> dict[str, Phase]:
    with ExitStack() as stack:
        site = _Site(stack, rows, "logical")
        site.source.execute("CREATE PUBLICATION products FOR TABLE products")
        subscribe = sql.SQL("CREATE SUBSCRIPTION products CONNECTION {} PUBLICATION products")
        with site.measure() as fill:
            site.copy.execute(subscribe.format(site.servers[0].url))
            site.wait(fill, lambda: value(site.copy, "SELECT srsubstate = 'r' FROM pg_subscription_rel"))
        with site.measure() as update:
            site.source.execute(_UPDATE)
            site.wait(update, lambda: value(site.copy, "SELECT cents > 0 FROM products WHERE id = %s", (rows,)))
        site.check()
    return {"fill": fill, "update": update}


def keep_copy(rows: int) -> dict[str, Phase]:
    with ExitStack() as stack:
        site = _Site(stack, rows, "replica")
        _start_services(stack, site)
        with site.measure() as fill:
            site.source.execute(
                "SELECT outbox_record_changes('products', 'products', 'product', ARRAY['name', 'cents'])"
            )
            site.wait(fill, lambda: _change_unless_filled(site, fill))
        site.check()
        with site.measure() as update:
            site.source.execute(_UPDATE)
            # The events are in no particular order, and counting the copy's rows would load its server.
            site.wait(update, lambda: _is_acknowledged(site))
        site.check()
    return {"fill": fill, "update": update}


def _start_services(stack: ExitStack, site: _Site) -> None:
    valkey = stack.enter_context(ValkeyServer(settings=VALKEY_SETTINGS))
    source, copy = (server.url for server in site.servers)
    schema.upgrade(source, "outbox")
    schema.upgrade(copy, "consumer")
    command = "consumer run benchmarks.workload.kept_copy:store"
    with redis.Redis.from_url(valkey.url) as client:
        site.processes["Valkey"] = int(client.info("server")["process_id"])
    site.processes["relay"] = stack.enter_context(running("outbox relay", OURS.environment(source, valkey.url)))
    site.processes["worker"] = stack.enter_context(running(command, OURS.environment(copy, valkey.url)))
    eventually(lambda: value(site.copy, "SELECT count(*) FROM consumer_copies"), message="the worker starts")
    eventually(lambda: value(site.source, "SELECT count(*) FROM outbox_lease"), message="the relay starts")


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


def _is_acknowledged(site: _Site) -> bool:
    """Whether the relay has seen the worker acknowledge the UPDATE's last event."""
    statement = """
        SELECT last >= (SELECT max(position) FROM outbox) FROM outbox_batch WHERE seq = (SELECT acked FROM outbox_group)
    """
    return bool(site.source.execute(statement).fetchall() == [(True,)])


def report(rows: int, rounds: list[tuple[dict[str, Phase], dict[str, Phase]]]) -> str:
    table = [["", "fill", "update"]]

    def add(label: str, figure: Callable[[Phase, Phase], float], digits: int = 1) -> None:
        cells = []
        for name in ("fill", "update"):
            values = [figure(ours[name], theirs[name]) for ours, theirs in rounds]
            cells.append(
                f"{statistics.median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"
            )
        table.append([label, *cells])

    def total(phase: Phase) -> float:
        return sum(phase.cpu.values())

    add("logical replication, µs per row", lambda _, theirs: 1e6 * total(theirs) / rows)
    for part in ("source", "relay", "Valkey", "worker", "copy"):
        add(f"{part}, µs per row", lambda ours, _, part=part: 1e6 * ours.cpu[part] / rows)
    add(
        "worker and its server ÷ replication",
        lambda ours, theirs: (ours.cpu["worker"] + ours.cpu["copy"]) / total(theirs),
    )
    add("everything ÷ replication", lambda ours, theirs: total(ours) / total(theirs))
    add("logical replication, seconds", lambda _, theirs: theirs.seconds, 0)
    add("kept copy, seconds", lambda ours, _: ours.seconds, 0)
    for part in ("relay", "worker"):
        add(f"peak memory of the {part}, MB", lambda ours, _, part=part: ours.memory[part] / 1e6, 0)
    delays = [delay for ours, _ in rounds for delay in ours["fill"].delays] or [0.0]
    table.append(
        ["live changes, ms", f"median {1000 * statistics.median(delays):.0f}, longest {1000 * max(delays):.0f}", ""]
    )
    return text(table)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.copies", description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows of the table (default: 1,000,000)")
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")
    arguments = parser.parse_args()
    rounds = [(keep_copy(arguments.rows), replicate(arguments.rows)) for _ in range(arguments.rounds)]
    print(report(arguments.rows, rounds))


if __name__ == "__main__":
    main()
