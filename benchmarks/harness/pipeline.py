"""Set up one outbox library on a round's servers, for the suites that run its relay and consumer as processes."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
import redis
from psycopg.conninfo import conninfo_to_dict

from benchmarks.harness.environments import Library, Unavailable, running
from benchmarks.harness.measure import Bench, Measurement, value
from benchmarks.workload.wallet import AMOUNT

#: A library that makes no progress for this long is considered stalled.
_STALL_SECONDS = 15.0

#: Commits one event after each of the given delays, in seconds from the call. Returns the Unix time of each COMMIT.
Produce = Callable[[list[float]], list[float]]


@dataclass(frozen=True, eq=False)
class Pipeline:
    """A library with its own database and an empty Redis. Its adapter implements `benchmarks.workload.cli`."""

    library: Library
    environment: dict[str, str]
    db: psycopg.Connection[Any]
    client: redis.Redis

    def call(self, *arguments: str) -> None:
        """Run a command of the adapter to its end."""
        self.library.call(self.environment, *arguments)

    def running(self, command: str, **variables: str) -> AbstractContextManager[int]:
        """Run a command of the adapter during the block, with further variables, and yield its process ID."""
        return running(f"python3 -m {self.library.module} {command}", self.environment | variables, self.library.root)

    @contextmanager
    def producer(self) -> Iterator[Produce]:
        """Keep a producer connected during the block, so that no measurement includes its startup."""
        command = ["python3", "-m", self.library.module, "produce"]
        with subprocess.Popen(
            command,
            env=self.environment,
            cwd=self.library.root,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process:

            def produce(delays: list[float]) -> list[float]:
                assert process.stdout is not None
                print(json.dumps(delays), file=process.stdin, flush=True)
                reply = process.stdout.readline()
                if not reply:
                    raise Unavailable("the producer failed")
                commit_times: list[float] = json.loads(reply)
                return commit_times

            yield produce

    def published(self) -> int:
        return sum(self.client.xlen(stream) for stream in self.client.scan_iter(_type="STREAM"))

    def applied(self) -> int:
        return int(value(self.db, "SELECT sum(balance) / %s FROM wallet", (AMOUNT,)))

    def redis_commands(self) -> int:
        """Return the number of commands that the server has executed, including those inside scripts."""
        return int(self.client.info("stats")["total_commands_processed"])


@contextmanager
def deploy(bench: Bench, library: Library, **variables: str) -> Iterator[Pipeline]:
    """Create the library's tables and the wallets. `variables` configure its adapter.

    Raises:
        Unavailable: The library cannot be installed or set up.
    """
    server = conninfo_to_dict(bench.postgres)
    postgres = f"postgresql://{server['user']}@{server['host']}:{server['port']}/pipeline"
    environment = library.environment(postgres, bench.valkey, **variables)
    with psycopg.connect(bench.postgres, autocommit=True) as admin, redis.Redis.from_url(bench.valkey) as client:
        client.flushall()  # the server is dedicated to this round
        admin.execute("CREATE DATABASE pipeline")
        try:
            with psycopg.connect(postgres, autocommit=True) as db:
                pipeline = Pipeline(library, environment, db, client)
                pipeline.call("setup")
                yield pipeline
        finally:
            admin.execute("DROP DATABASE pipeline WITH (FORCE)")


def poll_progress(count: Callable[[], int], target: int, interval: float = 0.002) -> Iterator[tuple[int, float]]:
    """Yield each new count with its time, until it reaches `target` or stalls.

    Polling loads the servers, so the interval grows to 1% of the elapsed time, which also bounds the timing error.
    """
    started = time.perf_counter()
    deadline = started + _STALL_SECONDS
    last = 0
    while last < target and time.perf_counter() < deadline:
        found = count()
        now = time.perf_counter()
        if not last:
            started = now
        if found != last:
            last = found
            deadline = now + _STALL_SECONDS
            yield found, now
        time.sleep(max(interval, (now - started) / 100))


def measure_progress(measurement: Measurement, count: Callable[[], int], target: int) -> int:
    """Measure from the first observed progress to the last, excluding process startup. Return the final count."""
    found = first = 0
    started = 0.0
    for found, now in poll_progress(count, target):
        if not first:
            first = found
            started = now
            measurement.restart()
        measurement.events = found - first
        measurement.seconds = now - started
    return found


def wait_until_applied(pipeline: Pipeline, count: int) -> None:
    """Wait for `count` effects in total.

    Raises:
        Unavailable: The library stalled.
    """
    applied = max((found for found, _ in poll_progress(pipeline.applied, count, interval=0.02)), default=0)
    if applied < count:
        raise Unavailable(f"{count - applied} not applied")
