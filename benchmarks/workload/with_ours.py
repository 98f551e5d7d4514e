"""Adapter for this project. By default, the consumer has ``database=`` and its handler opens a session.

The environment variable FORM selects another handler, and GROUP another name for the consumer. With TOPICS, the
events go to that many topics in turn.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import psycopg

from benchmarks.workload import cli, service, wallet
from consumer import Consumer, Envelope, Execute, Order
from outbox import Event, record
from outbox.postgres import schema

_DATABASE = os.environ["DATABASE_URL"]
_NAME = os.environ.get("GROUP", "wallet")
_TOPICS = ["payments", *(f"topic-{number}" for number in range(1, int(os.environ.get("TOPICS", "1"))))]
_TOPIC_CYCLE = itertools.cycle(_TOPICS)
_TYPE = "payment.received"
#: Stands for a call to another service.
_WAIT_SECONDS = 0.01


def credit(event: Envelope) -> None:
    cli.received(event.payload)
    with service.SessionLocal.begin() as session:
        service.credit(session, event.key, event.payload["amount"])


def credit_after_waiting(event: Envelope) -> None:
    time.sleep(_WAIT_SECONDS)
    credit(event)


def credit_without_session(event: Envelope) -> None:
    with service.engine.begin() as connection:
        connection.execute(service.CREDIT, {"amount": event.payload["amount"], "id": event.key})


def credit_raw(event: Envelope, connection: psycopg.Connection[Any]) -> None:
    connection.execute(wallet.CREDIT, (event.payload["amount"], event.key))


def credit_deferred(event: Envelope, connection: psycopg.Connection[Any]) -> Execute:
    return Execute(wallet.CREDIT, (event.payload["amount"], event.key))


def credit_many(events: Sequence[Envelope], connection: psycopg.Connection[Any]) -> None:
    wallets = [event.key for event in events]
    amounts = [event.payload["amount"] for event in events]
    connection.execute(wallet.CREDIT_MANY, (wallets, amounts))


def _consumer(form: str) -> Consumer:
    if form == "asyncpg":
        return _async_consumer()
    if form == "django":
        return _django_consumer()
    if form in ("execute", "batch"):
        return _consumer_without_database(form)
    consumer = Consumer(_NAME, topics=_TOPICS, database=service.SessionLocal)
    if form == "raw":
        consumer.on(_TYPE, order=Order.ANY, raw=True)(credit_raw)
    elif form == "engine":
        consumer.on(_TYPE, order=Order.ANY)(credit_without_session)
    elif form == "waiting":
        consumer.on(_TYPE, order=Order.ANY)(credit_after_waiting)
    else:
        consumer.on(_TYPE, order=Order.KEY if form == "ordered" else Order.ANY)(credit)
        consumer.on("wallet.changed", order=Order.LATEST)(credit)
    return consumer


def _consumer_without_database(form: str) -> Consumer:
    consumer = Consumer(_NAME, topics=_TOPICS)
    if form == "batch":
        consumer.on_batch(_TYPE, order=Order.ANY, raw=True)(credit_many)
    else:
        consumer.on(_TYPE, order=Order.ANY, raw=True)(credit_deferred)
    return consumer


def _async_consumer() -> Consumer:
    from benchmarks.workload import service_async  # the other forms do not load asyncpg

    consumer = Consumer(_NAME, topics=_TOPICS, database=service_async.SessionLocal)

    @consumer.on(_TYPE, order=Order.ANY)
    async def credit_async(event: Envelope) -> None:
        await service_async.credit(event.key, event.payload["amount"])

    return consumer


def _django_consumer() -> Consumer:
    from benchmarks.workload import service_django  # the other forms do not load Django

    service_django.set_up()
    consumer = Consumer(_NAME, topics=_TOPICS, database="default")

    @consumer.on(_TYPE, order=Order.ANY)
    def credit_django(event: Envelope) -> None:
        service_django.credit(event.key, event.payload["amount"])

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
    kind = _TYPE if event.version is None else "wallet.changed"
    topic = next(_TOPIC_CYCLE)
    return Event(topic=topic, type=kind, payload=event.payload, key=event.wallet, version=event.version, id=event.id)


def _relay() -> None:
    os.execvp("outbox", ["outbox", "relay"])


def _consume() -> None:
    os.execvp("consumer", ["consumer", "run", f"{__spec__.name}:payments"])


if __name__ == "__main__":
    cli.main(setup=_setup, record=_record, relay=_relay, consume=_consume)
