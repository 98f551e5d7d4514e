"""Every documented form of a handler, for ``checkouts forms``.

The command runs this file as a script with either checkout's packages, so it uses only names that 0.8.0 has too.
Its arguments are a topic and a key of `FORMS`. For each input line, which has the numbers of a `Load`, it drains a
backlog with one worker and prints the events per second.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any, NamedTuple

import psycopg
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from benchmarks.workload import service, service_async, wallet
from consumer import Consumer, Envelope, Execute
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, Job, record
from outbox.cli.commands import tune_gc
from outbox.relay import Relay
from outbox.settings import RelaySettings

_TYPE = "credit"
#: A batch handler's backlog is this many times as long, so that it takes about as much time.
_BATCH_SCALE = 10


class Load(NamedTuple):
    """A backlog, the size of its payloads, and the number of statements in each handler call."""

    events: int
    note_bytes: int
    statements: int


LOADS = {
    "small": Load(events=400, note_bytes=160, statements=1),
    "large": Load(events=200, note_bytes=20_000, statements=1),
    "ten statements": Load(events=100, note_bytes=160, statements=10),
}


def task(wallet_id: str, statements: int, note: str) -> None:
    with service.SessionLocal.begin() as session:
        for _ in range(statements):
            service.credit(session, wallet_id, wallet.AMOUNT)


async def async_task(wallet_id: str, statements: int, note: str) -> None:
    async with service_async.SessionLocal.begin() as session:
        for _ in range(statements):
            await session.execute(service.CREDIT, {"amount": wallet.AMOUNT, "id": wallet_id})


def opening_session(event: Envelope) -> None:
    task(**event.payload)


async def opening_async_session(event: Envelope) -> None:
    await async_task(**event.payload)


def with_session(event: Envelope, session: Session) -> None:
    for _ in range(event.payload["statements"]):
        session.execute(service.CREDIT, _by_name(event))


async def with_async_session(event: Envelope, session: AsyncSession) -> None:
    for _ in range(event.payload["statements"]):
        await session.execute(service.CREDIT, _by_name(event))


def with_connection(event: Envelope, connection: psycopg.Connection[Any]) -> None:
    for _ in range(event.payload["statements"]):
        connection.execute(wallet.CREDIT, _by_position(event))


def returning_execute(event: Envelope, session: Session) -> Execute:
    for _ in range(event.payload["statements"] - 1):
        session.execute(service.CREDIT, _by_name(event))
    return Execute(service.CREDIT, _by_name(event))


def returning_raw_execute(event: Envelope, connection: psycopg.Connection[Any]) -> Execute:
    for _ in range(event.payload["statements"] - 1):
        connection.execute(wallet.CREDIT, _by_position(event))
    return Execute(wallet.CREDIT, _by_position(event))


def batch(events: Sequence[Envelope], connection: psycopg.Connection[Any]) -> None:
    wallets = [event.payload["wallet_id"] for event in events]
    amounts = [wallet.AMOUNT] * len(events)
    for _ in range(events[0].payload["statements"]):
        connection.execute(wallet.CREDIT_MANY, (wallets, amounts))


def _by_name(event: Envelope) -> dict[str, Any]:
    return {"amount": wallet.AMOUNT, "id": event.payload["wallet_id"]}


def _by_position(event: Envelope) -> tuple[int, str]:
    return wallet.AMOUNT, event.payload["wallet_id"]


class Form(NamedTuple):
    """A handler, the method of `Consumer` that registers it with its options, and the consumer's ``database``.

    Attributes:
        tenants: How many take turns in the events' context. With 0, the events have no context.
    """

    method: str
    handler: Callable[..., object]
    options: dict[str, bool]
    database: Any = None
    tenants: int = 0


_SYNC = service.SessionLocal
_ASYNC = service_async.SessionLocal
_RAW = {"raw": True}
FORMS = {
    "database, f(event)": Form("on", opening_session, {}, _SYNC),
    "database, async f(event)": Form("on", opening_async_session, {}, _ASYNC),
    "database, Session": Form("on", with_session, {}, _SYNC),
    "database, AsyncSession": Form("on", with_async_session, {}, _ASYNC),
    "database, raw": Form("on", with_connection, _RAW, _SYNC),
    "database, Execute": Form("on", returning_execute, {}, _SYNC),
    "database, raw Execute": Form("on", returning_raw_execute, _RAW, _SYNC),
    "database, on_batch": Form("on_batch", batch, _RAW, _SYNC),
    "database, on_batch, 1 tenant": Form("on_batch", batch, _RAW, _SYNC, tenants=1),
    "database, on_batch, 100 tenants": Form("on_batch", batch, _RAW, _SYNC, tenants=100),
    "database, f(job)": Form("job", opening_session, {"transaction": True}, _SYNC),
    "database, f(job) without a transaction": Form("job", opening_session, {"transaction": False}, _SYNC),
    "database, task": Form("task", task, {}, _SYNC),
    "database, async task": Form("task", async_task, {}, _ASYNC),
    "no database, Session": Form("on", with_session, {}),
    "no database, AsyncSession": Form("on", with_async_session, {}),
    "no database, raw": Form("on", with_connection, _RAW),
    "no database, Execute": Form("on", returning_execute, {}),
    "no database, raw Execute": Form("on", returning_raw_execute, _RAW),
    "no database, on_batch": Form("on_batch", batch, _RAW),
    "no database, f(job, session)": Form("job", with_session, {}),
    "no database, job with raw Execute": Form("job", returning_raw_execute, _RAW),
    "no database, f(job)": Form("job", opening_session, {}),
    "no database, task": Form("task", task, {}),
    "no database, async task": Form("task", async_task, {}),
}


def _consumer(topic: str, form: Form) -> Consumer:
    if form.method in ("job", "task"):
        consumer = Consumer(topic, queues=[topic], database=form.database)
    else:
        consumer = Consumer(topic, topics=[topic], database=form.database)
    register = getattr(consumer, form.method)
    register(type=_TYPE, **form.options)(form.handler)
    return consumer


def _event(topic: str, form: Form, number: int, payload: dict[str, Any]) -> Event:
    if form.method in ("job", "task"):
        return Job(queue=topic, type=_TYPE, payload=payload)
    headers = {}
    if form.tenants:  # as `context.bind` would record them, but in one statement for all tenants
        headers["tenant"] = f"tenant-{number % form.tenants}"
        headers["correlationid"] = f"request-{number}"
        headers["outboxcontext"] = "correlationid,tenant"
    return Event(topic=topic, type=_TYPE, payload=payload, headers=headers)


def _fill(db: psycopg.Connection[Any], relay: Relay, topic: str, form: Form, load: Load) -> int:
    """Record and publish a backlog, and return its length."""
    count = load.events
    if form.method == "on_batch":
        count *= _BATCH_SCALE
    note = "x" * load.note_bytes
    payloads = [{"wallet_id": each, "statements": load.statements, "note": note} for each, _, _ in wallet.jobs(count)]
    events = [_event(topic, form, number, payload) for number, payload in enumerate(payloads)]
    with db.transaction():
        for start in range(0, count, load.events):
            record(db, *events[start : start + load.events])
    published = 0
    while published < count:
        counts = relay.run_once()
        published += counts.published + counts.repaired  # a new relay counts its first batch as a repair
    return count


def _drain(worker: Worker, count: int) -> float:
    """Return the events per second."""
    started = time.perf_counter()
    applied = 0
    while applied < count:
        outcomes = worker.run_once()
        assert set(outcomes) <= {"applied"}, outcomes
        applied += outcomes.total()
    return count / (time.perf_counter() - started)


def main(topic: str, name: str) -> None:
    form = FORMS[name]
    urls: dict[str, Any] = {"database_url": os.environ["DATABASE_URL"], "redis_url": os.environ["REDIS_URL"]}
    with (
        psycopg.connect(urls["database_url"], autocommit=True) as db,
        closing(Relay(RelaySettings(**urls))) as relay,
        closing(Worker(_consumer(topic, form), ConsumerSettings(**urls))) as worker,
    ):
        tune_gc()  # as the CLI does
        for line in sys.stdin:
            load = Load(*map(int, line.split()))
            count = _fill(db, relay, topic, form, load)
            print(_drain(worker, count), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
