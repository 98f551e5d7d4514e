"""The payment workload, implemented both naively and with this library.

Applying a payment inserts its name into ``effect``. The table has no unique constraint, so row counts reveal both
lost and duplicated payments.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import psycopg
import redis

from consumer import Consumer, Envelope
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.errors import TransportUnavailable
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.telemetry import Observer

TOPIC, STREAM, GROUP = "payments", "{payments}", "wallet"  #: the relay publishes TOPIC to the key STREAM
WAIT_SECONDS = 120.0  #: timeout of each wait, long enough for a heavily loaded machine
EFFECT = "CREATE TABLE effect (name text NOT NULL)"


class ScenarioError(Exception):
    """A wait timed out, or a failure was not injected as intended."""


def wait_for(description: str, condition: Callable[[], object]) -> None:
    """Poll until the condition is true. Raise `ScenarioError` on timeout."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise ScenarioError(f"timed out after {WAIT_SECONDS:.0f} s waiting for {description}")
        time.sleep(0.002)


def payments(number: int, first: int = 1) -> list[str]:
    """Return consecutive payment names, such as ``payment-1``."""
    return [f"payment-{n}" for n in range(first, first + number)]


@dataclass(frozen=True)
class PaymentSystem:
    """Payment operations on one database and one Redis or Valkey server. Can be pickled for a child process."""

    database_url: str
    redis_url: str

    @cached_property
    def redis(self) -> Any:
        """The Redis client. Typed as Any because redis-py's annotations mix sync and async return types."""
        return redis.Redis.from_url(self.redis_url, decode_responses=True, socket_timeout=WAIT_SECONDS)

    def database(self) -> psycopg.Connection[Any]:
        """Open a connection in autocommit mode."""
        return psycopg.connect(self.database_url, autocommit=True)

    def __reduce__(self) -> tuple[type[PaymentSystem], tuple[str, str]]:
        return PaymentSystem, (self.database_url, self.redis_url)  # the cached client cannot be pickled

    # Naive implementation

    def apply(self, names: Iterable[str]) -> None:
        """Apply the payments in one transaction."""
        with self.database() as database, database.transaction(), database.cursor() as cursor:
            cursor.executemany("INSERT INTO effect VALUES (%s)", [(name,) for name in names])

    def add(self, names: Iterable[str], **options: Any) -> None:
        """Add payments directly to the stream, like a service without an outbox."""
        pipeline = self.redis.pipeline(transaction=False)
        for name in names:
            pipeline.xadd(STREAM, {"name": name}, **options)
        pipeline.execute()

    def create_group(self) -> None:
        """Create the consumer group."""
        self.redis.xgroup_create(STREAM, GROUP, id="0", mkstream=True)

    def read(self, count: int, worker: str = "w1") -> dict[str, str]:
        """Read new entries and return their payment names by entry ID."""
        found = self.redis.xreadgroup(GROUP, worker, {STREAM: ">"}, count=count)
        return {entry: fields["name"] for _, entries in found for entry, fields in entries}

    def claim(self, worker: str) -> dict[str, str]:
        """Claim entries that have been idle for 50 ms and return their payment names by entry ID."""
        _, entries, *_ = self.redis.xautoclaim(STREAM, GROUP, worker, min_idle_time=50)
        return {entry: fields["name"] for entry, fields in entries}

    def drain(self) -> None:
        """Apply and acknowledge all unread entries."""
        with suppress(redis.ResponseError):  # the group already exists
            self.create_group()
        while entries := self.read(1000):
            self.apply(entries.values())
            self.redis.xack(STREAM, GROUP, *entries)

    # Outbox implementation

    def record(self, names: Iterable[str], connection: psycopg.Connection[Any] | None = None) -> None:
        """Record payments in the outbox, in the transaction of `connection` or in a new one."""
        events = [Event(topic=TOPIC, type="payment.received", key=name, payload={}) for name in names]
        with ExitStack() as stack:
            if connection is None:
                connection = stack.enter_context(self.database())
                stack.enter_context(connection.transaction())
            for first in range(0, len(events), 1000):  # `record` accepts at most 1,000 events per call
                record(connection, *events[first : first + 1000])

    def relay_settings(self, **settings: Any) -> RelaySettings:
        """Return settings that make the relay check and trim streams in every iteration."""
        intervals: dict[str, Any] = {"check_seconds": 0.001, "trim_seconds": 0.001}
        return RelaySettings(**(self._urls() | intervals | settings))

    def _urls(self) -> dict[str, Any]:
        return {"database_url": self.database_url, "redis_url": self.redis_url}

    @contextmanager
    def relay(self, **settings: Any) -> Iterator[Callable[[], None]]:
        """Yield a function that runs a relay until it has caught up."""
        relay = Relay(self.relay_settings(**settings))

        def publish() -> None:
            def caught_up() -> bool:
                with suppress(TransportUnavailable):  # the relay reconnects in the next iteration
                    counts = relay.run_once()
                    return not (counts.sealed or counts.repaired or counts.behind)
                return False

            wait_for("the relay to catch up", caught_up)

        try:
            yield publish
        finally:
            relay.close()

    def consume(self, *arguments: Any, **settings: Any) -> None:
        """Run a `worker` until its group has acknowledged every entry."""
        with self.worker(*arguments, **settings) as worker:
            self.run_until_drained(worker)

    def run_until_drained(self, worker: Worker) -> None:
        wait_for("the worker to drain the stream", lambda: not worker.run_once() and self.is_drained())

    @contextmanager
    def worker(
        self,
        before_commit: Callable[[str], None] | None = None,
        observer: Observer | None = None,
        **settings: Any,
    ) -> Iterator[Worker]:
        """Yield a worker that applies payments.

        Args:
            before_commit: Called in the handler after the payment is inserted.
            observer: Receives measurements, including one between the commit and the acknowledgement.
        """
        consumer = Consumer(GROUP, topics=[TOPIC])

        @consumer.on("payment.received", raw=True)
        def handle(event: Envelope, connection: psycopg.Connection[Any]) -> None:
            connection.execute("INSERT INTO effect VALUES (%s)", (event.key,))
            if before_commit and event.key:
                before_commit(event.key)

        intervals: dict[str, Any] = {"block_seconds": 0.02, "claim_seconds": 0.05, "check_seconds": 0.05}
        worker = Worker(consumer, ConsumerSettings(**(self._urls() | intervals | settings)), observer=observer)
        try:
            yield worker
        finally:
            worker.close()

    def is_drained(self) -> bool:
        """Return whether the group has read and acknowledged every entry."""
        last = self.redis.xinfo_stream(STREAM)["last-generated-id"]
        (group,) = self.redis.xinfo_groups(STREAM)
        return bool(group["last-delivered-id"] == last and group["pending"] == 0)

    # Results

    def expect_length(self, entries: int) -> None:
        """Verify an injected data loss: raise `ScenarioError` unless the stream has this length."""
        if (left := self.redis.xlen(STREAM)) != entries:
            raise ScenarioError(f"the stream has {left} entries instead of {entries}")

    def outcome(self, number: int) -> str:
        """Summarize the result for `number` payments: ``3 of 10 lost``, ``1 of 10 twice`` or ``all 10 once``."""
        with self.database() as database:
            row = database.execute("SELECT count(DISTINCT name), count(*) FROM effect").fetchone()
        assert row is not None
        lost, twice = number - row[0], row[1] - row[0]
        found = [
            f"{count:,} of {number:,} {description}"
            for count, description in ((lost, "lost"), (twice, "twice"))
            if count
        ]
        return " and ".join(found) or f"all {number:,} once"
