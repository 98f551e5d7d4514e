"""Run relays and workers in the test process, on Redis streams."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack
from typing import Any

import psycopg
import redis

from consumer import Consumer
from consumer.processing.outcomes import Outcome
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support.waiting import eventually
from tests.support.wallet import TABLES, TOPIC


def event(kind: str, payload: Any, **fields: Any) -> Event:
    return Event(topic=TOPIC, type=kind, payload=payload, **fields)


def drain(worker: Worker, wanted: int) -> Counter[Outcome]:
    """Run the worker until `wanted` deliveries have an outcome other than a retry."""
    total: Counter[Outcome] = Counter()

    def done() -> bool:
        total.update(worker.run_once())
        return sum(n for outcome, n in total.items() if outcome is not Outcome.RETRY) >= wanted

    eventually(done)
    return total


class StreamHarness:
    """Creates relays and workers for one database and key prefix, and inspects both servers."""

    def __init__(self, database_url: str, redis_url: str, prefix: str, stack: ExitStack) -> None:
        self.addresses = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
        self.redis: Any = stack.enter_context(redis.Redis.from_url(redis_url))
        self.sql = stack.enter_context(psycopg.connect(database_url, autocommit=True))
        self.sql.execute(TABLES)
        self._stack = stack

    def relay(self, **options: Any) -> Relay:
        relay = Relay(RelaySettings(**self.addresses, **options))
        self._stack.callback(relay.close)
        return relay

    def worker(self, consumer: Consumer, **options: Any) -> Worker:
        parts = {name: options.pop(name) for name in ("observer", "transport", "crash_records") if name in options}
        short = {"claim_seconds": 0.05, "check_seconds": 0.02, "block_seconds": 0.02}
        worker = Worker(consumer, ConsumerSettings(**self.addresses, **(short | options)), **parts)
        self._stack.callback(worker.close)
        return worker

    def key(self, stream: str = TOPIC) -> str:
        return f"{self.addresses['key_prefix']}{{{stream}}}"

    def add(self, *entries: dict[bytes, bytes], stream: str = TOPIC) -> list[bytes]:
        return [self.redis.xadd(self.key(stream), fields) for fields in entries]

    def pending(self, group: str = "ledger", stream: str = TOPIC) -> int:
        return int(self.redis.xpending(self.key(stream), group)["pending"])

    def record(self, *events: Event) -> None:
        for event in events:  # each in its own transaction
            with psycopg.connect(self.addresses["database_url"]) as connection:
                record(connection, event)

    def count(self, query: str) -> Any:
        row = self.sql.execute(query).fetchone()
        return row[0] if row and len(row) == 1 else row

    @property
    def effects(self) -> int:
        return int(self.count("SELECT count(*) FROM public.effects"))
