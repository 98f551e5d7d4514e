"""``python -m examples.effects`` creates the tables and records sample messages."""

from __future__ import annotations

import os
import uuid

from sqlalchemy.orm import Session

from examples.effects.models import Base
from outbox import Event, Job, record
from outbox.postgres.connections import engine


def main() -> None:
    """Record a paid order, a charge and a payout in one transaction."""
    shop = engine(os.environ["DATABASE_URL"], "examples")
    Base.metadata.create_all(shop)
    order = f"order-{uuid.uuid4().hex[:8]}"
    paid = {"amount_cents": 4950, "mail": "ali@example.com"}
    with Session(shop) as session, session.begin():
        record(
            session,
            Event(topic="orders", type="order.paid", key=order, payload=paid),
            Job(queue="charges", type="charge_card", key=order, payload={"amount_cents": 4950}),
            Event(topic="payouts", type="payout.requested", key="account-1", payload={"amount_cents": 4000}),
        )
    shop.dispose()
    print(f"Recorded {order}, a charge and a payout")


if __name__ == "__main__":
    main()
