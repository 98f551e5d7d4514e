"""A short run that exposes the Redis key names and the JSON fields of every command.

Its results are compared with those in `tests/project/released/names.json`.
"""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import redis
from typer.testing import CliRunner

import consumer.cli
import outbox.cli
from consumer import Consumer, Reject, Retry
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, Job, record
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import ListTransport

_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_HOUR = Retry(first_seconds=3600, longest_seconds=3600)

wallet = Consumer("wallet", topics=["payments", "orders"], retry=_HOUR)
mailer = Consumer("mailer", queues=["mail"], retry=_HOUR)
store = Consumer("store", topics=["products"])
store.keep_copy("prices", topic="products", type="product")


def _handle(event: Any, _session: Any) -> None:
    if event.payload["outcome"] == "dead":
        raise Reject("rejected")
    if event.payload["outcome"] == "retry":
        raise ValueError("failed")


wallet.on("paid")(_handle)
mailer.job("send")(_handle)


class Scenario:
    """Leaves events and jobs in every state, then runs the commands on them.

    Attributes:
        json_fields: The paths of the fields that each command printed, such as ``streams[].name``.
        redis_keys: Each key as ``name type``, without the prefix, and with ``<id>`` and ``<outbox>`` for those IDs.
    """

    def __init__(self, database_url: str, redis_url: str, prefix: str) -> None:
        self._database_url, self._redis_url, self._prefix = database_url, redis_url, prefix
        self._settings: dict[str, Any] = {
            "database_url": database_url,
            "redis_url": redis_url,
            "key_prefix": prefix,
            "lanes": {"orders": 2},
        }
        self.json_fields: dict[str, set[str]] = {}
        self.redis_keys: set[str] = set()

    def run(self) -> None:
        outcomes = ("applied", "retry", "dead")
        events = [Event(topic="payments", type="paid", key=each, payload={"outcome": each}) for each in outcomes]
        jobs = [self._job(each) for each in outcomes]
        tomorrow = datetime.now(UTC) + timedelta(days=1)
        unstarted = [self._job(priority=each) for each in ("high", "high", "normal", "low")]
        unstarted.append(self._job(run_at=tomorrow))
        with closing(Relay(RelaySettings(**self._settings))) as relay:
            self._publish(relay, *events, *jobs, Event(topic="orders", type="paid", payload={"outcome": "applied"}))
        self._consume(wallet, "payments")
        self._consume(mailer, "queue/mail")
        with (
            closing(Relay(RelaySettings(**self._settings))) as relay,
            psycopg.connect(self._database_url, autocommit=True) as connection,
        ):
            self._publish(relay, *unstarted)
            while not connection.execute("SELECT FROM outbox_group").rowcount:  # status needs it for replay streams
                relay.run_once()
        with closing(ListTransport.from_url(self._redis_url, prefix=self._prefix)) as lists:
            lists.read("mailer", "busy", ["queue/mail"], 1, 0)
        self._inspect([event.id for event in events], [job.id for job in (*jobs, *unstarted)])
        with self._running_relay():
            self._command("consumer clone", "wallet", "savings", "--yes")
        self._command("outbox replay", "--topic", "payments", "--group", "wallet", "--yes")
        self._command("outbox status")  # now with a replay stream
        self._read_keys()
        self._command("consumer jobs cancel", "mailer", unstarted[-1].id)
        self._command("consumer jobs requeue", "mailer", jobs[-1].id)
        for name in ("retry", "give-up"):
            self._command(f"consumer {name}", "wallet", "--all", "--dry-run")
            self._command(f"consumer {name}", "wallet", "--all", "--yes")
        self._command("consumer dead discard", "wallet", "--all", "--dry-run")
        self._command("consumer dead requeue", "wallet", "--all", "--dry-run")
        self._command("consumer dead requeue", "wallet", "--all", "--yes")
        self._command("consumer dead discard", "wallet", "--all", "--yes")
        self._command("consumer pause", "wallet")
        self._command("consumer resume", "wallet")
        self._recover()
        self._command("outbox drop-group", "wallet", "--yes", "--force")
        with psycopg.connect(self._database_url) as connection:  # a recently seen consumer cannot be deregistered
            connection.execute("UPDATE consumer_retention SET seen_at = now() - interval '1 day'")
        self._command("consumer forget", "wallet", "--yes")
        self._check_copy()
        self._command("outbox new-epoch", "--yes")
        self._command("outbox retire", "--force")

    @staticmethod
    def _job(outcome: str = "applied", **options: Any) -> Job:
        return Job(queue="mail", type="send", payload={"outcome": outcome}, **options)

    def _publish(self, relay: Relay, *events: Event) -> None:
        with psycopg.connect(self._database_url) as connection:
            record(connection, *events)
        published = 0
        while published < len(events):
            published += relay.run_once().published

    def _consume(self, handlers: Consumer, topic: str) -> None:
        """Run a worker until it has stored the topic's dead letter, which is its last event."""
        with (
            closing(Worker(handlers, ConsumerSettings(**self._settings, block_seconds=0.02))) as worker,
            psycopg.connect(self._database_url, autocommit=True) as connection,
        ):
            while not connection.execute("SELECT FROM dead_letters WHERE topic = %s", (topic,)).rowcount:
                worker.run_once()

    def _inspect(self, events: list[uuid.UUID], jobs: list[uuid.UUID]) -> None:
        for name in ("migrate", "status", "doctor", "top", "queues"):
            self._command(f"outbox {name}")
        for each in (*events, *jobs[:3]):
            self._command("outbox trace", each, "--payload")
        self._command("consumer migrate")
        self._command("consumer status")
        self._command("consumer doctor", f"{__name__}:wallet")
        self._command("consumer reconcile", f"{__name__}:wallet")
        self._command("consumer waiting", "wallet")
        self._command("consumer dead list", "wallet")
        self._command("consumer dead show", "wallet", events[-1], "--payload")
        self._command("consumer dead export", "wallet", as_json=False)
        self._command("consumer jobs list", "mail")
        self._command("consumer jobs show", "mail", *jobs, "--payload")

    def _recover(self) -> None:
        with psycopg.connect(self._database_url) as connection:  # the state after a late start, and after a refusal
            connection.execute(
                "INSERT INTO consumer_gaps (consumer, stream, state, cause, events) "
                "VALUES ('wallet', 'earlier', 'skipped', 'late', 1)"
            )
            connection.execute("UPDATE consumer_positions SET refused_since = now(), refused_until = now()")
        self._command("consumer gaps list", "wallet")
        self._command("consumer gaps dismiss", "wallet", "--yes")
        self._command("consumer adopt", "wallet", "--yes")

    def _check_copy(self) -> None:
        with psycopg.connect(self._database_url) as connection:
            connection.execute("""
                CREATE TABLE products (id int PRIMARY KEY, cents int);
                CREATE TABLE prices (LIKE products INCLUDING ALL);
                INSERT INTO products VALUES (1, 1), (2, 2);
                INSERT INTO prices VALUES (2, 0), (3, 3);
                SELECT outbox_record_changes('products', 'products', 'product', '{cents}')
            """)
        with self._running_relay():
            self._command("consumer resync", f"{__name__}:store", "--check")

    @contextmanager
    def _running_relay(self) -> Iterator[None]:
        relay = Relay(RelaySettings(**self._settings))
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(relay.run)
            try:
                yield
            finally:
                relay.stop()
            running.result()

    def _command(self, name: str, *arguments: object, as_json: bool = True) -> None:
        program, *words = name.split()
        result = CliRunner().invoke(
            {"outbox": outbox.cli.app, "consumer": consumer.cli.app}[program],
            [*words, *map(str, arguments), *(["--json"] if as_json else [])],
            env={
                "DATABASE_URL": self._database_url,
                "REDIS_URL": self._redis_url,
                "OUTBOX_KEY_PREFIX": self._prefix,
                "OUTBOX_LANES": "orders=2",
            },
            catch_exceptions=False,
        )
        assert result.stdout, f"{name}: {result.stderr}"
        self.json_fields.setdefault(name, set()).update(_paths(json.loads(result.stdout)))

    def _read_keys(self) -> None:
        client: Any = redis.Redis.from_url(self._redis_url, decode_responses=True)
        with client:
            for key in client.scan_iter(f"{self._prefix}*"):
                name = re.sub(r":lease:\d+", ":lease:<outbox>", _UUID.sub("<id>", key.removeprefix(self._prefix)))
                self.redis_keys.add(f"{name} {client.type(key)}")


def _paths(value: Any, parent: str = "") -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            yield from _paths(item, f"{parent}[]")
    elif isinstance(value, dict):
        for name, item in value.items():
            path = f"{parent}.{_UUID.sub('<id>', name)}".removeprefix(".")
            yield path
            yield from _paths(item, path)
