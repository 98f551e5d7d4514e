"""The shared handler that uses a SQLAlchemy Session on psycopg."""

from __future__ import annotations

import os

from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session, sessionmaker

from benchmarks.workload import wallet

CREDIT = text(wallet.CREDIT % (":amount", ":id"))
#: The ``jobs`` suite imports this module without the variable, and never connects through the engine.
URL = make_url(os.environ.get("DATABASE_URL", "postgresql://"))
#: A pool that is too small for a library's concurrency would make it reconnect.
POOL_SIZE = 16

engine = create_engine(URL.set(drivername="postgresql+psycopg"), pool_size=POOL_SIZE)
SessionLocal = sessionmaker(engine)


def credit(session: Session, wallet_id: str | None, amount: int) -> None:
    session.execute(CREDIT, {"amount": amount, "id": wallet_id})


def credit_job(wallet_id: str, amount_halala: int, note: str) -> None:
    with SessionLocal.begin() as session:
        credit(session, wallet_id, amount_halala)
