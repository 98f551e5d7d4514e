"""An operator's pause stops a worker without using up deliveries or deadlines."""

from __future__ import annotations

import logging
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest

from consumer import Consumer, Order, Reject, RetryLater
from consumer.ledger.pauses import Pauses
from consumer.processing.outcomes import APPLIED, DEAD, PARKED, Outcome
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.running import serial
from outbox import Event, Job, record
from outbox.diagnostics.judge.problems import Thresholds, problems
from outbox.diagnostics.monitoring import overview
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.telemetry import OperatorPause
from tests.support.waiting import eventually, run_steps


class Deployment(ExitStack):
    """A relay and the workers of the consumer `shop`."""

    def __init__(self, **servers: Any) -> None:
        super().__init__()
        self.servers, self.pauses = servers, Pauses("shop")
        self.db = self.enter_context(psycopg.connect(servers["database_url"], autocommit=True))
        self.relay = Relay(RelaySettings(**servers))
        self.callback(self.relay.close)

    def publish(self, *events: Event) -> None:
        with self.db.transaction():
            record(self.db, *events)
        self.relay.run_once()

    def worker(self, app: Consumer, observer: Any = None, **options: Any) -> Worker:
        settings = ConsumerSettings(**self.servers | options, block_seconds=0.01, check_seconds=0.02)
        worker = Worker(app, settings, observer=observer)
        self.callback(worker.close)
        return worker


@pytest.fixture
def shop(database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Deployment]:
    monkeypatch.setattr("consumer.worker.polling.POLL_SECONDS", 0.0)
    with Deployment(database_url=database_url, redis_url=redis_url, key_prefix=prefix) as deployment:
        yield deployment


def orders(count: int, kind: str = "order") -> list[Event]:
    return [Event(topic="orders", type=kind, key="k", payload=n) for n in range(count)]


def run_until(worker: Worker, done: Callable[[Counter[Outcome]], object]) -> None:
    total = Counter[Outcome]()
    eventually(lambda: total.update(worker.run_once()) or done(total))


def assert_idle(worker: Worker) -> None:
    assert not any(run_steps(worker, 5))


@pytest.mark.long
@pytest.mark.parametrize("source", ["topics", "queues"])
def test_fetched_deliveries_wait_uncounted(shop: Deployment, monkeypatch: pytest.MonkeyPatch, source: str) -> None:
    monkeypatch.setattr(serial, "_LONG_FETCH_SECONDS", 0.0)
    sources: Any = {source: ["orders"]}
    app, seen = Consumer("shop", **sources), []

    def handle(event: Any, session: Any) -> None:
        seen.append((event.payload, event.delivery_count))
        if event.payload == 3:
            shop.pauses.begin(shop.db)

    (app.on if source == "topics" else app.job)("order")(handle)
    worker = shop.worker(app)
    worker.run_once()
    shop.publish(
        *(orders(10) if source == "topics" else [Job(queue="orders", type="order", payload=n) for n in range(10)])
    )
    run_until(worker, lambda total: total[APPLIED] >= 4)
    assert_idle(worker)
    assert_idle(shop.worker(app))  # a process that starts during the pause
    assert len(seen) == 4
    shop.pauses.end(shop.db)
    run_until(worker, lambda total: total[APPLIED] == 6)
    assert (seen if source == "topics" else sorted(seen)) == [(n, 1) for n in range(10)]


@pytest.mark.long
def test_concurrent_worker(shop: Deployment) -> None:
    app, seen = Consumer("shop", topics=["orders"]), []

    @app.on("order")
    def handle(event: Any, session: Any) -> None:
        seen.append((event.payload, event.delivery_count))
        gate.wait(60)

    gate, worker = threading.Event(), shop.worker(app, concurrency=2)
    shop.callback(gate.set)
    worker.run_once()
    shop.publish(*orders(10))
    run_until(worker, lambda _: len(seen) == 2)
    shop.pauses.begin(shop.db)
    assert_idle(worker)
    gate.set()
    run_until(worker, lambda total: total[APPLIED] == 2)
    assert_idle(worker)
    assert len(seen) == 2
    shop.pauses.end(shop.db)
    run_until(worker, lambda total: total[APPLIED] == 8)
    assert sorted(seen) == [(n, 1) for n in range(10)]


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 2])
def test_key_order_holds_through_a_pause_and_failures(
    shop: Deployment, monkeypatch: pytest.MonkeyPatch, concurrency: int
) -> None:
    monkeypatch.setattr(serial, "_LONG_FETCH_SECONDS", 0.0)
    app, seen = Consumer("shop", topics=["orders"]), list[object]()
    app.on_dead(lambda event, failure, session: seen.append("dead"))

    @app.on("*", order=Order.KEY)
    def handle(event: Any, session: Any) -> None:
        seen.append(event.payload)
        if event.payload == 1:
            shop.pauses.begin(shop.db)
        if event.payload == 3 and seen.count(3) == 1:
            raise RetryLater(0)
        if event.payload == 5:
            raise Reject("no")

    worker = shop.worker(app, concurrency=concurrency)
    worker.run_once()
    shop.publish(*orders(8))
    run_until(worker, lambda total: total[APPLIED] >= 2)
    run_steps(worker, 5)
    shop.pauses.end(shop.db)
    run_until(worker, lambda total: total[DEAD])
    run_steps(worker, 10)
    assert seen == [0, 1, 2, 3, 3, 4, 5, "dead"]  # the dead letter holds up its key


@pytest.mark.long
def test_leased_retries_are_released(shop: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serial, "_LONG_FETCH_SECONDS", 0.0)
    app = Consumer("shop", topics=["orders"])
    parking = shop.worker(app)
    parking.run_once()
    shop.publish(*orders(3))
    run_until(parking, lambda total: total[PARKED] == 3)
    app.on("order")(lambda event, session: shop.pauses.begin(shop.db))
    worker = shop.worker(app)
    run_until(worker, lambda total: total[APPLIED])
    assert_idle(worker)
    assert shop.db.execute("SELECT lease, starts FROM message_failures").fetchall() == [(None, 0)] * 2


@pytest.mark.long
def test_pause_extends_parking_deadlines(shop: Deployment) -> None:
    worker = shop.worker(Consumer("shop", topics=["orders"]), no_handler_seconds=3600)
    worker.run_once()
    shop.publish(*orders(1))
    run_until(worker, lambda total: total[PARKED])
    shop.pauses.begin(shop.db)
    shop.db.execute("""
        UPDATE consumer_pauses SET paused_at = paused_at - interval '1 day';
        UPDATE message_failures SET give_up_at = give_up_at - interval '1 day', next_attempt_at = now()
    """)
    shop.pauses.end(shop.db)
    run_until(worker, lambda total: total[PARKED])
    [(seconds,)] = shop.db.execute("SELECT extract(epoch FROM next_attempt_at - now())::int FROM message_failures")
    assert 3300 < seconds <= 3600


@pytest.mark.long
@pytest.mark.parametrize("schema", ["public", "elsewhere"])
def test_pause_is_not_reported_as_a_stall(shop: Deployment, schema: str) -> None:
    """With the schema `elsewhere`, status cannot read the consumer's tables and relies on the worker's report."""
    measured: list[Any] = []
    worker = shop.worker(Consumer("shop", topics=["orders"]), measured.append)
    worker.run_once()
    shop.pauses.begin(shop.db)
    shop.publish(*orders(3))
    assert_idle(worker)
    current = shop.pauses.current(shop.db)
    assert current is not None

    found = overview(RelaySettings(**shop.servers), schema)
    assert [consumer.paused_at for consumer in found.status.consumers] == [current.since]
    levels = {each.code: each.level for each in problems(found, Thresholds(max_age_seconds=0))}
    assert levels["operator-pause"] == "warning"
    assert not levels.keys() & {"consumer-stalled", "consumer-absent", "consumer-paused", "group-behind"}
    assert [each for each in measured if isinstance(each, OperatorPause)][-1].seconds is not None
    heartbeat = worker.heartbeats["worker-0"]
    heartbeat.record_success()
    health = heartbeat.check("worker-0", 600)
    assert (health.status, current.since in health.why) == ("ok", True)


@pytest.mark.long
def test_role_without_the_privilege_keeps_consuming(shop: Deployment, caplog: pytest.LogCaptureFixture) -> None:
    role = f"role_{uuid.uuid4().hex}"
    shop.db.execute(f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    shop.callback(shop.db.execute, f"DROP OWNED BY {role}; DROP ROLE {role}")
    shop.db.execute(f"REVOKE ALL ON consumer_pauses FROM {role}")
    app = Consumer("shop", topics=["orders"])
    app.on("order")(lambda event, session: None)
    url = psycopg.conninfo.make_conninfo(shop.servers["database_url"], options=f"-c role={role}")
    worker = shop.worker(app, database_url=url)
    with caplog.at_level(logging.WARNING):
        worker.run_once()
        shop.publish(*orders(2))
        run_until(worker, lambda total: total[APPLIED] == 2)
    assert [getattr(each, "action", None) for each in caplog.records].count("pause_denied") == 1
