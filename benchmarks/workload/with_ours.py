"""Adapter for this project. By default, the consumer has ``database=`` and its handler opens a session.

The environment variable FORM selects another handler, and TUNED runs one process per core.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import psycopg

from benchmarks.workload import cli, service, wallet
from consumer import Consumer, Envelope, Execute, Order
from outbox import Event, record
from outbox.postgres import schema

_DATABASE = os.environ["DATABASE_URL"]


def credit(event: Envelope) -> None:
    cli.received(event.payload)
    with service.SessionLocal.begin() as session:
        service.credit(session, event.key, event.payload["amount"])


def credit_raw(event: Envelope, connection: psycopg.Connection[Any]) -> None:
    connection.execute(wallet.CREDIT, (event.payload["amount"], event.key))


def credit_deferred(event: Envelope, connection: psycopg.Connection[Any]) -> Execute:
    return Execute(wallet.CREDIT, (event.payload["amount"], event.key))


def credit_many(events: Sequence[Envelope], connection: psycopg.Connection[Any]) -> None:
    wallets = [event.key for event in events]
    amounts = [event.payload["amount"] for event in events]
    connection.execute(wallet.CREDIT_MANY, (wallets, amounts))


def _consumer(form: str) -> Consumer:
    if form in ("default", "ordered"):
        consumer = Consumer("wallet", topics=["payments"], database=service.SessionLocal)
        consumer.on("payment.received", order=Order.KEY if form == "ordered" else Order.ANY)(credit)
        consumer.on("wallet.changed", order=Order.LATEST)(credit)
        return consumer
    consumer = Consumer("wallet", topics=["payments"])
    if form == "batch":
        consumer.on_batch("payment.received", raw=True)(credit_many)
    else:
        consumer.on("payment.received", raw=True)({"raw": credit_raw, "execute": credit_deferred}[form])
    return consumer


payments = _consumer(os.environ.get("FORM", "default"))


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
    os.execvp("outbox", ["outbox", "relay"])


def _consume() -> None:
    command = ["consumer", "run", f"{__spec__.name}:payments"]
    if cli.TUNED:
        command += ["--processes", str(len(os.sched_getaffinity(0)))]
    os.execvp(command[0], command)


if __name__ == "__main__":
    cli.main(setup=_setup, record=_record, relay=_relay, consume=_consume)
