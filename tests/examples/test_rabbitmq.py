"""The recipe that forwards a topic to RabbitMQ, against a real broker."""

from __future__ import annotations

import importlib
import json
import os
import socket
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pika
import psycopg
import pytest
from pika.adapters.thread_safe_connection import Channel

from consumer import Retry
from outbox import Event, context, record
from tests.examples.rabbitmq_broker import Broker
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.proxy import Proxy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("rabbitmq")]


class Message(NamedTuple):
    routing_key: str
    properties: pika.BasicProperties
    body: bytes


class Site:
    """The recipe's consumer, its database, and the queue of a receiver."""

    def __init__(self, broker: Broker, database: psycopg.Connection[Any], run: Callable[..., Counter[str]]) -> None:
        self.broker = broker
        self.database = database
        self.queue = uuid.uuid4().hex
        self.recipe = importlib.reload(importlib.import_module("examples.rabbitmq"))  # it reads RABBITMQ_URL
        self.run = run

    def bind(self, **arguments: Any) -> None:
        with self.broker.channel() as channel:
            channel.exchange_declare("orders", "topic", durable=True)
            channel.queue_declare(self.queue, durable=True, arguments=arguments)
            channel.queue_bind(self.queue, "orders", "#")

    def record(self, *events: Event) -> list[str]:
        with self.database.transaction():
            record(self.database, *events)
        return [str(event.id) for event in events]

    def forward(self) -> Counter[str]:
        """Process new events, and try each waiting one again."""
        self.database.execute("UPDATE message_failures SET next_attempt_at = now() WHERE next_attempt_at IS NOT NULL")
        return self.run(self.recipe.app)

    def assert_waits(self, cause: str) -> None:
        """Check that one event has failed with an error that names `cause`, and has used no attempt."""
        rows = self.database.execute("SELECT attempts, failure::text FROM message_failures failure").fetchall()
        assert [attempts for attempts, text in rows if cause in text] == [0], rows

    def receive(self) -> list[Message]:
        messages = []
        with self.broker.channel() as channel:
            while True:
                method, properties, body = channel.basic_get(self.queue, auto_ack=True)
                if method is None:
                    return messages
                messages.append(Message(method.routing_key, properties, body))

    def received_ids(self) -> list[str]:
        return [message.properties.message_id for message in self.receive()]


def order_event(key: str | None = "o1", type: str = "order.changed", payload: Any = None) -> Event:
    return Event(topic="orders", type=type, key=key, payload=payload or {})


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broker]:
    broker = Broker(tmp_path_factory.mktemp("rabbitmq"))
    with broker.running():
        yield broker


@pytest.fixture
def site(
    broker: Broker, database_url: str, outbox_run: Callable[..., Counter[str]], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Site]:
    monkeypatch.setenv("RABBITMQ_URL", broker.url)
    monkeypatch.setattr(Retry, "pause_seconds", lambda *_: 3600.0)  # only `Site.forward` makes a retry due
    with psycopg.connect(database_url, autocommit=True) as database:
        site = Site(broker, database, outbox_run)
        yield site
    site.recipe.publisher.disconnect()
    with broker.channel() as channel:
        channel.exchange_delete("orders")


def test_message_carries_the_event(site: Site) -> None:
    site.bind()
    placed = Event(topic="orders", type="order.placed", key="é1", version=2**40, payload={"cents": 10**20})
    scanned = Event(topic="orders", type="order.scanned", key="é1", payload=b"\xff\x00", content_type="image/png")
    with context.bind(tenant="acme", correlationid="req-1"):
        ids = site.record(placed, scanned)
    assert site.forward() == {"applied": 2}

    first, second = site.receive()
    assert [first.properties.message_id, second.properties.message_id] == ids
    assert (first.routing_key, first.properties.type, first.body) == ("order.placed", "order.placed", placed.data)
    assert (first.properties.content_type, first.properties.delivery_mode) == ("application/json", 2)
    assert first.properties.headers == {
        "tenant": "acme",
        "correlationid": "req-1",
        "outboxcontext": "correlationid,tenant",
        "event-key": "é1",
        "event-version": 2**40,
    }
    assert (second.properties.content_type, second.body) == ("image/png", b"\xff\x00")
    assert second.properties.headers["event-version"] is None


def test_events_outlast_a_crash_of_the_broker(site: Site) -> None:
    site.bind()
    ids = site.record(order_event())
    assert site.forward() == {"applied": 1}
    site.broker.kill()
    eventually(lambda: not site.recipe.publisher.connection.is_open)
    try:
        ids += site.record(order_event(), order_event())
        for _ in range(2):  # no attempt is used, so the outage can last any time
            site.forward()
            site.assert_waits("AMQPConnectionError")
    finally:
        site.broker.start()
    assert site.forward() == {"applied": 2}
    assert site.received_ids() == ids


def test_event_waits_for_its_exchange_and_a_binding(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    ids = site.record(order_event(payload={"card": "a secret"}), order_event())
    site.forward()
    site.assert_waits("NOT_FOUND")
    with site.broker.channel() as channel:
        channel.exchange_declare("orders", "topic", durable=True)
    site.forward()
    site.assert_waits("NO_ROUTE")
    assert "NO_ROUTE" in caplog.text
    assert "a secret" not in caplog.text

    site.bind()
    assert site.forward() == {"applied": 2}
    assert site.received_ids() == ids


def test_ignored_type_does_not_block_its_key(site: Site) -> None:
    site.bind()
    site.recipe.app.ignore("order.viewed")
    ids = site.record(order_event(type="order.viewed"), order_event())
    site.forward()
    assert site.received_ids() == ids[1:]


def test_nacked_event_is_not_overtaken(site: Site) -> None:
    site.bind(**{"x-max-length": 1, "x-overflow": "reject-publish"})
    first, second = site.record(order_event(), order_event())
    site.forward()
    site.assert_waits("Basic.Nack")
    assert site.received_ids() == [first]

    [third] = site.record(order_event())
    site.run(site.recipe.app)  # the queue has room, but the retry is not due
    assert site.received_ids() == []
    site.forward()
    assert site.received_ids() == [second]
    site.forward()
    assert site.received_ids() == [third]


def test_idle_connection_sends_heartbeats_and_is_reused(site: Site) -> None:
    site.bind()
    with Proxy(site.broker.port) as proxy:
        site.recipe.broker.port = proxy.port
        site.recipe.broker.heartbeat = 1
        ids = site.record(order_event())
        site.forward()
        connection = site.recipe.publisher.connection
        heartbeats: list[int] = []
        proxy.cut_at(pika.frame.Heartbeat().marshal(), heartbeats.append)
        eventually(lambda: len(heartbeats) >= 7)  # two a second; a silent connection is closed within three seconds

        ids += site.record(order_event())
        assert site.forward() == {"applied": 1}
        assert site.recipe.publisher.connection is connection

        proxy.cut()
        eventually(lambda: not connection.is_open)
        ids += site.record(order_event())
        assert site.forward() == {"applied": 1}
    assert site.received_ids() == ids


def test_event_waits_while_the_broker_blocks_publishers(site: Site) -> None:
    site.bind()
    site.recipe.broker.blocked_connection_timeout /= 100
    ids = site.record(order_event(), order_event())
    site.broker.control("set_vm_memory_high_watermark", "0")
    try:
        site.forward()
        site.assert_waits("ConnectionBlockedTimeout")
    finally:
        site.broker.control("set_vm_memory_high_watermark", "0.9")
    assert site.forward() == {"applied": 2}
    assert list(dict.fromkeys(site.received_ids())) == ids  # the broker may still read the abandoned connection


def test_lost_confirm_repeats_the_message(site: Site) -> None:
    site.bind()
    first, second = site.record(order_event(), order_event())
    with Proxy(site.broker.port) as proxy, ThreadPoolExecutor(1) as pool:
        site.recipe.broker.port = proxy.port
        proxy.cut_at(first.encode(), lambda count: setattr(proxy, "drop_replies", count == 1))
        forwarding = pool.submit(site.forward)
        assert eventually(site.received_ids, poll_seconds=0.2) == [first]
        proxy.cut()
        forwarding.result()
        proxy.drop_replies = False
        site.assert_waits("StreamLostError")
        assert site.forward() == {"applied": 2}
    assert site.received_ids() == [first, second]


@pytest.mark.parametrize("fault", ["silence", "reset", "password", "name"])
def test_event_waits_while_connecting_fails(site: Site, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo

    def resolve_other_hosts(host: str, port: int, *options: Any, **named: Any) -> Any:
        if port == proxy.port:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return resolve(host, port, *options, **named)

    site.record(order_event())
    with Proxy(site.broker.port) as proxy:
        site.recipe.broker.port = proxy.port
        if fault == "silence":
            proxy.deaf = True
            site.recipe.broker.stack_timeout = 0.2
        elif fault == "reset":
            proxy.cut_at(b"AMQP", lambda _: "before")
        elif fault == "password":
            site.recipe.broker.credentials = pika.PlainCredentials("guest", "outdated")
        else:
            monkeypatch.setattr(socket, "getaddrinfo", resolve_other_hosts)
        assert site.forward() == {"retry": 1}
    site.assert_waits("pika.")


def test_event_waits_if_its_confirm_never_comes(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.bind()
    first, second = site.record(order_event(), order_event())
    with monkeypatch.context() as patch:
        patch.setattr(Channel, "confirm_delivery", lambda *_: None)
        patch.setattr(site.recipe, "TIMEOUT_SECONDS", 0.5)
        site.forward()
    site.assert_waits("TimeoutError")
    assert site.forward() == {"applied": 2}
    assert site.received_ids() == [first, first, second]


def test_events_that_cannot_be_forwarded_become_dead_letters(site: Site) -> None:
    site.bind()
    *_, valid = site.record(order_event(key=None), order_event(key="o2", type="é" * 128), order_event())
    for _ in range(Retry().attempts):
        site.forward()
    assert site.database.execute("SELECT key FROM dead_letters ORDER BY key").fetchall() == [("o2",), (None,)]
    assert site.received_ids() == [valid]


KILLED_AFTER_A_CONFIRM = """
import os
import signal
from pathlib import Path

from examples.rabbitmq import app


@app.around
def die_once(event, session):
    yield
    killed = Path(__file__).with_name("killed")
    if (event.key, event.payload["step"]) == ("o3", 5) and not killed.exists():
        killed.write_text(str(event.id))
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.parametrize("concurrency", ["1", "4"])
def test_keys_keep_their_order_across_threads_processes_and_a_kill(
    site: Site, database_url: str, redis_url: str, prefix: str, tmp_path: Path, concurrency: str
) -> None:
    """A call that is killed while it runs alone is retried, and its key's later events are parked until then."""
    site.bind()
    keys = [f"o{number}" for number in range(12)]
    ids = site.record(*(order_event(key, payload={"step": step}) for step in range(10) for key in keys))
    (tmp_path / "dying.py").write_text(KILLED_AFTER_A_CONFIRM)
    environment = os.environ | {
        "DATABASE_URL": database_url,
        "REDIS_URL": redis_url,
        "OUTBOX_KEY_PREFIX": prefix,
        "OUTBOX_LANES": "orders=4",
        # If the lease of the lane expires before the replacement starts, the event is redelivered instead of retried.
        "CONSUMER_CLAIM_SECONDS": "3600" if concurrency == "1" else "1",
        "PYTHONPATH": str(ROOT),
    }
    options = ["--relay", "--processes", "2", "--concurrency", concurrency]
    command = [sys.executable, "-m", "consumer", "run", "dying:app", *options]
    with forkserver.Child(command, cwd=tmp_path, env=environment) as workers:
        try:
            applied = "SELECT count(*) FROM processed_messages WHERE outcome = 'applied'"
            eventually(lambda: site.database.execute(applied).fetchone() == (len(ids),), poll_seconds=0.1)
        finally:
            workers.terminate()

    messages = site.receive()
    copies = Counter(message.properties.message_id for message in messages)
    assert set(copies) == set(ids)
    assert copies[(tmp_path / "killed").read_text()] >= 2
    steps: dict[str, list[int]] = {key: [] for key in keys}
    for message in {message.properties.message_id: message for message in messages}.values():
        steps[message.properties.headers["event-key"]].append(json.loads(message.body)["step"])
    assert steps == {key: list(range(10)) for key in keys}
