"""In-process workers with a read-then-write `Order.KEY` handler, fed directly through Redis."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import psycopg
import redis

from consumer import Consumer, Envelope, Order, Retry
from consumer.ledger import Operations, Selection
from consumer.operations import dead_letters
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.envelope import uuid7
from outbox.transport import Router, stream_of
from tests.support.waiting import eventually

GROUP, TOPIC = "wallet", "wallets"
_APPEND = "INSERT INTO histories VALUES (%s, %s) ON CONFLICT (key) DO UPDATE SET numbers = excluded.numbers"


class KeyScene:
    """Each key's history lists the applied events. A lost update leaves a number out.

    Attributes:
        errors: Exceptions that the handler raises, by key and number.
        during: Called in the handler, between its read and its write.
        calls: The key and number of each handler call.
    """

    def __init__(self, stack: ExitStack, database_url: str, redis_url: str, prefix: str, concurrency: int) -> None:
        self.concurrency = concurrency
        self._stack, self.database_url, self._redis_url, self._prefix = stack, database_url, redis_url, prefix
        self.db = stack.enter_context(psycopg.connect(database_url, autocommit=True))
        self.db.execute("CREATE TABLE histories (key text PRIMARY KEY, numbers int[])")
        self.redis: Any = stack.enter_context(redis.Redis.from_url(redis_url))
        self.lanes = 1
        self.errors: dict[tuple[str | None, int], Exception] = {}
        self.during: Callable[[Envelope], object] = lambda _: None
        self.calls: list[tuple[str | None, int]] = []
        self.entries: dict[tuple[str | None, int], dict[str, Any]] = {}

    def consumer(self, *types: str, order: Order = Order.KEY, attempts: int = 1000) -> Consumer:
        created = Consumer(GROUP, topics=[TOPIC], retry=Retry(attempts, first_seconds=0.01, longest_seconds=0.01))
        for type in types or ("changed",):
            created.on(type, order=order, raw=True)(self._handle)
        return created

    def _handle(self, event: Envelope, connection: Any) -> None:
        self.calls.append((event.key, event.payload))
        row = connection.execute("SELECT numbers FROM histories WHERE key = %s", (event.key,)).fetchone()
        self.during(event)
        connection.execute(_APPEND, (event.key, [*(row[0] if row else []), event.payload]))
        if error := self.errors.get((event.key, event.payload)):
            raise error

    def transport(self) -> Router:
        return Router.from_url(self._redis_url, prefix=self._prefix, block_seconds=1)

    def worker(
        self, consumer: Consumer | None = None, options: dict[str, Any] | None = None, **settings: Any
    ) -> Worker:
        given = {
            "database_url": self.database_url,
            "redis_url": self._redis_url,
            "key_prefix": self._prefix,
            "lanes": {TOPIC: self.lanes},
            "block_seconds": 0.001,
            "check_seconds": 0.01,
            "claim_seconds": 600,
            "concurrency": self.concurrency,
        }
        worker = Worker(consumer or self.consumer(), ConsumerSettings(**given | settings), **options or {})
        self._stack.callback(worker.close)
        return worker

    def stream_key(self, key: str | None = None) -> str:
        return f"{self._prefix}{{{stream_of(TOPIC, key, self.lanes)}}}"

    def add(self, key: str | None, *numbers: int, type: str = "changed") -> None:
        """Publish events. A number that was published before keeps its event ID."""
        for number in numbers:
            fields = {"id": str(uuid7()), "type": type, "data": number} | ({} if key is None else {"subject": key})
            self.redis.xadd(self.stream_key(key), self.entries.setdefault((key, number), fields))

    def histories(self) -> dict[str, list[int]]:
        return dict(self.db.execute("SELECT key, numbers FROM histories").fetchall())

    def column(self, query: str) -> list[Any]:
        return [row[0] for row in self.db.execute(query)]

    def reasons(self) -> list[str]:
        """Return the reasons of the waiting events, oldest first."""
        return self.column("SELECT reason FROM message_failures ORDER BY id")

    def run_until(self, condition: Callable[[], object], *workers: Worker) -> None:
        def step() -> object:
            for worker in workers:
                worker.run_once()
            return condition()

        eventually(step, 60)

    def expect(self, histories: dict[str, list[int]], *workers: Worker) -> None:
        """Run until as many events are applied as expected, then compare."""
        total = sum(map(len, histories.values()))
        applied = "SELECT count(*) FROM processed_messages WHERE outcome = 'applied'"
        self.run_until(lambda: self.column(applied)[0] >= total, *workers)
        assert self.histories() == histories

    def act_on_dead_letters(self, action: Callable[..., Any], **options: Any) -> None:
        operations = Operations(GROUP)
        list(action(self.db, operations, dead_letters.choose(self.db, operations, Selection()), **options))

    def expire_leases(self) -> None:
        self.db.execute("UPDATE consumer_workers SET expires_at = now()")

    @contextmanager
    def ledger_row_locked(self, key: str, number: int) -> Iterator[None]:
        """Hold an event's ledger row in an open transaction, as a frozen worker does, then roll back."""
        with psycopg.connect(self.database_url) as frozen:
            insert = "INSERT INTO processed_messages (consumer, event_id) VALUES (%s, %s)"
            frozen.execute(insert, (GROUP, self.entries[key, number]["id"]))
            yield
            frozen.rollback()
