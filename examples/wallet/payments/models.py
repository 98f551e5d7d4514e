"""The payment service's tables."""

import uuid

from sqlalchemy import BigInteger
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    """Base class of the payment service's models."""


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
