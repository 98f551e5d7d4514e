"""The consumer and its handlers.

The handlers are ordinary SQLAlchemy code. With `database`, their sessions commit together with the event's ledger row.
Duplicates are skipped before a handler is called, so handlers need not be idempotent.
"""

from sqlalchemy import create_engine, delete
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import sessionmaker

from consumer import Consumer, Envelope, Order
from examples.wallet.events import (
    CUSTOMER_DELETED,
    CUSTOMER_MOVED,
    PAYMENT_RECEIVED,
    CustomerDeleted,
    CustomerMoved,
    PaymentReceived,
)
from examples.wallet.settings import database_url
from examples.wallet.wallets.models import Address, Wallet

engine = create_engine(database_url())
SessionLocal = sessionmaker(engine)

wallet = Consumer("wallet", database=SessionLocal)


@wallet.on(PAYMENT_RECEIVED, order=Order.ANY)  # a delta: apply each event once, in any order
def credit(event: Envelope[PaymentReceived]) -> None:
    """Credit the wallet, creating it on its first payment."""
    amount = event.payload.amount_halala
    statement = insert(Wallet).values(id=event.key, balance_halala=amount)
    statement = statement.on_conflict_do_update(
        index_elements=[Wallet.id], set_={"balance_halala": Wallet.balance_halala + amount}
    )
    with SessionLocal.begin() as session:
        session.execute(statement)


@wallet.on(CUSTOMER_MOVED, order=Order.LATEST, across_types=True)  # a snapshot: skip it unless its version is newer
def move(event: Envelope[CustomerMoved]) -> None:
    """Store the customer's latest city."""
    city = event.payload.city
    statement = insert(Address).values(customer_id=event.key, city=city)
    statement = statement.on_conflict_do_update(index_elements=[Address.customer_id], set_={"city": city})
    with SessionLocal.begin() as session:
        session.execute(statement)


@wallet.on(CUSTOMER_DELETED, order=Order.LATEST, across_types=True)
def delete_address(event: Envelope[CustomerDeleted]) -> None:
    """Delete the customer's address. With `across_types`, an older move that arrives later cannot bring it back."""
    with SessionLocal.begin() as session:
        session.execute(delete(Address).where(Address.customer_id == event.key))
