"""The demo of compose.yaml: ``docker compose --profile demo run --rm demo``.

It acts only as the producer, and checks what the ``relay`` and ``consumer`` containers make of its events. It cannot
kill them, so the crash scenarios are only in `demo`. Its data remains, so that the dashboard can show it.
"""

from __future__ import annotations

import secrets
import sys
import time

import psycopg
from sqlalchemy import Engine, create_engine, func, select, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, sessionmaker

from examples.wallet import late_moves
from examples.wallet.payments.models import Payment
from examples.wallet.payments.service import receive_payment
from examples.wallet.report import Report, riyal
from examples.wallet.sandbox import DemoError
from examples.wallet.settings import database_url
from examples.wallet.wallets.models import Address, Wallet
from outbox import Event, OutboxError, record
from outbox.diagnostics.monitoring import status
from outbox.settings import RelaySettings

PAYMENT_HALALA = 5000
WAIT_SECONDS = 60.0
_POLL_SECONDS = 0.2
_OUTCOMES = text("SELECT outcome FROM processed_messages WHERE consumer = 'wallet' AND event_id = ANY(:ids)")


def record_events(report: Report, engine: Engine, key: str) -> list[Event]:
    """Record the events of a wallet and two customers, named after `key`. Return the distinct committed events."""
    events: list[Event] = []
    sessions = sessionmaker(engine)

    report.step(f"five payments of {riyal(PAYMENT_HALALA)} to wallet {key}: row and event in one transaction")
    for _ in range(5):
        with sessions.begin() as session:
            event = receive_payment(session, key, PAYMENT_HALALA)
        events.append(event)

    report.step("the second payment's event is recorded again, as by a producer that retries")
    with sessions.begin() as session:
        record(session, events[1])

    report.step("a sixth payment is rolled back")
    with sessions() as session:
        receive_payment(session, key, PAYMENT_HALALA)
        session.flush()
        session.rollback()

    events += late_moves.record_after_newer_move(report, sessions, key)
    events += late_moves.record_after_deletion(report, sessions, f"{key}-deleted")
    return events


def ledger_outcomes(engine: Engine, events: list[Event]) -> list[str]:
    """Return the outcome of each event that is in the consumer's ledger."""
    with engine.connect() as connection:
        return list(connection.scalars(_OUTCOMES, {"ids": [event.id for event in events]}))


def reason_to_wait(settings: RelaySettings, engine: Engine, events: list[Event]) -> str | None:
    """Describe the first step of delivery that is incomplete. Return None if all are complete."""
    # Read the ledger first: once it is complete, the status is certain to include the consumer's groups.
    processed = len(ledger_outcomes(engine, events))
    found = status(settings)
    if found.redis_error:
        return f"Valkey is unavailable ({found.redis_error}). Run `docker compose logs valkey`."
    if found.unpublished:
        return "the relay has not published the events. Run `docker compose logs relay`."
    if processed < len(events):
        return "the consumer has not processed the events. Run `docker compose logs consumer`."
    # The duplicate adds no ledger row, so only its acknowledgement shows that the balance is final.
    groups = [group for stream in found.streams for group in stream.groups if group.name == "wallet"]
    if any(group.unacknowledged for group in groups):
        return "the consumer has not acknowledged the events. Run `docker compose logs consumer`."
    return None


def wait_for_delivery(settings: RelaySettings, engine: Engine, events: list[Event]) -> None:
    """Poll until the consumer has finished with the events.

    Raises:
        DemoError: The wait timed out.
    """
    deadline = time.monotonic() + WAIT_SECONDS
    while reason := reason_to_wait(settings, engine, events):
        if time.monotonic() > deadline:
            raise DemoError(f"after {WAIT_SECONDS:.0f} s, {reason}")
        time.sleep(_POLL_SECONDS)


def check_results(report: Report, engine: Engine, key: str, events: list[Event]) -> None:
    """Compare the tables of both services with the expected values."""
    with Session(engine) as session:
        payments = session.scalar(select(func.count()).where(Payment.wallet_id == key))
        balance = session.scalar(select(Wallet.balance_halala).where(Wallet.id == key))
        city = session.scalar(select(Address.city).where(Address.customer_id == key))
        addresses = session.scalar(select(func.count()).where(Address.customer_id == f"{key}-deleted"))
    outcomes = ledger_outcomes(engine, events)
    report.check("payments (business rows)", expected=5, actual=payments)
    report.check("balance", expected="250.00", actual=riyal(balance or 0))
    report.check("city", expected="Riyadh", actual=city)
    report.check("addresses of the deleted customer", expected=0, actual=addresses)
    report.check("events applied", expected=9, actual=outcomes.count("applied"))
    report.check("events stale", expected=2, actual=outcomes.count("stale"))


def run(report: Report, settings: RelaySettings) -> None:
    """Record the events, wait for their delivery and check the results."""
    key = f"demo-{secrets.token_hex(4)}"  # the rows of earlier runs remain
    engine = create_engine(database_url())  # in Compose, both services use this database
    try:
        report.heading("end to end: service, outbox, relay container, Valkey, consumer container")
        events = record_events(report, engine, key)
        report.step("waiting for the relay and the consumer ...")
        wait_for_delivery(settings, engine, events)
        check_results(report, engine, key, events)
    finally:
        engine.dispose()


def main() -> int:
    """Run the demo. Return 0 if all values match, 1 if any differs, and 2 if the demo could not finish."""
    report = Report()
    try:
        run(report, RelaySettings())
    except (DemoError, OutboxError, SQLAlchemyError, psycopg.Error) as error:
        print(f"\nThe demo could not finish: {error}", file=sys.stderr)
        return 2
    exit_status = report.summary()
    if exit_status == 0:
        print("\nNext:")
        print("  docker compose logs dashboard   the login URL of the dashboard, which shows these events")
        print("  make demo                       crash a relay and consumers, which this demo cannot do")
    return exit_status


if __name__ == "__main__":
    raise SystemExit(main())
