"""Address changes that arrive late, for `demo` and `compose`.

In production, a retry or a second worker changes the order of events. To get the same order on every run, the demo
delays the recording of an event. A real producer must record it in the transaction of its change.
"""

from __future__ import annotations

from sqlalchemy.orm import Session, sessionmaker

from examples.wallet.payments.service import (
    delete_customer,
    lock_customer,
    move_customer,
    moved_event,
    register_customer,
)
from examples.wallet.report import Report
from outbox import Event, record


def record_after_newer_move(report: Report, sessions: sessionmaker[Session], customer_id: str) -> list[Event]:
    """Record versions 1, 3 and 2 of a customer who ends up in Riyadh, and return the events."""
    report.step("a customer moves to Dammam (version 2), then to Riyadh (version 3); version 2 arrives last")
    with sessions.begin() as session:
        registered = register_customer(session, customer_id, "Jeddah")
    with sessions.begin() as session:
        late = _move_without_recording(session, customer_id, "Dammam")
    with sessions.begin() as session:
        moved = move_customer(session, customer_id, "Riyadh")
    with sessions.begin() as session:
        record(session, late)
    return [registered, moved, late]


def record_after_deletion(report: Report, sessions: sessionmaker[Session], customer_id: str) -> list[Event]:
    """Record versions 1, 3 and 2 of a customer who ends up deleted, and return the events."""
    report.step("a customer moves to Dammam (version 2), then is deleted (version 3); version 2 arrives last")
    with sessions.begin() as session:
        registered = register_customer(session, customer_id, "Jeddah")
    with sessions.begin() as session:
        late = _move_without_recording(session, customer_id, "Dammam")
    with sessions.begin() as session:
        deleted = delete_customer(session, customer_id)
    with sessions.begin() as session:
        record(session, late)
    return [registered, deleted, late]


def _move_without_recording(session: Session, customer_id: str, city: str) -> Event:
    customer = lock_customer(session, customer_id)
    customer.city = city
    customer.version += 1
    return moved_event(customer)
