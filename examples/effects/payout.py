"""Three strategies for a payout API without idempotency keys. None guarantees exactly one payout.

* ``at_least_once`` retries when the outcome is unknown. It may pay twice.
* ``at_most_once`` commits a record of the attempt before the call and never repeats an unfinished attempt. It may not
  pay at all, but then leaves a row with the status ``unknown`` for an operator.
* ``check_first`` looks up the payout before sending it. It may pay twice if the first request is still in flight.

Run one of these consumers: ``consumer run examples.effects.payout:at_most_once``. For ``at_least_once``, set
``CONSUMER_DURABLE_COMMITS=true``, or a PostgreSQL crash can repeat several calls.
"""

from __future__ import annotations

import os

import httpx
from sqlalchemy import delete, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Retry, separate_transaction
from examples.effects.models import Payout

retry_outages = Retry(retry_on=(httpx.ConnectError,))  # no request was sent, so retry indefinitely
at_least_once = Consumer("payouts-at-least-once", topics=["payouts"], retry=retry_outages)
at_most_once = Consumer("payouts-at-most-once", topics=["payouts"], retry=retry_outages)
check_first = Consumer("payouts-check-first", topics=["payouts"], retry=retry_outages)


@at_least_once.on("payout.requested")
def pay(event: Envelope, session: Session) -> None:
    """Send the payout. A crash between the call and the commit leaves no record, so the retry pays again."""
    _call(event).raise_for_status()
    session.add(Payout(id=event.id, status="paid"))


@at_most_once.on("payout.requested")
def pay_unless_begun(event: Envelope, session: Session) -> None:
    """Send the payout unless an earlier attempt began and then crashed or lost its response."""
    begin = insert(Payout).values(id=event.id, status="begun").on_conflict_do_nothing().returning(Payout.id)
    engine = session.connection().engine
    with separate_transaction(), engine.begin() as separate:  # commits before the call
        is_first = separate.execute(begin).first() is not None
    status = "unknown"
    if is_first:
        try:
            status = "paid" if _call(event).is_success else "unknown"
        except httpx.ConnectError:  # no request was sent, so a retry is safe
            with separate_transaction(), engine.begin() as separate:
                separate.execute(delete(Payout).where(Payout.id == event.id))
            raise
    session.execute(update(Payout).where(Payout.id == event.id).values(status=status))


@check_first.on("payout.requested")
def pay_unless_exists(event: Envelope, session: Session) -> None:
    """Send the payout unless the API already has one with the event ID as its reference."""
    existing = httpx.get(f"{os.environ['PAYMENTS_URL']}/payouts", params={"reference": str(event.id)}, timeout=10)
    if not existing.raise_for_status().json():
        _call(event).raise_for_status()
    session.add(Payout(id=event.id, status="paid"))


def _call(event: Envelope) -> httpx.Response:
    body = {"reference": str(event.id), "account": event.key, "amount_cents": event.payload["amount_cents"]}
    return httpx.post(f"{os.environ['PAYMENTS_URL']}/payouts", json=body, timeout=10)
