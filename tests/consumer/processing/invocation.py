"""Tables and fixtures for calling a handler in a transaction."""

from __future__ import annotations

import asyncio
import itertools
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import ForeignKey, text
from sqlalchemy.ext.asyncio import AsyncAttrs, AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from consumer import Consumer, Envelope
from consumer.ledger import Ledger
from consumer.ledger.catalog import CatalogCache
from consumer.processing.bookkeeping import LockWait
from consumer.processing.lending.adapters.sqlalchemy_listeners import install_listeners
from consumer.processing.lending.databases import Databases
from consumer.processing.lending.transactions import WorkerTransactions
from outbox.envelope import uuid7
from outbox.postgres import connections
from outbox.transport import Delivery

CallHandler = Callable[..., None]


class Base(AsyncAttrs, DeclarativeBase):
    """Base class of the handlers' tables."""


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int] = mapped_column(default=0)
    entries: Mapped[list[Entry]] = relationship(order_by="Entry.id")


class Entry(Base):
    __tablename__ = "entries"
    id: Mapped[int] = mapped_column(primary_key=True)
    account: Mapped[str] = mapped_column(ForeignKey("accounts.id"))


def event(payload: Any = 1) -> Envelope:
    return Envelope(uuid.uuid4(), "accounts", "credited", b"1", payload, key="A")


def delivery(kind: str, payload: str = "1") -> Delivery:
    fields = {b"id": str(uuid7()).encode(), b"type": kind.encode(), b"subject": b"A", b"data": payload.encode()}
    return Delivery("accounts", f"{next(_numbers)}-0", fields)


_numbers = itertools.count(1)


@pytest.fixture
def engine(database_url: str) -> Iterator[sqlalchemy.Engine]:
    made = connections.engine(database_url, "kinds", pool_size=1, max_overflow=0, pool_timeout=5)
    Base.metadata.create_all(made)
    with made.begin() as connection:
        connection.execute(text("INSERT INTO accounts VALUES ('A', 0)"))
    yield made
    made.dispose()


@pytest.fixture
def call(engine: sqlalchemy.Engine) -> CallHandler:
    """Calls a handler in a transaction of its own, which is committed unless it raises."""

    def run(function: Any, *events: Envelope, batch: bool = False, **options: Any) -> None:
        overdue = options.pop("overdue", lambda: None)
        consumer = Consumer("kinds", topics=["accounts"])
        (consumer.on_batch if batch else consumer.on)("credited", **options)(function)
        handler = consumer.handler("credited")
        assert handler is not None
        install_listeners(consumer)
        databases = Databases(consumer, engine)
        arguments = (engine, Ledger("kinds"), LockWait(2), CatalogCache())
        transactions = WorkerTransactions(databases.of, *arguments, owns_connection=True)
        with closing(databases), closing(transactions):
            transactions.select(*databases.in_use())
            transactions.begin_without_unit()
            invocation = transactions.invocation(handler)
            committed = False
            try:
                invocation.call(events or [event()], overdue)
                transactions.commit((), durable=True, following=None)
                committed = True
            finally:
                with transactions.after_transaction():
                    assert invocation.close(committed=committed) == []

    return run


def balance(engine: sqlalchemy.Engine) -> int:
    with engine.connect() as connection:
        return int(connection.execute(text("SELECT balance FROM accounts WHERE id = 'A'")).scalar_one())


async def credit(event: Envelope, session: AsyncSession) -> None:
    account = await session.get_one(Account, event.key, with_for_update=True)
    await asyncio.sleep(0)
    account.balance += event.payload


def idle_in_transaction(engine: sqlalchemy.Engine) -> int:
    with engine.connect() as connection:
        query = """SELECT count(*) FROM pg_stat_activity
            WHERE datname = current_database() AND application_name = 'kinds' AND state LIKE 'idle in%'"""
        return int(connection.scalar(text(query)))


class Failures:
    """Reads recorded failures directly from the database."""

    def __init__(self, engine: sqlalchemy.Engine) -> None:
        self._engine = engine

    def all(self, query: str) -> list[tuple[Any, ...]]:
        with self._engine.connect() as connection:
            return [tuple(row) for row in connection.execute(text(query))]

    @property
    def waiting(self) -> list[tuple[Any, ...]]:
        return self.all("SELECT error_class, attempts FROM message_failures ORDER BY id")

    @property
    def dead(self) -> list[tuple[Any, ...]]:
        return self.all("SELECT reason, error FROM dead_letters ORDER BY id")
