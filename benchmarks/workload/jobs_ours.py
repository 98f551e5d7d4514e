"""This project's adapter for the ``jobs`` suite: the task that the guide teaches, and a tuned job.

The suite calls the enqueueing functions in its own transaction, so that the relay sees no job before timing starts.
"""

from __future__ import annotations

import os
from typing import Any

import psycopg
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import sessionmaker

from benchmarks.workload import wallet
from consumer import Consumer, Envelope, Execute
from outbox import Job, record

_CREDIT = text(wallet.CREDIT % (":amount", ":wallet"))
#: Only workers have the variable. The suite imports this module to enqueue, and never connects through the engine.
_URL = make_url(os.environ.get("DATABASE_URL", "postgresql://"))

SessionLocal = sessionmaker(create_engine(_URL.set(drivername="postgresql+psycopg")))

tasks = Consumer("tasks", queues=["tasks"], database=SessionLocal)
tuned = Consumer("tuned", queues=["tuned"])


@tasks.task
def credit(wallet_id: str, amount_halala: int, note: str) -> None:
    with SessionLocal.begin() as session:
        session.execute(_CREDIT, {"amount": amount_halala, "wallet": wallet_id})


@tuned.job("credit", raw=True)
def credit_tuned(job: Envelope, connection: psycopg.Connection[Any]) -> Execute:
    return Execute(wallet.CREDIT, (job.payload["amount_halala"], job.payload["wallet_id"]))


def enqueue_tasks(connection: psycopg.Connection[Any], count: int) -> None:
    """Enqueue `count` calls of `credit` in the connection's transaction."""
    for arguments in wallet.jobs(count):
        credit.enqueue(connection, *arguments)


def enqueue_tuned(connection: psycopg.Connection[Any], count: int) -> None:
    """Record `count` jobs for `credit_tuned` in the connection's transaction."""
    for wallet_id, amount, note in wallet.jobs(count):
        payload = {"wallet_id": wallet_id, "amount_halala": amount, "note": note}
        record(connection, Job(queue="tuned", type="credit", payload=payload))
