"""Tables of the side effect examples."""

from __future__ import annotations

import uuid

from sqlalchemy import CheckConstraint
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    """Base class of the models. There are no foreign keys, because the services share only events."""


class Order(Base):
    """A paid order."""

    __tablename__ = "effects_orders"
    id: Mapped[str] = mapped_column(primary_key=True)
    amount_cents: Mapped[int]


class Charge(Base):
    """A card charge and the ID that the payment API assigned to it."""

    __tablename__ = "effects_charges"
    order_id: Mapped[str] = mapped_column(primary_key=True)
    charge_id: Mapped[str]


class Payout(Base):
    """A payout attempt. An operator must resolve the status ``unknown``."""

    __tablename__ = "effects_payouts"
    __table_args__ = (CheckConstraint("status IN ('begun', 'paid', 'unknown')", "effects_payouts_status"),)
    id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    status: Mapped[str]
