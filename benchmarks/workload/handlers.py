"""The code that the workers and the hand-written loops of the ``consumer`` suite share."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import psycopg
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.orm import Session, sessionmaker

from benchmarks.harness.measure import Bench
from consumer import Envelope

_CREDIT_RAW = "UPDATE wallet SET balance = balance + %s WHERE id = %s"
CREDIT = text(_CREDIT_RAW % (":amount", ":id"))
_CREDIT_MANY = """
    UPDATE wallet SET balance = balance + batch.amount
    FROM (
        SELECT id, sum(amount) AS amount FROM unnest(%s::text[], %s::bigint[]) AS batch (id, amount) GROUP BY id
    ) AS batch
    WHERE wallet.id = batch.id
"""

#: Processes some events and returns their number.
Consume = Callable[[], int]


def engine_url(bench: Bench, driver: str) -> sqlalchemy.URL:
    return sqlalchemy.make_url(bench.postgres).set(drivername=f"postgresql+{driver}")


def credit_parameters(event: Envelope) -> dict[str, Any]:
    return {"amount": event.payload["amount_halala"], "id": event.key}


@contextmanager
def session_factory(bench: Bench) -> Iterator[sessionmaker[Session]]:
    engine = sqlalchemy.create_engine(engine_url(bench, "psycopg"))
    yield sessionmaker(engine)
    engine.dispose()


def credit_raw(event: Envelope, connection: psycopg.Connection[Any]) -> None:
    connection.execute(_CREDIT_RAW, (event.payload["amount_halala"], event.key))


def credit_many(events: Sequence[Envelope], connection: psycopg.Connection[Any]) -> None:
    wallets = [event.key for event in events]
    amounts = [event.payload["amount_halala"] for event in events]
    connection.execute(_CREDIT_MANY, (wallets, amounts))
