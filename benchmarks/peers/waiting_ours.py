"""This project's adapter for the concurrency suites. HANDLER and ORDER select the handler.

Run as a module, it records and publishes the given number of jobs or events.
"""

from __future__ import annotations

import os
import sys
from contextlib import closing

import psycopg
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from benchmarks.peers import completions, wallet
from consumer import Consumer, Envelope, Order
from outbox import Event, Job, record
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings

_NAME, _HANDLER = os.environ["NAME"], os.environ["HANDLER"]
_CREDIT = text("UPDATE wallet SET balance = balance + :amount WHERE id = :id")


def job(job: Envelope) -> None:
    completions.wait(**job.payload)


async def async_job(job: Envelope) -> None:
    await completions.wait_async(**job.payload)


def fast(event: Envelope, session: Session) -> None:
    session.execute(_CREDIT, {"amount": wallet.AMOUNT, "id": event.key})
    completions.complete(event.payload["number"])


def waiting(event: Envelope, session: Session) -> None:
    session.execute(_CREDIT, {"amount": wallet.AMOUNT, "id": event.key})
    completions.wait(**event.payload)


async def async_waiting(event: Envelope, session: AsyncSession) -> None:
    await session.execute(_CREDIT, {"amount": wallet.AMOUNT, "id": event.key})
    await completions.wait_async(**event.payload)


_JOBS = {"job": job, "async_job": async_job}
_EVENTS = {"fast": fast, "waiting": waiting, "async_waiting": async_waiting}

if _HANDLER in _JOBS:
    app = Consumer(_NAME, queues=[_NAME])
    app.job("call")(_JOBS[_HANDLER])
else:
    app = Consumer(_NAME, topics=[_NAME])
    app.on("call", order=Order[os.environ.get("ORDER", "ANY")])(_EVENTS[_HANDLER])


def _message(number: int) -> Event:
    payload, key = {"number": number, "note": completions.NOTE}, f"wallet-{number % wallet.WALLETS}"
    if _HANDLER in _JOBS:
        return Job(queue=_NAME, type="call", payload=payload)
    return Event(topic=_NAME, type="call", key=key, payload=payload)


def _publish(count: int) -> None:
    url = os.environ["DATABASE_URL"]
    schema.upgrade(url, "outbox")
    schema.upgrade(url, "consumer")
    with psycopg.connect(url) as connection:
        wallet.reset_wallets(connection)
        for start in range(0, count, 1000):
            record(connection, *map(_message, range(start, min(start + 1000, count))))
    with closing(Relay(RelaySettings())) as relay:
        while (counts := relay.run_once()).sealed or counts.behind:
            pass


if __name__ == "__main__":
    _publish(int(sys.argv[1]))
