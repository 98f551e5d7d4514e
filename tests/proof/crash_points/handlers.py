"""The consumers under test and their tables."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Retry
from tests.support.committing_service import CommittingService

TOPIC, QUEUE = "accounts", "letters"
#: Attempts before an event is dead-lettered.
ATTEMPTS = 2

#: The producer writes `payments` and handlers write `effects`. Neither has a unique key, so duplicates are visible.
TABLES = """
    CREATE TABLE public.payments (
        event_id uuid, key text, version bigint, fails int, paid_at timestamptz DEFAULT now()
    );
    CREATE TABLE public.effects (event_id uuid, key text, version bigint);
    CREATE TABLE public.limits (key text PRIMARY KEY, version bigint);
    CREATE TABLE public.fixed (at timestamptz DEFAULT now())
"""

#: Runs a query on another connection and returns its single value. `World.run` sets it in each child process.
query_outside: Callable[..., Any] | None = None


def credit(event: Envelope, session: Session) -> None:
    _credit(event, session, event.version)


def _credit(event: Envelope, session: Session, version: int | None) -> None:
    """Record an effect. Fail as often as the payload specifies, unless the table `fixed` has a row."""
    row = {"id": event.id, "key": event.key, "version": version}
    session.execute(text("INSERT INTO public.effects VALUES (:id, :key, :version)"), row)
    if fails := event.payload["fails"]:
        # The handler's own transaction has already deleted this row, so read it on another connection.
        assert query_outside
        failed = query_outside("SELECT attempts FROM public.message_failures WHERE event_id = %s", event.id) or 0
        if failed < fails and not session.scalar(text("SELECT count(*) FROM public.fixed")):
            raise ValueError("the handler is broken")


def credit_in_order(event: Envelope, session: Session) -> None:
    """Number the effect by its place in its key, which equals its version only if the key is applied in order."""
    applied = session.scalar(text("SELECT count(*) FROM public.effects WHERE key = :key"), {"key": event.key})
    _credit(event, session, applied + 1)


def limit(event: Envelope, session: Session) -> None:
    """Overwrite unconditionally: ordering is the library's responsibility."""
    statement = (
        "INSERT INTO public.limits VALUES (:key, :version) ON CONFLICT (key) DO UPDATE SET version = excluded.version"
    )
    session.execute(text(statement), {"key": event.key, "version": event.version})


def _for_each(handler: Callable[[Envelope, Session], None]) -> Callable[[list[Envelope], Session], None]:
    def handle_batch(events: list[Envelope], session: Session) -> None:
        for event in events:
            handler(event, session)

    return handle_batch


def joined_ledger(service: CommittingService) -> Consumer:
    """Return `ledger` with handlers that commit their own sessions."""
    made = Consumer("ledger", topics=[TOPIC], retry=Retry(ATTEMPTS), database=service.database)
    made.on("paid", order=Order.ANY)(service.handler(credit))
    made.on("limited", order=Order.LATEST)(service.handler(limit))
    return made


ledger = Consumer("ledger", topics=[TOPIC], retry=Retry(ATTEMPTS))
ledger.on("paid", order=Order.ANY)(credit)
ledger.on("limited", order=Order.LATEST)(limit)

ordered_ledger = Consumer("ledger", topics=[TOPIC], retry=Retry(ATTEMPTS))
ordered_ledger.on("paid", order=Order.KEY)(credit_in_order)
ordered_ledger.on("limited", order=Order.LATEST)(limit)

batched_ledger = Consumer("ledger", topics=[TOPIC], retry=Retry(ATTEMPTS))
batched_ledger.on_batch("paid", order=Order.ANY)(_for_each(credit))
batched_ledger.on_batch("limited", order=Order.LATEST)(_for_each(limit))

job_consumer = Consumer("job_consumer", queues=[QUEUE], retry=Retry(ATTEMPTS))
job_consumer.job("paid")(credit)
