"""This project's adapter for the ``jobs`` suite: the task that the guide teaches, its async form and a tuned job.

The suite calls the enqueueing functions in its own transaction, so that the relay sees no job before timing starts.
"""

from __future__ import annotations

from typing import Any

import psycopg

from benchmarks.workload import service, service_async, wallet
from consumer import Consumer, Envelope, Execute
from outbox import Job, record

tasks = Consumer("tasks", queues=["tasks"], database=service.SessionLocal)
async_tasks = Consumer("async-tasks", queues=["async-tasks"], database=service_async.SessionLocal)
tuned = Consumer("tuned", queues=["tuned"])

credit = tasks.task(service.credit_job)


@async_tasks.task
async def credit_async(wallet_id: str, amount_halala: int, note: str) -> None:
    await service_async.credit(wallet_id, amount_halala)


@tuned.job("credit", raw=True)
def credit_tuned(job: Envelope, connection: psycopg.Connection[Any]) -> Execute:
    return Execute(wallet.CREDIT, (job.payload["amount_halala"], job.payload["wallet_id"]))


def enqueue_tasks(connection: psycopg.Connection[Any], count: int) -> None:
    """Enqueue `count` calls of `credit` in the connection's transaction."""
    for arguments in wallet.jobs(count):
        credit.enqueue(connection, *arguments)


def enqueue_async_tasks(connection: psycopg.Connection[Any], count: int) -> None:
    """Enqueue `count` calls of `credit_async` in the connection's transaction."""
    for arguments in wallet.jobs(count):
        credit_async.enqueue(connection, *arguments)


def enqueue_tuned(connection: psycopg.Connection[Any], count: int) -> None:
    """Record `count` jobs for `credit_tuned` in the connection's transaction."""
    for wallet_id, amount, note in wallet.jobs(count):
        payload = {"wallet_id": wallet_id, "amount_halala": amount, "note": note}
        record(connection, Job(queue="tuned", type="credit", payload=payload))
