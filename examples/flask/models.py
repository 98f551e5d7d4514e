"""The service's tables."""

from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    """Base class of the models. Unlike `db.Model`, type checkers understand it."""


db = SQLAlchemy(metadata=Base.metadata)


class Purchase(Base):
    """A customer's order."""

    __tablename__ = "purchase"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    amount_cents: Mapped[int]


class Award(Base):
    """Loyalty points given to a customer."""

    __tablename__ = "award"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    points: Mapped[int]
