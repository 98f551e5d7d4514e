"""The two services of the ``recovery`` suite: four kinds of consumer and, when run as a program, their producer.

The producer logs each event in its table `sent`, and the handlers log each effect in their table `effects`. The suite
controls both through files in the directory CONTROL.
"""

from __future__ import annotations

import itertools
import os
import time
from contextlib import suppress
from pathlib import Path

from sqlalchemy import create_engine, make_url, text
from sqlalchemy.exc import OperationalError

from consumer import Consumer, Envelope, Order, Retry
from outbox import Event, record

_EVENTS_PER_SECOND = 10
_CONTROL = Path(os.environ["CONTROL"])
_URL = make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg")
_RETRY = Retry(retry_on=(ConnectionError,)) if os.environ.get("RETRY_ON") else Retry()

engine = create_engine(_URL, connect_args={"prepare_threshold": None})  # as the manual advises for PgBouncer
plain = Consumer("plain", topics=["plain"], database=engine, retry=_RETRY)
key = Consumer("key", topics=["key"], database=engine, retry=_RETRY)
latest = Consumer("latest", topics=["latest"], database=engine, retry=_RETRY)
task = Consumer("task", queues=["task"], database=engine, retry=_RETRY)


@plain.on("plain", order=Order.ANY)
@key.on("key", order=Order.KEY)
@latest.on("latest", order=Order.LATEST)
def handle(event: Envelope) -> None:
    _apply(event.type, event.payload["number"])


@task.task(type="work")
def work(number: int) -> None:
    _apply("task", number)


def _apply(kind: str, number: int) -> None:
    if (_CONTROL / "dependency-down").exists():
        raise ConnectionError("the dependency is down")
    # With a shared key, a newer version could hide the delay of the interrupted event.
    if (_CONTROL / f"hang-{os.getpid()}").exists() and not (kind == "latest" and _shares_key(number)):
        (_CONTROL / f"hanging-{os.getpid()}-{kind}").touch()
        time.sleep(3600)
    with engine.begin() as connection:
        statement = text("INSERT INTO effects (number, kind, pid) VALUES (:number, :kind, :pid)")
        connection.execute(statement, {"number": number, "kind": kind, "pid": os.getpid()})


def _shares_key(number: int) -> bool:
    return number % 3 == 0


def _send(kind: str, number: int) -> None:
    event_key = f"shared-{number % 5}" if _shares_key(number) else f"own-{number}"
    with engine.begin() as connection:
        if kind == "task":
            work.enqueue(connection, number)
        else:
            record(connection, Event(topic=kind, type=kind, key=event_key, version=number, payload={"number": number}))
        statement = text("INSERT INTO sent (number, kind, key) VALUES (:number, :kind, :key)")
        connection.execute(statement, {"number": number, "kind": kind, "key": event_key})


def _produce() -> None:
    for number, kind in enumerate(itertools.cycle(("plain", "key", "latest", "task")), start=1):
        time.sleep(1 / _EVENTS_PER_SECOND)
        if (_CONTROL / "producing").exists():
            with suppress(OperationalError):  # PostgreSQL is restarting
                _send(kind, number)


if __name__ == "__main__":
    _produce()
else:
    (_CONTROL / f"imported-{os.getpid()}").touch()
