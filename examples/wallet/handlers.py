"""The consumer: ``consumer run examples.wallet.handlers:wallet --relay``.

The handlers are ordinary SQLAlchemy code. With `database`, their sessions commit together with the event's ledger row.
Duplicates are skipped before a handler is called, so handlers need not be idempotent.
"""

from __future__ import annotations

from functools import cache

from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import sessionmaker

from consumer import Consumer, Envelope, Order, separate_transaction
from consumer.settings import ConsumerSettings
from examples.wallet.models import Address, Wallet, create_tables
from outbox import schema

# Like `create_engine`, but for every address that the worker accepts, including one in DATABASE_URL_FILE.
engine = schema.engine(ConsumerSettings().database_url.get_secret_value(), "wallet")
SessionLocal = sessionmaker(engine)

wallet = Consumer("wallet", topics=["payments", "customers"], database=SessionLocal)


@wallet.on("payment.received", order=Order.ANY)  # a delta: apply each event once, in any order
def credit(event: Envelope) -> None:
    """Credit the wallet, creating it on its first payment."""
    ensure_tables()
    amount = event.payload["amount_halala"]
    statement = insert(Wallet).values(id=event.key, balance_halala=amount)
    statement = statement.on_conflict_do_update(
        index_elements=[Wallet.id], set_={"balance_halala": Wallet.balance_halala + amount}
    )
    with SessionLocal.begin() as session:
        session.execute(statement)


@wallet.on("customer.moved", order=Order.LATEST)  # a snapshot: skip it unless its version is newer
def move(event: Envelope) -> None:
    """Store the customer's latest city."""
    ensure_tables()
    city = event.payload["city"]
    statement = insert(Address).values(customer_id=event.key, city=city)
    statement = statement.on_conflict_do_update(index_elements=[Address.customer_id], set_={"city": city})
    with SessionLocal.begin() as session:
        session.execute(statement)


@cache
def ensure_tables() -> None:
    """Create the demo's tables on first use. A real application would use migrations."""
    with separate_transaction():  # the tables must survive a rollback of the handler
        create_tables(engine)
