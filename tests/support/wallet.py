"""A sample wallet consumer, its tables and its events."""

from __future__ import annotations

import json
import uuid
from collections import Counter
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

import psycopg
from sqlalchemy import text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from consumer import Consumer, Envelope, Order, Retry
from consumer.ledger import LeasedRetry, Ledger
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker import Worker
from outbox.envelope import uuid7
from outbox.transport import Delivery
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually

TOPIC = "accounts"
APPLIED, DUPLICATE, STALE, IGNORED, DEAD, RETRY, PARKED, LOCKED = Outcome
Fields = dict[bytes, bytes]
TABLES = """
    CREATE TABLE public.effects (consumer text, event_id uuid, amount numeric(20,2));
    CREATE TABLE public.accounts (
        id text PRIMARY KEY, balance numeric(20,2) NOT NULL DEFAULT 0, version bigint, name text
    );
    CREATE TABLE public.names (name text PRIMARY KEY)
"""


class Base(DeclarativeBase):
    """Base class of the handlers' tables."""


class Name(Base):
    __tablename__ = "names"
    __table_args__ = {"schema": "public"}  # noqa: RUF012 - SQLAlchemy's own way
    name: Mapped[str] = mapped_column(primary_key=True)


def entry(kind: str = "credited", payload: Any = None, *, id: object = None, **fields: Any) -> Fields:
    """Return a stream entry in the relay's format, by default a credit of 1.00 to A. None omits a field."""
    wire = {"id": id or uuid7(), "type": kind, "subject": "A", "data": json.dumps(payload or {"amount": "1.00"})}
    wire |= fields
    return {n.encode(): v if isinstance(v, bytes) else str(v).encode() for n, v in wire.items() if v is not None}


def deliveries(*entries: Fields, first: int = 1, stream: str = TOPIC) -> list[Delivery]:
    return [Delivery(stream, f"{number}-0", fields) for number, fields in enumerate(entries, first)]


class Database:
    """Direct access to the test database."""

    def __init__(self, url: str, consumer: str = "ledger") -> None:
        self.url, self.consumer = url, consumer
        self.connection = psycopg.connect(url, autocommit=True)
        if not self.one("SELECT to_regclass('public.names')"):  # a shared database has them
            self.connection.execute(TABLES)

    def one(self, query: str, *parameters: Any) -> Any:
        row = self.connection.execute(query, parameters).fetchone()
        return row[0] if row and len(row) == 1 else row

    def all(self, query: str, *parameters: Any) -> list[Any]:
        return [row[0] if len(row) == 1 else row for row in self.connection.execute(query, parameters)]

    @property
    def effects(self) -> int:
        return int(self.one("SELECT count(*) FROM public.effects WHERE consumer = %s", self.consumer))

    @property
    def balance(self) -> Decimal:
        return self.one("SELECT coalesce(sum(balance), 0) FROM public.accounts WHERE id = 'A'")

    @property
    def processed(self) -> Counter[str]:
        return Counter(self.all("SELECT outcome FROM public.processed_messages WHERE consumer = %s", self.consumer))

    @property
    def waiting(self) -> Counter[str]:
        """Events in message_failures, by reason."""
        return Counter(self.all("SELECT reason FROM public.message_failures WHERE consumer = %s", self.consumer))

    def let_go(self) -> None:
        """Make all retries and parked events due."""
        self.connection.execute("UPDATE public.message_failures SET next_attempt_at = now() WHERE lease IS NULL")

    @property
    def dead(self) -> list[str]:
        return self.all("SELECT reason FROM public.dead_letters WHERE consumer = %s ORDER BY id", self.consumer)


def stored_outcomes(
    ledger: Ledger, connection: psycopg.Connection[Any], ids: Sequence[uuid.UUID]
) -> dict[uuid.UUID, str]:
    """Look up events with the barrier's statement."""
    statement, values = ledger.processed.barrier(ids, 2.0)
    [(outcomes,)] = connection.execute(statement, values)
    return {event_id: outcome for event_id, outcome in zip(ids, outcomes, strict=True) if outcome}


def again(processor: Processor, database: Database) -> list[Outcome | None]:
    """Run all retries and parked events immediately, oldest first. One that fails again is not run a second time."""
    database.let_go()
    outcomes: list[Outcome | None] = []
    failed: set[int] = set()
    postponed: list[LeasedRetry] = []  # their new delay passed during this call
    while leased := processor.gateway.lease(60, 500)[0]:
        postponed += [row for row in leased if row.id in failed]
        if rows := [row for row in leased if row.id not in failed]:
            results = processor.process(rows)
            failed |= {row.id for row, outcome in zip(rows, results, strict=True) if outcome is RETRY}
            outcomes += results
    if postponed:
        processor.gateway.release(postponed)
    return outcomes


def credit(event: Envelope, session: Session) -> None:
    """Insert an effect row and update the balance. Not idempotent, so duplicates are visible."""
    values = {"c": "ledger", "e": event.id, "a": Decimal(event.payload["amount"]), "k": event.key}
    session.execute(text("INSERT INTO public.effects VALUES (:c, :e, :a)"), values)
    session.execute(
        text(
            "INSERT INTO public.accounts (id, balance) VALUES (:k, :a) "
            "ON CONFLICT (id) DO UPDATE SET balance = accounts.balance + excluded.balance"
        ),
        values,
    )


def rename(event: Envelope, session: Session) -> None:
    """Overwrite unconditionally, so that ordering depends on the consumer."""
    session.execute(
        text(
            "INSERT INTO public.accounts (id, name, version) VALUES (:k, :n, :v) "
            "ON CONFLICT (id) DO UPDATE SET name = excluded.name, version = excluded.version"
        ),
        {"k": event.key, "n": event.payload["name"], "v": event.version},
    )


#: Another try at once, as good as without end.
SOON = Retry(attempts=1000, first_seconds=0.02, longest_seconds=0.02)


def wallet(*, name: str = "ledger") -> Consumer:
    consumer = Consumer(name, topics=[TOPIC], retry=SOON)
    consumer.on("credited", order=Order.ANY)(credit)
    consumer.on("renamed", order=Order.LATEST)(rename)
    consumer.ignore("noise")
    return consumer


def drain(worker: Worker, transport: MemoryTransport, *, group: str = "ledger", deliveries: int) -> Counter[Outcome]:
    """Run the worker until the given number of deliveries have finished, and assert that none is pending."""
    total: Counter[Outcome] = Counter()

    def done() -> bool:
        total.update(worker.run_once())
        return sum(n for outcome, n in total.items() if outcome is not RETRY) >= deliveries

    eventually(done)
    assert transport.pending(group, TOPIC) == 0
    return total
