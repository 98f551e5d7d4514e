"""Adapter for this project. Tuned as documented: the handler returns `Execute`, with one process per core.

A numeric argument enqueues that many jobs directly, without an outbox, like the other adapters of the ``jobs`` suite.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import psycopg

from benchmarks.peers import cli, wallet
from consumer import Consumer, Envelope, Execute, Order
from outbox import Event, Job, record
from outbox.jobs import enqueue
from outbox.postgres import schema
from outbox.transport import ListTransport

_DATABASE, _REDIS = os.environ["DATABASE_URL"], os.environ["REDIS_URL"]

payments = Consumer("wallet", topics=["payments"])
jobs = Consumer("jobs", queues=["jobs"])


def credit(event: Envelope, connection: psycopg.Connection[Any]) -> None:
    cli.received(event.payload)
    connection.execute(wallet.CREDIT, (event.payload["amount"], event.key))


def credit_deferred(event: Envelope, connection: psycopg.Connection[Any]) -> Execute:
    cli.received(event.payload)
    return Execute(wallet.CREDIT, (event.payload["amount"], event.key))


def credit_many(events: Sequence[Envelope], connection: psycopg.Connection[Any]) -> None:
    for event in events:
        cli.received(event.payload)
    connection.execute(
        wallet.CREDIT_MANY, ([event.key for event in events], [event.payload["amount"] for event in events])
    )


if cli.BATCH:
    payments.on_batch("payment.received", raw=True)(credit_many)
else:
    payments.on("payment.received", raw=True)(credit_deferred if cli.TUNED else credit)
payments.on("wallet.changed", raw=True, order=Order.LATEST)(credit)


def credit_job(job: Envelope, connection: psycopg.Connection[Any]) -> None:
    connection.execute(wallet.CREDIT, (job.payload["amount_halala"], job.key))


def credit_job_deferred(job: Envelope, connection: psycopg.Connection[Any]) -> Execute:
    return Execute(wallet.CREDIT, (job.payload["amount_halala"], job.key))


jobs.job("credit", raw=True)(credit_job_deferred if cli.TUNED else credit_job)


def _setup() -> None:
    schema.upgrade(_DATABASE, "outbox")
    schema.upgrade(_DATABASE, "consumer")
    with psycopg.connect(_DATABASE) as connection:
        wallet.reset_wallets(connection)


def _record(chunks: Iterable[list[cli.Event]], before_commit: Callable[[], None]) -> None:
    with psycopg.connect(_DATABASE) as connection:
        for events in chunks:
            with connection.transaction():
                record(connection, *map(_event, events))
                before_commit()


def _event(event: cli.Event) -> Event:
    kind = "payment.received" if event.version is None else "wallet.changed"
    return Event(
        topic="payments", type=kind, payload=event.payload, key=event.wallet, version=event.version, id=event.id
    )


def _relay() -> None:
    os.execvp("outbox", ["outbox", "relay", "--log-level", "warning"])


def _consume() -> None:
    processes = len(os.sched_getaffinity(0)) if cli.TUNED else 1
    command = ["consumer", "run", f"{__spec__.name}:payments", "--processes", str(processes), "--log-level", "warning"]
    os.execvp(command[0], command)


def _enqueue(count: int) -> None:
    transport = ListTransport.from_url(_REDIS)
    pending = [
        Job(queue="jobs", type="credit", key=key, payload={"amount_halala": amount, "note": note})
        for key, amount, note in wallet.jobs(count)
    ]
    for start in range(0, len(pending), 1000):
        enqueue(transport, *pending[start : start + 1000])
    transport.close()


if __name__ == "__main__":
    if sys.argv[1].isdigit():
        _enqueue(int(sys.argv[1]))
    else:
        cli.main(setup=_setup, record=_record, relay=_relay, consume=_consume)
