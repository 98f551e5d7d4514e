"""The application code that this project's adapter and the hand-written one share."""

from __future__ import annotations

import os

from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session, sessionmaker

from benchmarks.workload import wallet

_CREDIT = text(wallet.CREDIT % (":amount", ":id"))

SessionLocal = sessionmaker(create_engine(make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg")))


def credit(session: Session, wallet_id: str | None, amount: int) -> None:
    session.execute(_CREDIT, {"amount": amount, "id": wallet_id})
