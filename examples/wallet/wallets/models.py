"""The wallet service's tables."""

from sqlalchemy import BigInteger
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    """Base class of the wallet service's models."""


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
