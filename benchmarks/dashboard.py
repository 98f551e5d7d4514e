"""The dashboard's pages with ``--events`` dead letters, as many queued jobs, and 100 times as many ledger rows.

Each request goes to a new application, so no page is served from the dashboard's cache. A page counts as complete when
it has stopped loading, which for a consumer's page includes the charts.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import psycopg
import redis

from benchmarks.deployment import wait_until
from benchmarks.measure import Bench, value
from consumer import Consumer, Order, Retry
from consumer.dashboard.app import create_app
from consumer.operations.jobs import open_job_admin
from consumer.operations.jobs.by_task import JobFilter, cancel_selected, select
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, Job, jobs, record
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import DashboardSettings, RelaySettings

_REQUESTS = 5
_TASKS = 10
_BLOCKED_KEYS, _EVENTS_PER_KEY = 50, 4
_TOKEN = "the-token-of-the-benchmark"
_PAGES = {
    "overview": "/",
    "topics": "/topics",
    "consumers": "/consumers/",
    "one consumer, with charts": "/consumers/wallet/",
    "dead letters of all consumers": "/dead/",
    "dead letters of one consumer": "/dead/wallet/",
    "dead letters of one error class": "/dead/wallet/?error=Error1",
    "one dead letter": "/dead/wallet/1",
    "confirmation of a discard": "/dead/wallet/discard",
    "confirmation of a requeue": "/dead/wallet/requeue",
    "one key": "/event?id=wallet-1",
    "jobs": "/jobs/",
    "one queue, by task": "/jobs/mail/",
    "a late page of one task": "/jobs/mail/?type=task_1&status=ready&after=9000",
    "confirmation of cancelling one task": "/jobs/mail/cancel?type=task_1",
    "confirmation of cancelling all jobs": "/jobs/mail/cancel",
    "workers": "/workers",
    "doctor": "/doctor",
}
#: The rows of both tables are spread over the last day, so that the charts have to count them all.
_AGES = """
    generate_series(1, %(rows)s) AS n, LATERAL (SELECT interval '1 day' * (1 - n::float8 / %(rows)s)) AS ages (age)
"""
_FILL_LEDGER = f"""
    INSERT INTO processed_messages (consumer, event_id, processed_at)
    SELECT 'wallet', uuidv7(-age), now() - age FROM {_AGES}
"""
_FILL_DEAD_LETTERS = f"""
    INSERT INTO dead_letters (consumer, stream, stream_id, event_id, topic, type, key, reason, error_class,
                              error, fields, created_at, first_failed_at)
    SELECT 'wallet', 'payments', n || '-0', uuidv7(-age), 'payments', 'payment.received', 'wallet-' || n %% 10000,
           'attempts', 'Error' || n %% 3, concat('Error', n %% 3, ': ', n, ' (wallet.py:1', n %% 2, ' in credit)'),
           ARRAY['data', repeat('x', 200)]::bytea[], now() - age, now() - age
    FROM {_AGES}
"""


def run(bench: Bench) -> None:
    """Measure one round."""
    servers: dict[str, Any] = {"database_url": bench.postgres, "redis_url": bench.valkey}
    schema.upgrade(bench.postgres, "outbox")
    schema.upgrade(bench.postgres, "consumer")
    with psycopg.connect(bench.postgres, autocommit=True) as db:
        db.execute(_FILL_LEDGER, {"rows": 100 * bench.events})
        _block_keys(db, servers)
        db.execute(_FILL_DEAD_LETTERS, {"rows": bench.events})
        db.execute("VACUUM ANALYZE")
    _enqueue(bench)
    for label, path in _PAGES.items():
        with bench.measure(label) as measurement, _slowest_redis_call(bench.valkey, measurement.details):
            seconds = [_load(DashboardSettings(**servers), path) for _ in range(_REQUESTS)]
            measurement.events, measurement.seconds = _REQUESTS, sum(seconds)
            measurement.details |= {"p50_ms": 1000 * statistics.median(seconds), "slowest_ms": 1000 * max(seconds)}
    with (
        bench.measure("cancellation of one task, in jobs") as measurement,
        _slowest_redis_call(bench.valkey, measurement.details),
        open_job_admin(DashboardSettings(**servers), "public") as admin,
    ):
        started = time.perf_counter()
        batches = cancel_selected(admin, select(admin, "mail", JobFilter(type="task_1")))
        measurement.events = sum(batch["cancelled"] for batch in batches)
        measurement.seconds = time.perf_counter() - started


def _enqueue(bench: Bench) -> None:
    """Fill a queue with the jobs of `_TASKS` tasks in turn."""
    for first in range(0, bench.events, 1000):
        numbers = range(first, min(first + 1000, bench.events))
        jobs.enqueue(bench.valkey, *(Job(queue="mail", type=f"task_{n % _TASKS}", payload="x" * 200) for n in numbers))


@contextmanager
def _slowest_redis_call(url: str, details: dict[str, Any]) -> Iterator[None]:
    """Add the duration of the block's slowest command to `details`, from the server's slow log."""
    with redis.Redis.from_url(url) as client:
        client.config_set("slowlog-log-slower-than", "100")  # microseconds
        client.config_set("slowlog-max-len", "100000")
        client.slowlog_reset()
        yield
        details["slowest_redis_ms"] = max((each["duration"] for each in client.slowlog_get(-1)), default=0) / 1000


def _block_keys(db: psycopg.Connection[Any], servers: dict[str, Any]) -> None:
    """Run a relay and a consumer whose handler fails, which leaves waiting events and blocked keys."""
    wallet = Consumer("wallet", topics=["payments"], retry=Retry(retry_on=(ConnectionRefusedError,)))

    @wallet.on("payment.received", order=Order.KEY)
    def credit(event: Any, session: Any) -> None:
        raise ConnectionRefusedError

    keys = [f"wallet-{n}" for n in range(_BLOCKED_KEYS)] * _EVENTS_PER_KEY
    with db.transaction():
        record(db, *(Event(topic="payments", type="payment.received", key=key, payload={}) for key in keys))
    with (
        closing(Relay(RelaySettings(**servers))) as relay,
        closing(Worker(wallet, ConsumerSettings(**servers))) as worker,
    ):

        def all_are_waiting() -> bool:
            relay.run_once()
            worker.run_once()
            return bool(value(db, "SELECT count(*) FROM message_failures") == len(keys))

        assert wait_until(all_are_waiting, 60), "the consumer did not receive every event"


def _load(settings: DashboardSettings, path: str) -> float:
    """Return the seconds that a new application takes to serve the complete page."""
    browser = create_app(settings, _TOKEN).test_client()
    browser.get(f"/login?token={_TOKEN}")
    started = time.perf_counter()
    while "Loading…" in (response := browser.get(path)).text:
        assert time.perf_counter() < started + 60, response.text
        time.sleep(0.05)
    seconds = time.perf_counter() - started
    assert response.status_code == 200, response.text
    assert 'role="alert"' not in response.text, response.text
    return seconds
