"""The dashboard's pages with ``--events`` dead letters and 100 times as many ledger rows.

Each request goes to a new application, so no page is served from the dashboard's cache. A page counts as complete when
it has stopped loading, which for a consumer's page includes the charts.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated

from __future__ import annotations

import statistics
import time
from contextlib import closing
from typing import Any

import psycopg

from benchmarks.deployment import wait_until
from benchmarks.measure import Bench, value
from consumer import Consumer, Order, Retry
from consumer.dashboard.app import create_app
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import DashboardSettings, RelaySettings

_REQUESTS = 5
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
    for label, path in _PAGES.items():
        with bench.measure(label) as measurement:
            seconds = [_load(DashboardSettings(**servers), path) for _ in range(_REQUESTS)]
            measurement.events, measurement.seconds = _REQUESTS, sum(seconds)
            measurement.details |= {"p50_ms": 1000 * statistics.median(seconds), "slowest_ms": 1000 * max(seconds)}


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
