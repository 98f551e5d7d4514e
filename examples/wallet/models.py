"""Tables of two services. In production they would be in separate databases, so no query joins them.

Amounts are integers in halala: 5,000 halala are 50.00 riyal.
"""

from __future__ import annotations

import uuid

from sqlalchemy import BigInteger, Engine, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    """Base class of the demo's models. ``search_path`` determines their schema."""


# --- the producer's side: a payment service ---


class Payment(Base):
    """A payment that was received."""

    __tablename__ = "payment"
    id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    wallet_id: Mapped[str]
    amount_halala: Mapped[int] = mapped_column(BigInteger)


class Customer(Base):
    """A customer. Each change increments the version."""

    __tablename__ = "customer"
    id: Mapped[str] = mapped_column(primary_key=True)
    city: Mapped[str]
    version: Mapped[int]


# --- the consumer's side: wallets ---


class Wallet(Base):
    """A balance: the sum of the wallet's payments."""

    __tablename__ = "wallet"
    id: Mapped[str] = mapped_column(primary_key=True)
    balance_halala: Mapped[int] = mapped_column(BigInteger)


class Address(Base):
    """The consumer's copy of a customer's current city."""

    __tablename__ = "address"
    customer_id: Mapped[str] = mapped_column(primary_key=True)
    city: Mapped[str]


def create_tables(engine: Engine) -> None:
    """Create missing tables. Safe to call from concurrent processes."""
    with engine.begin() as connection:
        connection.execute(text("SELECT pg_advisory_xact_lock(hashtextextended('examples.wallet', 0))"))
        Base.metadata.create_all(connection)
