"""A catalog that records its products, and a store that keeps a copy. Each has a database, and they share Redis.

The test steps the relays and workers, with a stopped clock. Only a relay's scan runs in a thread.
"""

# ruff: noqa: S608 - the tests choose every interpolated name

from __future__ import annotations

from contextlib import ExitStack

import psycopg
import redis
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

from consumer import Consumer
from consumer.copies.state import list_copies
from consumer.operations.resync import opened
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.relay import Relay
from outbox.retry import Stop
from outbox.settings import RelaySettings
from tests.outbox.recorded_tables.database import connect
from tests.support import loop_clock
from tests.support.waiting import eventually

SHAPE = "(id int PRIMARY KEY, cents int, name text)"


def copying(table="prices", *, columns=None, name="store", **options):
    """Return a consumer that keeps a copy of the products."""
    consumer = Consumer(name, topics=["products"], **options)
    consumer.keep_copy(table, topic="products", type="product", columns=columns)
    return consumer


class _NoWait(Stop):
    def wait(self, timeout=None):
        return self.is_set()


class Services:
    """The two services.

    Attributes:
        catalog, store: Connections in autocommit mode; see `tests.outbox.recorded_tables.database`.
        loops: The relays and workers that `step` runs. Remove one to simulate its death.
    """

    def __init__(self, catalog_url, store_url, redis_url, prefix=""):
        self._stack = ExitStack()
        self.catalog = self._stack.enter_context(connect(catalog_url, autocommit=True))
        self.store = self._stack.enter_context(connect(store_url, autocommit=True))
        self.redis = self._stack.enter_context(redis.Redis.from_url(redis_url))
        self.redis_url = redis_url
        self.prefix = prefix
        self.loops = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stack.close()

    def create(self, rows=3, shape=SHAPE, copy_shape=None, columns=("cents", "name")):
        """Create both tables, and record the products after inserting some."""
        self.catalog.execute(f"CREATE TABLE products {shape}")
        self.store.execute(f"CREATE TABLE prices {copy_shape or shape}")
        if rows:
            self.catalog.execute(f"INSERT INTO products SELECT n, n * 100, 'p' || n FROM generate_series(1, {rows}) n")
        self.catalog.record(columns=columns)

    def connect(self, url):
        return self._stack.enter_context(psycopg.connect(url))

    def engine(self, driver, **options):
        """Return an engine for the store's database."""
        url = sqlalchemy.make_url(self.store.url).set(drivername=f"postgresql+{driver}")
        if "async" in driver:
            return create_async_engine(url, **options)  # a worker disposes of it
        engine = sqlalchemy.create_engine(url, **options)
        self._stack.callback(engine.dispose)
        return engine

    # --- processes ---

    def relay(self, **options):
        given = {"database_url": self.catalog.url, "redis_url": self.redis_url, "key_prefix": self.prefix}
        return self._add(Relay(RelaySettings(**given | options)))

    def settings(self, **options):
        given = {"database_url": self.store.url, "redis_url": self.redis_url, "key_prefix": self.prefix}
        return ConsumerSettings(**given | {"block_seconds": 0.001} | options)

    def worker(self, consumer=None, **options):
        worker = Worker(consumer or copying(), self.settings(**options))
        read = worker._fetcher._reader.read
        worker._fetcher._reader.read = lambda streams, _wait: read(streams, 0)  # Redis would block for 100 ms
        return self._add(worker)

    def _add(self, loop):
        self._stack.callback(loop.close)
        self.loops.append(loop)
        return loop

    def stop(self, loop):
        self.loops.remove(loop)
        loop.close()

    def start(self, consumer=None, **options):
        """Start a relay and a worker, wait until the copy is filled, and return the worker."""
        self.relay()
        worker = self.worker(consumer, **options)
        self.until_compared()
        return worker

    def step(self):
        for loop in self.loops:
            loop.run_once()

    def run_for(self, seconds, step_seconds=1.0):
        for _ in range(round(seconds / step_seconds)):
            loop_clock.advance(step_seconds)
            self.step()

    def until(self, condition, **options):
        """Step the loops until the condition holds, and return its value."""

        def holds():
            self.step()
            return condition()

        return eventually(holds, **{"poll_seconds": 0.001} | options)

    def until_equal(self, columns="id, cents, name"):
        self.until(lambda: not self.differing(columns))

    def until_compared(self, cause="fill", *, after=0.0, name="store"):
        """Wait for a resync that finishes after a `Comparison.finished_at`, and return its `Comparison`."""

        def finished():
            summaries = self.summaries(name)
            last = summaries[0].last if summaries else None
            is_idle = all(each.last and not each.progress for each in summaries)
            return last if last and is_idle and last.cause == cause and last.finished_at > after else None

        return self.until(finished)

    def resync_steps(self, consumer=None, *, is_check=False, is_new_source=False, **options):
        """Run the resyncs of `consumer resync` beside the loops, and yield after each step."""
        consumer = consumer or copying()
        with opened(consumer, self.settings(**options)) as resyncer:
            for copy in consumer.copies:
                for outbox, source in sorted(resyncer.sources(copy, Stop()).items()):
                    runner = resyncer.begin(copy, outbox, source, is_check=is_check, is_new_source=is_new_source)
                    for resync in resyncer.run(runner, _NoWait()):
                        yield resync
                        self.step()
                        loop_clock.advance(0.05)

    def resync(self, consumer=None, **options):
        """Return the `Differences` of the last resync of `resync_steps`."""
        *_, outcome = self.resync_steps(consumer, **options)
        return outcome.differences

    # --- results ---

    def states(self, name="store"):
        return [state for state in list_copies(self.store, "public") if state.consumer == name]

    def summaries(self, name="store"):
        return [state.summary() for state in self.states(name)]

    def summary(self):
        [summary] = self.summaries()
        return summary

    def differing(self, columns="id, cents, name", table="prices"):
        """Return the rows that only one of the tables has."""
        source = set(self.catalog.execute(f"SELECT ROW({columns})::text FROM products"))
        return source ^ set(self.store.execute(f"SELECT ROW({columns})::text FROM {table}"))

    def write_unrecorded(self, statement):
        """Change the products without firing their triggers."""
        with self.catalog.transaction():
            self.catalog.execute(f"SET LOCAL session_replication_role = replica; {statement}")

    def expire_claims(self):
        """Let a worker take over the resyncs of one that has died. Claims expire by PostgreSQL's clock."""
        self.store.execute("UPDATE consumer_copies SET claimed_until = NULL")
