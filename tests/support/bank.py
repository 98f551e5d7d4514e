"""A small application for handlers to work on, and a harness that runs them without Redis."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import psycopg
import sqlalchemy
from sqlalchemy import ForeignKey, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from consumer import Consumer, Order
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from outbox.envelope import uuid7
from outbox.postgres import connections
from outbox.transport import Delivery

TABLES = """
    CREATE TABLE wallets (id int PRIMARY KEY, balance int NOT NULL);
    CREATE TABLE entries (
        id serial PRIMARY KEY, wallet_id int REFERENCES wallets DEFERRABLE INITIALLY DEFERRED, amount int
    );
    CREATE TABLE notes (id serial PRIMARY KEY, body text, author text DEFAULT current_user);
    CREATE SCHEMA tenant;
    CREATE TABLE tenant.notes (LIKE notes INCLUDING ALL);
    GRANT USAGE ON SCHEMA tenant TO PUBLIC;
    GRANT ALL ON wallets, entries, notes, tenant.notes, entries_id_seq, notes_id_seq TO PUBLIC;
    INSERT INTO wallets VALUES (1, 0), (2, 0), (3, 0)
"""
CREDIT = text("UPDATE wallets SET balance = balance + :amount WHERE id = :wallet")
ADD_NOTE = text("INSERT INTO notes (body) VALUES (:body)")
#: Violates a deferred constraint, so it fails at COMMIT.
ADD_ORPHAN = text("INSERT INTO entries (wallet_id) VALUES (404)")


class Base(DeclarativeBase):
    pass


class Wallet(Base):
    __tablename__ = "wallets"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]
    entries: Mapped[list[Entry]] = relationship(order_by="Entry.id", cascade="all, delete-orphan")


class Entry(Base):
    __tablename__ = "entries"
    id: Mapped[int] = mapped_column(primary_key=True)
    wallet_id: Mapped[int] = mapped_column(ForeignKey("wallets.id"))
    amount: Mapped[int]


class Note(Base):
    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)
    body: Mapped[str]


def delivery(kind: str, payload: Any = None, key: str | None = "k", version: int | None = None) -> Delivery:
    fields = {"id": uuid7(), "type": kind, "subject": key, "version": version, "data": json.dumps(payload)}
    encoded = {name.encode(): str(value).encode() for name, value in fields.items() if value is not None}
    return Delivery("bank", "1-0", encoded)


class Bank(ExitStack):
    """A database with the tables above. Its own connection sees only committed data."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self.url = url
        self.connection = self.enter_context(psycopg.connect(url, autocommit=True))
        if self.column("SELECT to_regclass('wallets')") == [None]:  # a shared database has them
            self.connection.execute(TABLES)

    def engine(self, prepare_threshold: int | None = 5) -> sqlalchemy.Engine:
        engine = connections.engine(self.url, "test")
        sqlalchemy.event.listen(engine, "connect", lambda raw, _: setattr(raw, "prepare_threshold", prepare_threshold))
        self.callback(engine.dispose)
        return engine

    def run(
        self, *handlers: Callable[..., object], raw: bool = False, timeout_seconds: float | None = None, **options: Any
    ) -> list[Outcome | None]:
        """Process one event per handler, as one group. The options are those of `Consumer`."""
        consumer = Consumer("bank", topics=["bank"], **options)
        for number, handler in enumerate(handlers):
            consumer.on(f"type{number}", order=Order.ANY, raw=raw, timeout_seconds=timeout_seconds)(handler)
        return Processor(consumer, self.engine()).process([delivery(f"type{n}", n) for n in range(len(handlers))])

    def retry(self, processor: Processor) -> list[Outcome | None]:
        """Make every waiting event due, and process one lease."""
        self.connection.execute("UPDATE message_failures SET next_attempt_at = now()")
        return processor.process(processor.gateway.lease(60, 500)[0])

    def rows(self, query: str) -> list[tuple[Any, ...]]:
        return self.connection.execute(query).fetchall()

    def column(self, query: str) -> list[Any]:
        return [row[0] for row in self.rows(query)]

    @property
    def notes(self) -> list[str]:
        return self.column("SELECT body FROM notes ORDER BY id")

    @property
    def failures(self) -> list[tuple[str, int]]:
        return self.rows("SELECT error_class, attempts FROM message_failures ORDER BY id")
