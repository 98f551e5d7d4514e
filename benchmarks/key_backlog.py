"""The cost of a long backlog of one `Order.KEY` key, in one consumer process. Requires Linux (/proc).

The stream holds the key's first event, its backlog, and then one event of each of 20 other keys. The key is either
*blocked*, because its first event is dead-lettered, or *hot*, because each of its events takes 50 ms.

* Parking is timed from the start of the first event's handler until the other keys are applied.
* Release is timed from the discarding of the dead letter until the backlog is applied. *First event* is the part of
  that time until the first commit.

The backlog is a tenth of ``--events``, then ``--events``. *Relative cost* is the time per event of the larger backlog
divided by that of the smaller. The baseline is the `on_batch` handler of `benchmarks.consumer`.

The targets are a parking ratio of at least 1/3, a relative cost of at most 1.5, and a peak below 256 MiB (268 MB).
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg
import redis

from benchmarks.consumer import WARMUP_EVENTS, create_tables, credit_many, fill
from benchmarks.measure import Bench, Measurement, value
from benchmarks.peers import completions
from benchmarks.peers.environments import Library, running
from benchmarks.peers.key_backlog_ours import KEY, TOPIC, app
from benchmarks.processes import peak_resident_bytes
from consumer import Consumer
from consumer.ledger.operator.actions import OperatorActions
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.cli.commands import tune_gc
from outbox.postgres import schema

#: Cause of the backlog, and concurrency.
_GROUPS = (("blocked", 1), ("blocked", 20), ("hot", 20))
_OTHER_KEYS = 20
#: The deadline of each step is a constant plus an allowance per event of the backlog.
_DEADLINE_SECONDS, _DEADLINE_SECONDS_PER_EVENT = 60.0, 0.005
_POLL_SECONDS = 0.01
_LIBRARY = Library("key_backlog_ours")


def run(bench: Bench) -> None:
    """Measure one round.

    Raises:
        AssertionError: A step missed its deadline, or an event was lost, repeated or reordered.
    """
    _measure_baseline(bench)
    small, large = max(1, bench.events // 10), bench.events
    for cause, concurrency in bench.order(_GROUPS):
        found = {size: _measure(bench, cause, concurrency, size) for size in bench.order([small, large])}
        for of_small, of_large in zip(found[small], found[large], strict=True):
            of_large.details["relative_cost"] = of_small.rate / of_large.rate


def _measure_baseline(bench: Bench) -> None:
    tune_gc()  # as the CLI does in the other variants
    consumer = Consumer("batch", topics=["batch"])
    consumer.on_batch("payment.received", raw=True)(credit_many)
    settings = ConsumerSettings(database_url=bench.postgres, redis_url=bench.valkey)  # type: ignore[arg-type]  # strings are accepted
    with psycopg.connect(bench.postgres, autocommit=True) as db, redis.Redis.from_url(bench.valkey) as client:
        create_tables(bench, db)
        count = max(1000, bench.events)
        fill(client, "batch", count)
        with closing(Worker(consumer, settings)) as worker:
            warm = 0
            while warm < WARMUP_EVENTS:
                warm += sum(worker.run_once().values())
            with bench.measure("on_batch handler", role="baseline") as measurement:
                while measurement.events < count - warm:
                    measurement.events += sum(worker.run_once().values())
        assert value(db, "SELECT sum(balance) FROM wallet") == 5000 * count, "balances do not match the events"


def _measure(bench: Bench, cause: str, concurrency: int, size: int) -> list[Measurement]:
    """Measure parking and, for a blocked key, release."""
    group = f"{cause} key, concurrency {concurrency}"
    command = (
        f"python3 -m consumer run benchmarks.peers.{_LIBRARY.module}:app --concurrency {concurrency} "
        "--log-level warning"
    )
    with (
        _empty_servers(bench) as url,
        psycopg.connect(url, autocommit=True) as db,
        tempfile.NamedTemporaryFile() as log,
        ExitStack() as processes,
    ):
        backlog = _Backlog(db, size)
        environment = _LIBRARY.environment(url, bench.valkey, CAUSE=cause, COMPLETIONS=log.name)
        bench.excluded.append(processes.enter_context(running("python3 -m outbox relay", environment)))
        backlog.publish(bench.valkey)

        # `bench.measure` starts with a checkpoint, during which the worker must not read.
        with bench.measure(f"{group}: park {size:,}") as parking:
            parking.process = processes.enter_context(running(command, environment))
            backlog.wait("the first event", lambda: completions.count(Path(log.name)) > 0)
            parking.restart()
            backlog.wait("the other keys", lambda: backlog.other_keys_applied() >= _OTHER_KEYS)
            _, started = completions.read(Path(log.name))[0]
            parking.events, parking.seconds = size, time.monotonic() - started
            parking.details["peak_resident_mb"] = peak_resident_bytes(parking.process) / 1e6
        if cause == "hot":
            applied = backlog.applied()
            assert applied == list(range(len(applied))), "the hot key's events were lost, repeated or reordered"
            measurements = [parking]
        else:
            measurements = [parking, _measure_release(bench, f"{group}: release {size:,}", backlog, parking.process)]
        backlog.verify_other_keys()
    return measurements


def _measure_release(bench: Bench, label: str, backlog: _Backlog, worker: int) -> Measurement:
    backlog.wait("parking", lambda: value(backlog.db, "SELECT count(*) FROM message_failures") == backlog.size)
    assert not backlog.applied(), "events overtook the dead letter"
    with bench.measure(label) as release:
        release.process = worker
        release.restart()
        started = time.monotonic()
        backlog.discard_dead_letter()
        backlog.wait("the first released event", lambda: backlog.is_applied(1))
        release.details["first_event_ms"] = 1000 * (time.monotonic() - started)
        backlog.wait("the last released event", lambda: backlog.is_applied(backlog.size))
        release.events = backlog.size
        release.details["peak_resident_mb"] = peak_resident_bytes(worker) / 1e6
    assert backlog.applied() == list(range(1, backlog.size + 1)), "released events were lost, repeated or reordered"
    return release


@contextmanager
def _empty_servers(bench: Bench) -> Iterator[str]:
    """Empty Valkey and yield the URL of a new database, so that no variant inherits rows or planner statistics."""
    url = urlsplit(bench.postgres)._replace(path="/key_backlog").geturl()
    with psycopg.connect(bench.postgres, autocommit=True) as db, redis.Redis.from_url(bench.valkey) as client:
        client.flushall()
        db.execute("CREATE DATABASE key_backlog")
        try:
            schema.upgrade(url, "outbox")
            schema.upgrade(url, "consumer")
            yield url
        finally:
            db.execute("DROP DATABASE key_backlog WITH (FORCE)")


@dataclass(frozen=True)
class _Backlog:
    """The events of one variant, numbered in stream order.

    Warm-up events are negative, the key's first event is 0, its backlog is 1 to `size`, and the other keys follow.
    """

    db: psycopg.Connection[Any]
    size: int

    def publish(self, valkey: str) -> None:
        """Record the events, and wait until the relay has published them."""
        self.db.execute("CREATE TABLE applied (position bigint GENERATED ALWAYS AS IDENTITY, number integer NOT NULL)")
        self.db.execute("CREATE INDEX ON applied (number)")
        self.db.execute("SET enable_seqscan = off")  # polling must stay cheap without statistics
        numbers = range(-WARMUP_EVENTS, self.size + 1 + _OTHER_KEYS)
        for start in range(0, len(numbers), 1000):
            with self.db.transaction():
                record(self.db, *map(self._event, numbers[start : start + 1000]))
        with redis.Redis.from_url(valkey) as client:
            self.wait("the relay", lambda: client.xlen(f"{{{TOPIC}}}") == len(numbers))

    def _event(self, number: int) -> Event:
        key = KEY if 0 <= number <= self.size else f"other{number}"
        return Event(topic=TOPIC, type="call", key=key, payload={"number": number, "note": completions.NOTE})

    def discard_dead_letter(self) -> None:
        number = value(self.db, "SELECT id FROM dead_letters")
        OperatorActions(app.name).discard(self.db, [number])

    def is_applied(self, number: int) -> bool:
        return bool(value(self.db, "SELECT EXISTS (SELECT FROM applied WHERE number = %s)", (number,)))

    def applied(self) -> list[int]:
        """Return the applied events of the backlogged key, in the order of their application."""
        query = "SELECT number FROM applied WHERE number BETWEEN 0 AND %s ORDER BY position"
        return [number for (number,) in self.db.execute(query, (self.size,))]

    def other_keys_applied(self) -> int:
        return int(value(self.db, "SELECT count(*) FROM applied WHERE number > %s", (self.size,)))

    def verify_other_keys(self) -> None:
        query = "SELECT number FROM applied WHERE number > %s ORDER BY number"
        found = [number - self.size for (number,) in self.db.execute(query, (self.size,))]
        assert found == list(range(1, _OTHER_KEYS + 1)), "events of the other keys were lost or repeated"

    def wait(self, awaited: str, is_done: Callable[[], bool]) -> None:
        seconds = _DEADLINE_SECONDS + _DEADLINE_SECONDS_PER_EVENT * self.size
        deadline = time.monotonic() + seconds
        while not is_done():
            assert time.monotonic() < deadline, f"waited {seconds:.0f} s for {awaited}; the backlog is {self.size:,}"
            time.sleep(_POLL_SECONDS)
