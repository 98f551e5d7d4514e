"""What the soak's consumers do: they keep accounts, and write down what they did: ``consumer run tests.faults.soak.handlers:ledger``."""

from __future__ import annotations

import random

from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Retry
from consumer.handlers import Handler
from tests.support.relay_harness import LATEST, TOPIC

#: `effects` has no unique constraint, so that a double effect is a row.
TABLES = """
    CREATE TABLE public.effects (
        number bigint GENERATED ALWAYS AS IDENTITY, event_id uuid, type text, key text, version bigint, amount bigint
    );
    CREATE TABLE public.balances (key text PRIMARY KEY, amount bigint)
"""

#: So many of a handler's calls fail, after their effect.
FAILING = 0.02


def now_and_then() -> None:
    if random.random() < FAILING:
        raise RuntimeError("now and then")


def credit(event: Envelope, session: Session) -> None:
    note_effect(event, session)
    session.execute(
        text(
            "INSERT INTO public.balances AS b VALUES (:key, :amount) "
            "ON CONFLICT (key) DO UPDATE SET amount = b.amount + excluded.amount"
        ),
        {"key": event.key, "amount": event.payload["amount"]},
    )
    now_and_then()


def note_effect(event: Envelope, session: Session) -> None:
    """Without a look at what is there: once, and in which order, is the consumer's to keep."""
    session.execute(
        text(
            "INSERT INTO public.effects (event_id, type, key, version, amount) "
            "VALUES (:id, :type, :key, :version, :amount)"
        ),
        {"id": event.id, "type": event.type, "key": event.key, "version": event.version} | event.payload,
    )


def limit(event: Envelope, session: Session) -> None:
    note_effect(event, session)
    now_and_then()


def consumer(credit: Handler = credit) -> Consumer:
    made = Consumer("ledger", topics=[TOPIC], retry=Retry(attempts=1000, first_seconds=0.2, longest_seconds=1))
    made.on("credited")(credit)
    made.on(LATEST, order=Order.LATEST)(limit)
    return made


ledger = consumer()
