"""Service functions for views and handlers. Each commits its own work."""

from examples.flask.events import PLACED, OrderPlaced
from examples.flask.models import Award, Purchase, db
from outbox import record


def place_order(customer: str, amount_cents: int) -> None:
    db.session.add(Purchase(customer=customer, amount_cents=amount_cents))
    record(db.session, PLACED(OrderPlaced(customer, amount_cents), key=customer))
    db.session.commit()


def award_points(customer: str, points: int) -> None:
    db.session.add(Award(customer=customer, points=points))
    db.session.commit()
