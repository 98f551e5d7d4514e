"""Charge a card with an idempotency key: ``consumer run examples.effects.charge:billing``.

The key is the job ID, which is stable across retries. The card is charged once as long as the API retains the key.
"""

from __future__ import annotations

import os

import httpx
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Retry
from examples.effects.models import Charge

billing = Consumer("billing", queues=["charges"], retry=Retry(retry_on=(httpx.TransportError,)))  # outage or timeout


@billing.job("charge_card")
def charge(job: Envelope, session: Session) -> None:
    """Charge the card and store the charge ID. A retry after a timeout receives the original response."""
    response = httpx.post(
        f"{os.environ['PAYMENTS_URL']}/charges",
        json={"order": job.key, "amount_cents": job.payload["amount_cents"]},
        headers={"Idempotency-Key": str(job.id)},
        timeout=10,
    )
    response.raise_for_status()
    session.add(Charge(order_id=job.key, charge_id=response.json()["id"]))
