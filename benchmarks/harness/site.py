"""Run the services of `benchmarks.workload.flow`, each with its own PostgreSQL server, for the ``recovery`` suite."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, LiteralString

import psycopg

from benchmarks.harness.audit import Audit, Effect, Sent, audit
from benchmarks.harness.environments import ROOT, Library
from benchmarks.harness.topologies import Standalone
from outbox.embedded import PostgresServer
from outbox.postgres import schema
from tests.support.bouncer import Bouncer
from tests.support.waiting import eventually

KINDS = ("plain", "key", "latest", "task")
_WORKLOAD = Library("benchmarks.workload.flow")
_TIMEOUT_SECONDS = 180.0
_SENT = "CREATE TABLE sent (number int, kind text, key text, at float8 DEFAULT extract(epoch FROM clock_timestamp()))"
_EFFECTS = (
    "CREATE TABLE effects (number int, kind text, pid int, at float8 DEFAULT extract(epoch FROM clock_timestamp()))"
)

Process = subprocess.Popen[bytes]


class Site:
    """The servers and processes, which `stack` stops. Each worker runs all four consumers.

    `relays` and `workers` list the oldest first. With `pooled`, they reach PostgreSQL through PgBouncer.
    """

    def __init__(self, stack: ExitStack, redis: Standalone, *, pooled: bool) -> None:
        self.redis = redis
        self.control = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="outbox-recovery-")))
        self.producer_postgres = stack.enter_context(PostgresServer())
        self.consumer_postgres = stack.enter_context(PostgresServer())
        self.poolers: list[Bouncer] = []
        self.relays: list[Process] = []
        self.workers: list[Process] = []
        self._stack = stack
        self._worker_settings: dict[str, str] = {}
        self._relay_url = self._pool(self.producer_postgres) if pooled else self.producer_postgres.url
        self._worker_url = self._pool(self.consumer_postgres) if pooled else self.consumer_postgres.url
        schema.upgrade(self.producer_postgres.url, "outbox")
        schema.upgrade(self.consumer_postgres.url, "consumer")
        _query(self.producer_postgres, _SENT)
        _query(self.consumer_postgres, _EFFECTS)
        self._producer = self._start("producer", [sys.executable, "-m", _WORKLOAD.module], self.producer_postgres.url)

    def _pool(self, server: PostgresServer) -> str:
        """Start a PgBouncer with the manual's settings, and return the database's URL through it."""
        pooler = self._stack.enter_context(Bouncer(server.url, pool_size=20, server_login_retry="1"))
        self.poolers.append(pooler)
        return pooler.through(server.url)

    # --- processes ---

    def run(self, *, relays: int = 1, workers: int = 1, processes: int = 1, retry_on: bool = False) -> None:
        """Start or stop processes to match the arguments, and produce events until all workers apply them."""
        settings = {"CONSUMER_PROCESSES": str(processes), "RETRY_ON": "1" if retry_on else ""}
        reusable_workers = workers if settings == self._worker_settings else 0
        self._worker_settings = settings
        for process in self.relays[relays:] + self.workers[reusable_workers:]:
            self.stop(process)
        while len(self.relays) < relays:
            self.start_relay()
        while len(self.workers) < workers:
            self.start_worker()
        self.produce()
        query = "SELECT count(DISTINCT kind), count(DISTINCT pid) FROM effects WHERE at > %s"
        now = time.time()
        expected = [(len(KINDS), workers * processes)]
        self._wait(lambda: _query(self.consumer_postgres, query, now) == expected, "every worker applies events")
        self.wait_for_events(before=now)

    def start_relay(self) -> None:
        """Start a relay, and wait until it has finished its imports."""
        log = self.control / "relay.log"
        size = log.stat().st_size if log.exists() else 0
        self.relays.append(self._start("relay", ["outbox", "relay"], self._relay_url))
        self._wait(lambda: log.stat().st_size > size, "the relay starts", poll_seconds=0.02)

    def start_worker(self) -> None:
        """Start a worker, and wait until it has finished its imports."""
        before = self.imports()
        command = ["consumer", "run", *(f"{_WORKLOAD.module}:{kind}" for kind in KINDS)]
        self.workers.append(self._start("worker", command, self._worker_url, **self._worker_settings))
        self.wait_for_import(before)

    def imports(self) -> int:
        """Count the processes that have imported the consumers."""
        return len(list(self.control.glob("imported-*")))

    def wait_for_import(self, before: int) -> None:
        self._wait(lambda: self.imports() > before, "a worker starts", poll_seconds=0.02)

    def _start(self, name: str, command: list[str], postgres: str, **variables: str) -> Process:
        environment = _WORKLOAD.environment(postgres, self.redis.url, CONTROL=str(self.control), **variables)
        with (self.control / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                command, env=environment, cwd=ROOT, stdout=log, stderr=log, start_new_session=True
            )
        self._stack.callback(_kill_group, process)
        return process

    def stop(self, process: Process, number: signal.Signals = signal.SIGTERM) -> None:
        """Signal a relay or worker, and wait until it exits."""
        process.send_signal(number)
        process.wait(_TIMEOUT_SECONDS)
        self.relays = [relay for relay in self.relays if relay is not process]
        self.workers = [worker for worker in self.workers if worker is not process]

    def lane_owner(self) -> int:
        """Return the ID of the process that applied the latest `Order.KEY` event."""
        [(pid,)] = _query(self.consumer_postgres, "SELECT pid FROM effects WHERE kind = 'key' ORDER BY at DESC LIMIT 1")
        return int(pid)

    def hang_handlers(self, pid: int) -> None:
        """Make a handler of each consumer hang in this process."""
        (self.control / f"hang-{pid}").touch()
        self._wait(
            lambda: len(list(self.control.glob(f"hanging-{pid}-*"))) == len(KINDS), "every consumer gets an event"
        )

    def kill_worker(self, pid: int) -> None:
        """Kill a worker, or a child of a supervisor."""
        if worker := next((worker for worker in self.workers if worker.pid == pid), None):
            self.stop(worker, signal.SIGKILL)
        else:
            os.kill(pid, signal.SIGKILL)

    # --- events ---

    def produce(self) -> None:
        (self.control / "producing").touch()

    def drain(self) -> None:
        """Pause the producer, and wait for its events."""
        (self.control / "producing").unlink()
        self.wait_for_events(before=float("inf"))

    def wait_for_events(self, *, before: float) -> None:
        """Wait until the events that were committed before that time are applied or dead-lettered."""

        def are_settled() -> bool:
            return sum(event.at < before for event in self.audit().missing) <= self.dead_letters()

        self._wait(are_settled, "no event is missing", poll_seconds=0.5)

    def audit(self) -> Audit:
        sent = _query(self.producer_postgres, "SELECT number, kind, key, at FROM sent")
        effects = _query(self.consumer_postgres, "SELECT number, at FROM effects")
        return audit([Sent(*row) for row in sent], [Effect(*row) for row in effects])

    def dead_letters(self) -> int:
        [(count,)] = _query(self.consumer_postgres, "SELECT count(*) FROM dead_letters")
        return int(count)

    def _wait(self, condition: Callable[[], bool], message: str, *, poll_seconds: float = 0.2) -> None:
        """Wait for the condition, but fail at once if a process has exited by itself."""

        def holds() -> bool:
            for process in (self._producer, *self.relays, *self.workers):
                assert process.poll() is None, process
            return condition()

        eventually(holds, _TIMEOUT_SECONDS, message, poll_seconds=poll_seconds)

    def logs(self) -> str:
        """Return the end of each kind of process's output."""
        return "\n".join(f"{log.name}:\n{log.read_text()[-3000:]}" for log in sorted(self.control.glob("*.log")))


def _query(server: PostgresServer, query: LiteralString, *parameters: float) -> list[tuple[Any, ...]]:
    """Run a statement on a new connection, which no earlier restart has broken."""
    with psycopg.connect(server.url, autocommit=True) as connection:
        cursor = connection.execute(query, parameters)
        return cursor.fetchall() if cursor.description else []


def _kill_group(process: Process) -> None:
    if process.returncode is None:  # once a process is reaped, its ID can be reused
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
