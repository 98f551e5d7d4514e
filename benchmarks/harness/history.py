"""Build a site with a history, whose relay and workers are running.

The relay and the workers process every event. Failures are too slow for that, so each topic has one real dead letter
and one real parked event, which are copied for other events of the topic.
"""

from __future__ import annotations

import os
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from typing import Any, NamedTuple

import psycopg
from psycopg import sql

from benchmarks.harness.environments import ROOT, Unavailable, running
from benchmarks.harness.measure import Bench, value
from benchmarks.workload.history import bounce, remind
from outbox import jobs
from outbox.postgres import schema


class Size(NamedTuple):
    """A site's events and topics. It has a tenth as many dead letters, parked events, delayed events and jobs each."""

    events: int
    topics: int


#: The number of events that the workers may lag behind, which keeps the streams below their length limit.
_STEP = 50_000
_STALL_SECONDS = 120.0
_RELAY = f"{sys.executable} -m outbox relay"
#: The IDs ascend, like those of the writer. A key has ten events, and each request has one.
_RECORD = """
    INSERT INTO {table} (event_id, topic, type, key, data, headers {due_column})
    SELECT (lpad(to_hex((extract(epoch FROM now()) * 1000)::bigint), 12, '0') || '70008000' || lpad(to_hex(n), 12, '0'))
               ::uuid,
           'topic-' || n / 10 %% %(topics)s, %(type)s, 'order-' || n / 10,
           convert_to('{{"amount": 5000, "note": "' || repeat('x', 160) || '"}}', 'UTF8'),
           jsonb_build_object('tenant', 'tenant-' || n / 5000 %% 7, 'correlationid', 'request-' || n,
                              'outboxcontext', 'correlationid,tenant') {due}
    FROM generate_series(%(first)s::int, %(last)s::int, %(step)s::int) n
"""
_COPY_FAILURES = """
    WITH copied AS (
        INSERT INTO {table} (event_id, key, fields, {columns})
        SELECT event.event_id, event.key, ARRAY(
                   SELECT CASE real.fields[i - 1] WHEN 'id' THEN convert_to(event.event_id::text, 'UTF8')
                                                  WHEN 'key' THEN convert_to(event.key, 'UTF8') ELSE real.fields[i] END
                   FROM generate_subscripts(real.fields, 1) AS i
               ), {values}
        FROM {table} AS real JOIN outbox AS event ON event.topic = real.topic
        WHERE event.type = 'order.placed' AND event.position % 10 = {remainder}
        ORDER BY event.position RETURNING event_id
    )
    UPDATE processed_messages SET outcome = '{outcome}' FROM copied
    WHERE consumer = 'billing' AND processed_messages.event_id = copied.event_id
"""
_FAILURE_COLUMNS = ("consumer", "stream", "stream_id", "topic", "type", "reason", "error", "error_class")


@dataclass(frozen=True)
class Site:
    """A site and some of its data.

    Attributes:
        relay, workers: Closing one stops its process.
        names: Values for the placeholders of commands and URLs.
    """

    bench: Bench
    environment: dict[str, str]
    db: psycopg.Connection[Any]
    relay: ExitStack
    workers: ExitStack
    names: dict[str, str]

    def start_relay(self) -> None:
        """Start the relay again after it was stopped."""
        self.relay.enter_context(running(_RELAY, self.environment))

    def add_dead_job(self) -> uuid.UUID:
        """Have the workers dead-letter a job, and return its ID."""
        dead_letters = value(self.db, "SELECT count(*) FROM dead_letters")
        job = bounce.job()
        jobs.enqueue(self.bench.valkey, job, prefix="")
        _wait_for_rows(self.db, "dead_letters", dead_letters + 1)
        return job.id


@contextmanager
def running_site(size: Size) -> Iterator[Site]:
    """Start new servers, and fill them."""
    with ExitStack() as stack:
        bench = stack.enter_context(Bench.on_new_servers())
        schema.upgrade(bench.postgres, "outbox")
        schema.upgrade(bench.postgres, "consumer")
        environment = os.environ | {
            "DATABASE_URL": bench.postgres,
            "REDIS_URL": bench.valkey,
            "PYTHONPATH": str(ROOT),
            "TOPICS": str(size.topics),
        }
        db = stack.enter_context(psycopg.connect(bench.postgres, autocommit=True))
        relay = stack.enter_context(ExitStack())
        relay.enter_context(running(_RELAY, environment))
        workers = stack.enter_context(ExitStack())
        consumers = "benchmarks.workload.history:billing benchmarks.workload.history:mailer"
        workers.enter_context(running(f"{sys.executable} -m consumer run {consumers}", environment))
        _add_events(db, size)
        _add_failures(db, size)
        job_id = _add_delayed_work(db, bench.valkey, size)
        db.execute("VACUUM ANALYZE")
        db.execute("CHECKPOINT")
        names = _names(db, job_id) | {"jobs": str(size.events // 1000 * 100)}
        yield Site(bench, environment, db, relay, workers, names)


def _record(db: psycopg.Connection[Any], size: Size, type: str, numbers: range, *, is_delayed: bool = False) -> None:
    statement = _RECORD.format(table="outbox", due_column="", due="")
    if is_delayed:
        statement = _RECORD.format(table="outbox_delayed", due_column=", due_at", due=", now() + interval '1 day'")
    bounds = {"first": numbers[0], "last": numbers[-1], "step": numbers.step}
    db.execute(statement, {"topics": size.topics, "type": type, **bounds})


def _add_events(db: psycopg.Connection[Any], size: Size) -> None:
    _wait_for_rows(db, "consumer_retention", size.topics + 1)  # the consumers have subscribed
    for first in range(0, size.events, _STEP):
        end = min(first + _STEP, size.events)
        _record(db, size, "order.placed", range(first, end))
        _wait_for_rows(db, "processed_messages", end)


def _add_failures(db: psycopg.Connection[Any], size: Size) -> None:
    kinds = (("order.invalid", "dead_letters", "dead"), ("order.unknown", "message_failures", "waiting"))
    for remainder, (type, table, outcome) in enumerate(kinds, 1):
        first = size.events + remainder
        _record(db, size, type, range(first, first + 10 * size.topics, 10))
        _wait_for_rows(db, table, size.topics)
        columns: tuple[str, ...] = _FAILURE_COLUMNS
        if table == "message_failures":
            columns += ("next_attempt_at", "give_up_at")
        values = ", ".join(f"real.{column}" for column in columns)
        names = {"table": table, "columns": ", ".join(columns), "values": values}
        db.execute(_COPY_FAILURES.format(**names, remainder=remainder, outcome=outcome))


def _add_delayed_work(db: psycopg.Connection[Any], redis_url: str, size: Size) -> uuid.UUID:
    """Return the ID of one job."""
    _record(db, size, "order.placed", range(size.events + 3, 2 * size.events, 10), is_delayed=True)
    numbers = count()
    for _ in range(size.events // 1000):
        calls = [remind.using(run_at=timedelta(days=1)).job(next(numbers)) for _ in range(100)]
        jobs.enqueue(redis_url, *calls, prefix="")
    return calls[0].id


def _names(db: psycopg.Connection[Any], job_id: uuid.UUID) -> dict[str, str]:
    """Choose a dead letter from the middle of the history."""
    middle = """
        SELECT id, event_id, key, topic, headers ->> 'correlationid'
        FROM (SELECT id, event_id FROM dead_letters ORDER BY id OFFSET (SELECT count(*) / 2 FROM dead_letters) LIMIT 1)
            AS chosen JOIN outbox USING (event_id)
    """
    [row] = db.execute(middle)
    names = dict(zip(("number", "id", "key", "topic", "request"), map(str, row), strict=True))
    return names | {"job": str(job_id)}


def _wait_for_rows(db: psycopg.Connection[Any], table: str, rows: int) -> None:
    deadline = time.monotonic() + _STALL_SECONDS
    query = sql.SQL("SELECT count(*) FROM {}").format(sql.Identifier(table))
    while (found := value(db, query)) < rows:
        if time.monotonic() > deadline:
            raise Unavailable(f"{table} has {found} of {rows} rows")
        time.sleep(0.5)
