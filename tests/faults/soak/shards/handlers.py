"""The consumer of all outboxes."""

from __future__ import annotations

from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Retry
from tests.faults.soak import products
from tests.faults.soak.handlers import fail_randomly, service
from tests.support.relay_harness import TOPIC

#: No unique constraint, so duplicate effects appear as rows.
TABLES = """
    CREATE TABLE public.effects (
        number bigint GENERATED ALWAYS AS IDENTITY, event_id uuid, outbox text, key text, version bigint
    )
"""


def record_effect(event: Envelope, session: Session) -> None:
    session.execute(
        text("INSERT INTO public.effects (event_id, outbox, key, version) VALUES (:id, :outbox, :key, :version)"),
        {"id": event.id, "outbox": event.outbox, "key": event.key, "version": event.version},
    )
    fail_randomly()


_retry = Retry(attempts=1000, first_seconds=0.2, longest_seconds=1)
ledger = Consumer("ledger", topics=[TOPIC, products.TOPIC], retry=_retry, database=service and service.database)
ledger.on("credited", order=Order.KEY)(service.handler(record_effect) if service else record_effect)
ledger.keep_copy("public.prices", topic=products.TOPIC, type=products.TYPE)
