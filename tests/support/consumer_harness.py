"""Run consumer processes against a private database and Redis server."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psycopg
import pytest
import redis

from outbox import Event, Job, record
from outbox.embedded import ValkeyServer
from outbox.envelope import uuid7
from outbox.transport import ListTransport
from tests.support.forkserver import Child
from tests.support.paths import ROOT
from tests.support.polling import PollingConnection
from tests.support.waiting import eventually

TOPIC, KEY = "accounts", "{accounts}"
TABLES = """
    CREATE TABLE public.effects (event_id uuid, amount numeric(20,2));
    CREATE TABLE public.accounts (id text PRIMARY KEY, balance numeric(20,2) NOT NULL);
    INSERT INTO public.accounts VALUES ('A', 0)
"""
HANDLERS = """
import itertools, os, signal, time
from pathlib import Path
from consumer import Consumer

wallet = Consumer("ledger", topics=["accounts"])
calls = itertools.count()
if barrier := os.environ.get("BARRIER"):
    Path(barrier, str(os.getpid())).touch()
    while len(os.listdir(barrier)) < 8:
        time.sleep(0.002)

if os.environ.get("GATE"):  # what a gated worker owns must not depend on how long the test takes
    from consumer.worker.running import serial
    serial.RELEASE_SECONDS = 3600

@wallet.on("credited", raw=True)
def credit(event, connection):
    with open(os.environ["STARTS"], "a") as starts:
        starts.write(f"{event.id}\\n")
    if pace := os.environ.get("PACE"):
        time.sleep(float(pace))
    until = time.monotonic() + float(os.environ.get("SPIN", "0"))
    while time.monotonic() < until:
        pass
    if str(event.id) == os.environ.get("DEADLY"):
        os.kill(os.getpid(), signal.SIGKILL)
    gate = next(calls) >= int(os.environ.get("UNGATED_CALLS", "0")) and os.environ.get("GATE")
    while gate and not Path(gate).exists():
        time.sleep(0.01)
    connection.execute("INSERT INTO public.effects VALUES (%s, 1)", (event.id,))
    connection.execute("UPDATE public.accounts SET balance = balance + 1 WHERE id = 'A'")
    connection.execute("SELECT pg_sleep(%s)", (os.environ.get("SLEEP", "0"),))
"""
#: The start of a handler module whose ``consumer run`` omits the startup checks, which cost a third of a short run.
NO_STARTUP_CHECKS = """
import consumer.cli.services
assert consumer.cli.services.examine_all
consumer.cli.services.examine_all = lambda *_: []
"""


def credit() -> Event:
    return Event(topic=TOPIC, type="credited", payload={"amount": "1.00"}, key="A")


def fields(number: int) -> dict[bytes, bytes]:
    return {b"id": str(uuid7()).encode(), b"type": b"credited", b"subject": b"A", b"data": b"{}"}


class Process(Child):
    """A child process. `may_end` is set once the test signals it to exit or waits for it."""

    may_end = False

    def send_signal(self, sig: int) -> None:  # kill and terminate call this
        self.may_end = self.may_end or sig not in (signal.SIGSTOP, signal.SIGCONT)
        super().send_signal(sig)

    def wait(self, timeout: float | None = None) -> int:
        self.may_end = True
        return super().wait(timeout)


class ConsumerHarness:
    """A private database and Redis server, and the processes that use them.

    Args:
        startup_checks: Whether the consumers run their startup checks.

    Attributes:
        tracebacks: The number of tracebacks allowed in the output.
    """

    tracebacks = 0

    def __init__(
        self, database_url: str, redis_url: str, folder: Path, stack: ExitStack, *, startup_checks: bool = True
    ) -> None:
        self.database_url, self.redis_url, self.folder = database_url, redis_url, folder
        self._preamble = "" if startup_checks else NO_STARTUP_CHECKS
        self.redis: Any = stack.enter_context(redis.Redis.from_url(redis_url))
        self.polling = stack.enter_context(closing(PollingConnection(database_url)))
        self.starts = folder / "starts"
        self.starts.touch()
        self.hand_out(HANDLERS)
        with self.connect() as connection:
            connection.execute(TABLES)
        self._stack = stack
        self._processes: list[Process] = []

    def hand_out(self, handlers: str) -> None:
        """Set the handler module for processes started after this call."""
        (self.folder / "shop.py").write_text(self._preamble + handlers)

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(self.database_url, autocommit=True)

    def run(self, *command: str, before: Sequence[str] = (), **environment: str) -> Process:
        """Start a process that is killed at teardown. `before` is an optional wrapper command."""
        clean = {n: v for n, v in os.environ.items() if not n.startswith(("CONSUMER_", "OUTBOX_"))}
        settings = {
            "DATABASE_URL": self.database_url, "REDIS_URL": self.redis_url, "STARTS": str(self.starts),
            "PYTHONPATH": f"{ROOT}:{self.folder}", "CONSUMER_CLAIM_SECONDS": "0.5", "CONSUMER_CHECK_SECONDS": "0.2",
            "CONSUMER_BLOCK_SECONDS": "0.2", "CONSUMER_BACKOFF_MAX_SECONDS": "0.3", "OUTBOX_BACKOFF_MAX_SECONDS": "0.3",
            "OUTBOX_CHECK_SECONDS": "0.2",
        }  # fmt: skip
        with (self.folder / "output").open("ab") as sink:
            process = Process(
                [*before, sys.executable, "-m", *command],
                env=clean | settings | environment,
                cwd=self.folder,
                stdout=sink,
                stderr=sink,
            )
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        self._processes.append(process)
        return process

    def consumer(self, **environment: str) -> Process:
        return self.run("consumer", "run", "shop:wallet", **environment)

    def ready(self, number: int, timeout_seconds: float = 60) -> None:
        """Wait until `number` consumers have logged their start."""
        eventually(lambda: self.output().count("consumer ledger started") >= number, timeout_seconds)

    def blocked(self) -> int:
        """Return the number of consumers in a blocking read."""
        return int(self.redis.info("clients")["blocked_clients"])

    def add(self, number: int) -> None:
        with self.redis.pipeline(transaction=False) as pipeline:
            for n in range(number):
                pipeline.xadd(KEY, fields(n))
            pipeline.execute()

    def record(self, number: int) -> set[str]:
        """Record `number` events in one transaction and return their IDs."""
        events = [credit() for _ in range(number)]
        with psycopg.connect(self.database_url) as connection:
            record(connection, *events)
        return {str(event.id) for event in events}

    def state(self) -> tuple[int, int, int, int]:
        """Return the counts of effects, distinct events and ledger rows, and the balance."""
        [row] = self.polling.rows(
            "SELECT (SELECT count(*) FROM public.effects), (SELECT count(DISTINCT event_id) FROM public.effects), "
            "(SELECT count(*) FROM public.processed_messages), (SELECT balance FROM public.accounts)"
        )
        return row[0], row[1], row[2], int(row[3])

    def pending(self) -> int:
        try:
            return int(self.redis.xpending(KEY, "ledger")["pending"])
        except redis.ResponseError:
            return -1

    def owners(self) -> Counter[bytes]:
        """Return the number of pending deliveries per worker."""
        return Counter(entry["consumer"] for entry in self.redis.xpending_range(KEY, "ledger", "-", "+", 1000))

    def unread(self) -> int:
        """Return the number of entries that the group has not read."""
        (group,) = self.redis.xinfo_groups(KEY)
        return len(self.redis.xrange(KEY, min=b"(" + group["last-delivered-id"]))

    def at_first(self, most: int) -> int:
        """Return how many of `most` available deliveries a new worker fetches in its first read."""
        return most

    def leave(self, number: int) -> None:
        """Add `number` deliveries that are pending for a worker that crashed a minute ago."""
        self.add(number)
        self.redis.xgroup_create(KEY, "ledger", "0")
        self.redis.xreadgroup("ledger", "dead", {KEY: ">"}, count=number)
        self.redis.xclaim(KEY, "ledger", "dead", 0, [i for i, _ in self.redis.xrange(KEY)], idle=60_000, justid=True)

    def expire_claims(self) -> None:
        """Make every claim a day old."""
        for entry in self.redis.xpending_range(KEY, "ledger", "-", "+", 1000):
            self.redis.xclaim(KEY, "ledger", entry["consumer"], 0, [entry["message_id"]], idle=86_400_000, justid=True)

    def delivered(self) -> list[int]:
        """Return the delivery count of each pending delivery."""
        return [entry["times_delivered"] for entry in self.redis.xpending_range(KEY, "ledger", "-", "+", 1000)]

    def dead(self) -> int:
        """Return the number of dead letters."""
        [(count,)] = self.polling.rows("SELECT count(*) FROM public.dead_letters")
        return count

    def waiting(self) -> int:
        """Return the number of scheduled retries."""
        [(count,)] = self.polling.rows("SELECT count(*) FROM public.message_failures")
        return count

    def settled(self, number: int, timeout_seconds: float = 60) -> None:
        """Wait until `number` events are applied exactly once and none is pending or dead-lettered."""
        eventually(lambda: self.state()[1] >= number, timeout_seconds, self.output()[-2000:])
        eventually(lambda: self.pending() == 0)
        assert self.state() == (number,) * 4
        assert self.dead() == 0

    def all_is_well(self) -> None:
        """Assert that no process exited unexpectedly or logged an unexpected traceback."""
        ended = [(process.args, process.poll()) for process in self._processes if not process.may_end]
        assert not [found for found in ended if found[1] is not None], (ended, self.output()[-2000:])
        assert self.output().count("Traceback") <= self.tracebacks, self.output()[-5000:]

    def output(self) -> str:
        found = self.folder / "output"
        return found.read_text() if found.exists() else ""


class QueueHarness(ConsumerHarness):
    """The harness for jobs. Running jobs count as pending; ready and delayed jobs count as unread."""

    base = "{queue/accounts}"

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.lists = ListTransport(self.redis)

    def hand_out(self, handlers: str) -> None:
        """Set the handler module, converting its event handlers to job handlers."""
        text = re.sub(r"@wallet\.on(_batch)?\(", "@wallet.job(", handlers.replace("topics=", "queues="))
        super().hand_out(text)

    def add(self, number: int) -> None:
        self.lists.enqueue([job() for _ in range(number)])

    def record(self, number: int) -> set[str]:
        jobs = [job() for _ in range(number)]
        with psycopg.connect(self.database_url) as connection:
            record(connection, *jobs)
        return {str(each.id) for each in jobs}

    def pending(self) -> int:
        return int(self.redis.hlen(f"{self.base}:processing"))

    def owners(self) -> Counter[bytes]:
        return Counter(self.redis.hvals(f"{self.base}:processing"))

    def unread(self) -> int:
        ready = sum(self.redis.llen(f"{self.base}:ready:{name}") for name in ("high", "normal", "low"))
        return int(ready + self.redis.zcard(f"{self.base}:delayed"))

    def blocked(self) -> int:
        return len(self.redis.pubsub_channels("*:wake"))

    def at_first(self, most: int) -> int:
        return 1

    def leave(self, number: int) -> None:
        self.add(number)
        self.lists.open("ledger", ["queue/accounts"])
        taken = self.lists.read("ledger", "dead", ["queue/accounts"], number, 0)
        for delivery in taken:  # expire the one-minute claims
            self.redis.zincrby(f"{self.base}:claims", -60_000, delivery.receipt.partition(":")[0])

    def expire_claims(self) -> None:
        claims = f"{self.base}:claims"
        for job_id in self.redis.zrange(claims, 0, -1):
            self.redis.zadd(claims, {job_id: -86_400_000}, xx=True, incr=True)

    def delivered(self) -> list[int]:
        found = [*self.lists.jobs("accounts", "running", 1000), *self.lists.jobs("accounts", "ready", 1000)]
        return [each.count for each in found]

    def statuses(self) -> Counter[str]:
        (queue,) = self.lists.queues()
        return Counter({status: number for status, number in queue.counts.items() if number})


def job(**fields: Any) -> Job:
    return Job(queue="accounts", type="credited", payload={"amount": "1.00"}, key="A", **fields)


def start_counts(site: ConsumerHarness) -> Counter[str]:
    """Return the number of handler calls per event ID."""
    return Counter(site.starts.read_text().split())


def logged(site: ConsumerHarness, action: str) -> list[dict[str, Any]]:
    """Return the log records with this action, from processes that log JSON."""
    records = [json.loads(line) for line in site.output().splitlines() if line.startswith("{") and line.endswith("}")]
    return [each for each in records if each.get("action") == action]


def hold_several_jobs(site: ConsumerHarness, name: str, gate: Path, number: int) -> None:
    """Add `number` jobs, and block worker `name` in the first while it holds several others."""

    def held() -> int:
        total = site.state()[0] + site.pending() + site.unread() + 50
        gate.touch()
        site.add(50)  # a worker fetches several jobs only after measuring that they are fast
        eventually(lambda: site.state()[0] == total and site.pending() == site.unread() == 0)
        gate.unlink()
        site.add(number)
        eventually(lambda: len(start_counts(site)) == total + 1)
        return site.owners()[name.encode()]

    eventually(lambda: held() >= min(number, 4))


#: Harnesses for tests that apply to both events and jobs.
SITES = {"stream": ConsumerHarness, "queue": QueueHarness}
both = pytest.mark.parametrize("site", SITES, indirect=True)


@pytest.fixture
def site(
    database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[ConsumerHarness]:
    with ExitStack() as stack:
        found = SITES[getattr(request, "param", "stream")](database_url, own_valkey().url, tmp_path, stack)
        yield found
        found.all_is_well()
