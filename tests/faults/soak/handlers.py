"""The soak test's consumers, which maintain balances and record every effect."""

from __future__ import annotations

import os
import random

from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Retry
from consumer.handlers import Handler
from tests.faults.soak import products
from tests.faults.soak.delays import log_delays
from tests.faults.soak.logs import INJECTED
from tests.support.committing_service import CommittingService
from tests.support.relay_harness import LATEST, TOPIC

#: `effects` has no unique constraint, so duplicate effects appear as rows.
TABLES = """
    CREATE TABLE public.effects (
        number bigint GENERATED ALWAYS AS IDENTITY, event_id uuid, type text, key text, version bigint, amount bigint
    );
    CREATE TABLE public.balances (key text PRIMARY KEY, amount bigint);
    CREATE TABLE public.limits (key text PRIMARY KEY, amount bigint, event_id uuid);
    CREATE TABLE public.late_effects (consumer text, event_id uuid)
"""

#: Fraction of handler calls that fail after writing their effect.
FAILURE_RATE = 0.02

if "SOAK_CONSUMER" in os.environ:
    log_delays()

service = None
if _driver := os.environ.get("SOAK_DRIVER"):
    service = CommittingService(_driver, os.environ["DATABASE_URL"], pooled=bool(os.environ.get("SOAK_POOLED")))


def fail_randomly() -> None:
    if random.random() < FAILURE_RATE:
        raise RuntimeError(INJECTED)


def credit(event: Envelope, session: Session) -> None:
    record_effect(event, session)
    session.execute(
        text(
            "INSERT INTO public.balances AS b VALUES (:key, :amount) "
            "ON CONFLICT (key) DO UPDATE SET amount = b.amount + excluded.amount"
        ),
        {"key": event.key, "amount": event.payload["amount"]},
    )
    fail_randomly()


def credit_in_two_steps(event: Envelope, session: Session) -> None:
    """Read and then write without a lock, which loses updates unless each key runs one event at a time."""
    key = {"key": event.key}
    balance = session.scalar(text("SELECT amount FROM public.balances WHERE key = :key"), key) or 0
    record_effect(event, session)
    session.execute(
        text("INSERT INTO public.balances VALUES (:key, :amount) ON CONFLICT (key) DO UPDATE SET amount = :amount"),
        key | {"amount": balance + event.payload["amount"]},
    )
    fail_randomly()


def record_effect(event: Envelope, session: Session) -> None:
    """Insert unconditionally: deduplication and ordering are the library's responsibility."""
    session.execute(
        text(
            "INSERT INTO public.effects (event_id, type, key, version, amount) "
            "VALUES (:id, :type, :key, :version, :amount)"
        ),
        {"id": event.id, "type": event.type, "key": event.key, "version": event.version} | event.payload,
    )


def limit(event: Envelope, session: Session) -> None:
    """Maintain a projection of `accounts.credit_limit`."""
    record_effect(event, session)
    session.execute(
        text(
            "INSERT INTO public.limits VALUES (:key, :amount, :id) "
            "ON CONFLICT (key) DO UPDATE SET amount = excluded.amount, event_id = excluded.event_id"
        ),
        {"key": event.key, "amount": event.payload["amount"], "id": event.id},
    )
    fail_randomly()


def consumer(name: str, credit: Handler = credit, order: Order = Order.ANY) -> Consumer:
    retry = Retry(attempts=1000, first_seconds=0.2, longest_seconds=1)
    keeps_copy = name == os.environ.get("SOAK_COPY")
    topics = [TOPIC, products.TOPIC] if keeps_copy else [TOPIC]
    made = Consumer(name, topics=topics, retry=retry, database=service and service.database)
    if keeps_copy:
        made.keep_copy("public.prices", topic=products.TOPIC, type=products.TYPE)
    made.on("credited", order=order)(service.handler(credit) if service else credit)
    made.on(LATEST, order=Order.LATEST)(service.handler(limit) if service else limit)
    return made


#: `ledger` shares the producer's database, and `billing` has its own.
ledger, billing = consumer("ledger"), consumer("billing")
ordered_ledger = consumer("ledger", credit_in_two_steps, Order.KEY)
#: Joins after events have been trimmed, each time under a new name.
late = Consumer(os.environ.get("SOAK_CONSUMER", "late"), topics=[TOPIC], database=service and service.database)


def record_late_effect(event: Envelope, session: Session) -> None:
    values = {"consumer": late.name, "id": event.id}
    session.execute(text("INSERT INTO public.late_effects VALUES (:consumer, :id)"), values)


for _type in ("credited", LATEST):
    late.on(_type, order=Order.ANY)(service.handler(record_late_effect) if service else record_late_effect)
