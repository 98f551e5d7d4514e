"""A harness for dead letters, with a real relay, Redis and worker."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Retry
from consumer.cli import app
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from tests.support.cached_cli import invoke
from tests.support.relay_harness import TABLES, TOPIC, RelayHarness, drain, note
from tests.support.waiting import eventually

NAME = "shop"


class Shop(RelayHarness):
    """A consumer whose handler fails until it is fixed, and an operator."""

    broken = True

    def __init__(self, database_url: str, redis_url: str, prefix: str) -> None:
        super().__init__(database_url, redis_url, prefix)
        self.db.execute(TABLES)
        self.seen: list[Envelope] = []

    def handle(self, event: Envelope, session: Session) -> None:
        self.seen.append(event)
        note(event, session)
        if self.broken:
            raise ValueError("the handler is broken")

    def consumer(self, *types: str, order: Order = Order.ANY) -> Consumer:
        created = Consumer(NAME, topics=[TOPIC], retry=Retry(2, 0.01, 0.01))
        for kind in types or ("credited",):
            created.on(kind, order=order)(self.handle)
        return created

    def work(self, until: Callable[[], object], consumer: Consumer | None = None, **options: Any) -> None:
        """Publish, then run a worker until the condition holds."""
        drain(self.relay())
        given: dict[str, Any] = {
            "database_url": self.database_url,
            "redis_url": self.redis_url,
            "key_prefix": self.prefix,
        }
        worker = Worker(consumer or self.consumer(), ConsumerSettings(**given, **({"block_seconds": 0.02} | options)))

        def done() -> object:
            worker.run_once()
            return until()

        try:
            eventually(done)
        finally:
            worker.close()

    def waiting(self) -> int:
        return int(self.one("SELECT count(*) FROM public.message_failures"))

    def is_idle(self) -> bool:
        """Return whether no event is waiting or pending."""
        return not self.waiting() and not self.redis.xpending(self.key(), NAME)["pending"]

    def wait_for_dead_letters(self, number: int = 1) -> Callable[[], bool]:
        return lambda: self.dead() == number and self.is_idle()

    def done(self, number: int) -> Callable[[], bool]:
        return lambda: self.effects().total() == number and self.is_idle()

    def dead_command(self, what: str, *arguments: str, code: int = 0) -> str:
        result = invoke(app, ["dead", what, NAME, *arguments], env={"DATABASE_URL": self.database_url})
        assert result.exit_code == code, (result.output, result.exception)
        return result.stdout

    def requeue(self, *arguments: str) -> int:
        return int(json.loads(self.dead_command("requeue", *arguments, "--yes", "--json"))["requeued"])

    def letters(self) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = json.loads(self.dead_command("list", "--json"))
        return found


@pytest.fixture
def shop(database_url: str, redis_url: str, prefix: str) -> Iterator[Shop]:
    with Shop(database_url, redis_url, prefix) as created:
        yield created
