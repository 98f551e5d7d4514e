"""Run workers in background threads, with handlers that a test holds and releases."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from contextlib import ExitStack

import pytest

from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job
from outbox.envelope import uuid7
from outbox.transport import ListTransport
from tests.support.stream_harness import StreamHarness
from tests.support.waiting import eventually


class Gate:
    """Counts the handlers that call it, and holds them until it is opened."""

    def __init__(self, *, is_open=False):
        self._lock, self._opened = threading.Lock(), threading.Event()
        self.calls = Counter()
        self.inside = self.peak = 0
        if is_open:
            self.open()

    def open(self):
        self._opened.set()

    def hold(self, event):
        self._count(event, 1)
        self._opened.wait(120)
        self._count(None, -1)

    async def hold_async(self, event):
        self._count(event, 1)
        while not self._opened.is_set():
            await asyncio.sleep(0.01)
        self._count(None, -1)

    def _count(self, event, change):
        with self._lock:
            self.calls.update([event.id] if event else [])
            self.inside += change
            self.peak = max(self.peak, self.inside)


class ConcurrentHarness(StreamHarness):
    """Workers run until the test ends. Jobs use the queue ``mail``."""

    def __init__(self, database_url, redis_url, prefix, stack):
        super().__init__(database_url, redis_url, prefix, stack)
        self.queues = ListTransport(self.redis, prefix=prefix)
        self._gates, self._threads, self._errors = [], {}, []

    def gate(self, **options):
        self._gates.append(Gate(**options))
        return self._gates[-1]

    def start(self, consumer, transport=None, **options):
        short = {"check_seconds": 0.02, "block_seconds": 0.02, "backoff_max_seconds": 0.05}
        worker = Worker(consumer, ConsumerSettings(**(self.addresses | short | options)), transport=transport)

        def run():
            try:
                worker.run()
            except BaseException as error:
                self._errors.append(error)

        self._threads[worker] = threading.Thread(target=run, daemon=True)
        self._threads[worker].start()
        return worker

    def join(self, worker):
        self._threads[worker].join(60)
        assert not self._threads[worker].is_alive()

    def close(self):
        for gate in self._gates:
            gate.open()
        for worker in self._threads:
            worker.stop()
            self.join(worker)
        assert self._errors == []

    def events(self, number, *, type="credited", key=None, versions=False):
        """Add events to the stream in one transaction, so that a reader finds them all at once."""
        with self.redis.pipeline() as pipeline:
            for n in range(number):
                fields = {"id": str(uuid7()), "type": type, "subject": key or f"k{n}", "data": str(n)}
                pipeline.xadd(self.key(), fields | ({"version": n + 1} if versions else {}))
            pipeline.execute()

    def jobs(self, number, type="send"):
        jobs = [Job(queue="mail", type=type, payload=n) for n in range(number)]
        self.queues.enqueue(jobs)
        return jobs

    def statuses(self, jobs):
        return Counter(state and state.status for state in (self.queues.job("mail", job.id) for job in jobs))

    def completed(self, jobs):
        eventually(lambda: self.statuses(jobs) == {"completed": len(jobs)})

    def applied(self, number):
        """Wait until `number` events are applied and acknowledged."""
        eventually(lambda: self.outcomes() == {"applied": number})
        eventually(lambda: self.pending() == 0)

    def outcomes(self):
        return dict(self.sql.execute("SELECT outcome, count(*) FROM processed_messages GROUP BY 1").fetchall())

    def connections(self, state="%"):
        query = """SELECT count(*) FROM pg_stat_activity
            WHERE datname = current_database() AND application_name LIKE '%%consumer %%' AND state LIKE %s"""
        return self.sql.execute(query, (state,)).fetchone()[0]


@pytest.fixture
def harness(database_url, redis_url, prefix):
    with ExitStack() as stack:
        created = ConcurrentHarness(database_url, redis_url, prefix, stack)
        stack.callback(created.close)
        yield created
