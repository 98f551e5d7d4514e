"""A wallet service with idempotent requests, webhooks and scheduled jobs.

    uvicorn examples.idempotency.app:app             run the service
    python -m examples.idempotency.app 2026-07       charge a month's fee; safe to run concurrently

Each endpoint opens its own transaction, because a ``yield`` dependency may commit after the response has been sent.
"""

from __future__ import annotations

import os
import sys
from typing import Annotated, Any

from fastapi import FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse, Response
from pydantic import BaseModel, Field
from sqlalchemy import create_engine, update
from sqlalchemy.dialects.postgresql import JSONB, insert
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker
from sqlalchemy.orm import Session as Transaction

from consumer import first_time
from outbox import Event, record
from outbox.errors import InvalidKey

FEE_CENTS = 500
engine = create_engine(os.environ["DATABASE_URL"])
Session = sessionmaker(engine)
app = FastAPI()


class Base(DeclarativeBase):
    """Base class of the service's models."""


class Wallet(Base):
    """A balance."""

    __tablename__ = "fastapi_wallets"
    id: Mapped[str] = mapped_column(primary_key=True)
    balance_cents: Mapped[int]
    version: Mapped[int]


class StoredResponse(Base):
    """A response stored for replay. Retain it at least as long as the ledger retains its key."""

    __tablename__ = "fastapi_answers"
    key: Mapped[str] = mapped_column(primary_key=True)
    amount_cents: Mapped[int]
    body: Mapped[dict[str, Any]] = mapped_column(JSONB)


class TopUp(BaseModel):
    """The body of a top-up request."""

    amount_cents: int = Field(gt=0, le=1_000_000_00)


class Payment(BaseModel):
    """The body of a payment webhook. A real service must also verify its signature."""

    id: str
    wallet_id: str
    amount_cents: int = Field(gt=0, le=1_000_000_00)


@app.post("/wallets/{wallet_id}/top-ups", status_code=201)
def top_up(
    wallet_id: str, request: TopUp, idempotency_key: Annotated[str, Header(min_length=1, max_length=200)]
) -> JSONResponse:
    """Credit a wallet. Repeated or concurrent requests with one Idempotency-Key receive the same response."""
    key = f"{wallet_id}/{idempotency_key}"  # scope the key to the wallet, whose ID cannot contain a slash
    with Session.begin() as session:
        if not first_time(session, "top-ups", key):
            stored = session.get_one(StoredResponse, key)
            if stored.amount_cents != request.amount_cents:
                raise HTTPException(422, "this Idempotency-Key was already used with a different amount")
            return JSONResponse(stored.body, 201, {"Idempotency-Replayed": "true"})
        body = {"wallet_id": wallet_id, "balance_cents": _add(session, wallet_id, request.amount_cents)}
        session.merge(StoredResponse(key=key, amount_cents=request.amount_cents, body=body))
    return JSONResponse(body, 201)  # committed


@app.post("/webhooks/payments", status_code=204)
def payment(received: Payment) -> Response:
    """Credit a payment once. The provider retries after an error or a lost response."""
    with Session.begin() as session:
        if first_time(session, "payment-webhooks", received.id):
            _add(session, received.wallet_id, received.amount_cents)
    return Response(status_code=204)


def charge_fee(month: str) -> int:
    """Charge each wallet with sufficient funds, once per month. Return the number of wallets charged."""
    with Session.begin() as session:
        if not first_time(session, "monthly-fee", month):
            return 0
        statement = update(Wallet).where(Wallet.balance_cents >= FEE_CENTS).returning(Wallet.id, Wallet.version)
        charged = session.execute(
            statement.values(balance_cents=Wallet.balance_cents - FEE_CENTS, version=Wallet.version + 1)
        ).all()
        for chunk in (charged[n : n + 1000] for n in range(0, len(charged), 1000)):
            record(session, *(_changed(wallet_id, version, -FEE_CENTS) for wallet_id, version in chunk))
        return len(charged)


def _add(session: Transaction, wallet_id: str, amount_cents: int) -> int:
    """Credit the wallet, creating it if necessary, and return the new balance."""
    statement = insert(Wallet).values(id=wallet_id, balance_cents=amount_cents, version=1)
    added = {"balance_cents": Wallet.balance_cents + amount_cents, "version": Wallet.version + 1}
    upsert = statement.on_conflict_do_update(index_elements=[Wallet.id], set_=added)
    balance, version = session.execute(upsert.returning(Wallet.balance_cents, Wallet.version)).one()
    record(session, _changed(wallet_id, version, amount_cents))
    return int(balance)


def _changed(wallet_id: str, version: int, amount_cents: int) -> Event:
    payload = {"amount_cents": amount_cents}
    return Event(topic="wallets", type="wallet.changed", key=wallet_id, version=version, payload=payload)


@app.exception_handler(InvalidKey)
def reject_invalid_key(_request: Request, error: InvalidKey) -> JSONResponse:
    """Report an invalid key as a client error."""
    return JSONResponse({"detail": str(error)}, 400)


def create_tables() -> None:
    """Create missing tables. A real application would use migrations."""
    Base.metadata.create_all(engine)


if __name__ == "__main__":
    print(charge_fee(sys.argv[1]))
