"""The consumer: ``consumer run examples.wallet.handlers:wallet``.

A handler's changes commit together with the event's ledger row. Duplicates are skipped before the handler is called,
so handlers need not be idempotent.
"""

from __future__ import annotations

from sqlalchemy import Connection, Engine
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order
from examples.wallet.models import Address, Wallet, create_tables

__all__ = ["create_tables", "wallet"]

wallet = Consumer("wallet", topics=["payments", "customers"])


@wallet.on("payment.received", order=Order.ANY)  # a delta: apply each event once, in any order
def credit(event: Envelope, session: Session) -> None:
    """Credit the wallet, creating it on its first payment."""
    ensure_tables(session)
    amount = event.payload["amount_halala"]
    statement = insert(Wallet).values(id=event.key, balance_halala=amount)
    session.execute(
        statement.on_conflict_do_update(
            index_elements=[Wallet.id], set_={"balance_halala": Wallet.balance_halala + amount}
        )
    )


@wallet.on("customer.moved", order=Order.LATEST)  # a snapshot: skip it unless its version is newer
def move(event: Envelope, session: Session) -> None:
    """Store the customer's latest city."""
    ensure_tables(session)
    city = event.payload["city"]
    statement = insert(Address).values(customer_id=event.key, city=city)
    session.execute(statement.on_conflict_do_update(index_elements=[Address.customer_id], set_={"city": city}))


_prepared: set[Engine] = set()


def ensure_tables(session: Session) -> None:
    """Create the demo's tables on first use. A real application would use migrations."""
    bind = session.get_bind()
    engine = bind.engine if isinstance(bind, Connection) else bind
    if engine not in _prepared:
        create_tables(engine)  # uses a separate connection, so the tables survive a handler rollback
        _prepared.add(engine)
