"""The consumer of the ``sharing`` comparison, whose payloads say how long each call takes.

It runs with the packages of other checkouts, so it uses only what 0.5.0 has, and nothing from `benchmarks`.
The variable TOPICS or QUEUES names the sources, and CALLS the file to which each call appends a line of JSON.
As a program, it creates the tables, or records the events that its argument describes.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import psycopg
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Retry
from outbox import Event, Job, record
from outbox.postgres import schema

_TOPICS = os.environ.get("TOPICS", "").split()
_QUEUES = os.environ.get("QUEUES", "").split()
#: A retry is due almost at once, so that its wait is the worker's doing.
_RETRY = Retry(first_seconds=0.01)
#: The longest wait for the worker's first call.
_START_SECONDS = 300.0
_POLL_SECONDS = 0.1


def work(event: Envelope, session: Session) -> None:
    payload = event.payload
    start = time.time()
    if payload["fails"] and event.attempt == 1:
        _log(payload["source"], payload["due"], start)
        raise TimeoutError
    time.sleep(payload["seconds"])
    if payload["fails"]:
        _log("retries", None, start)
    else:
        _log(payload["source"], payload["due"], start)


def _log(source: str, due: float | None, start: float) -> None:
    with Path(os.environ["CALLS"]).open("a") as calls:
        calls.write(json.dumps([source, due, start, time.time()]) + "\n")


if _QUEUES:
    app = Consumer("mixes", queues=_QUEUES, retry=_RETRY)
    app.job("work")(work)
else:
    app = Consumer("mixes", topics=_TOPICS, retry=_RETRY)
    app.on("work")(work)
    app.ignore("noise")


def _record(connection: psycopg.Connection[Any], load: dict[str, Any]) -> None:
    source = load["source"]
    if load["seconds"] is None:
        query = "SELECT count(outbox_record(%s, 'noise', '{}')) FROM generate_series(1, %s)"
        connection.execute(query, (source, load["events"]))
        return
    payload = load | {"due": time.time()}
    for _ in range(load["events"]):
        if _QUEUES:
            record(connection, Job(queue=source, type="work", payload=payload, priority=load["priority"]))
        else:
            record(connection, Event(topic=source, type="work", payload=payload))


def _wait_for_first_call() -> None:
    deadline = time.monotonic() + _START_SECONDS
    while not Path(os.environ["CALLS"]).read_text():
        if time.monotonic() > deadline:
            raise TimeoutError("the worker has made no call")
        time.sleep(_POLL_SECONDS)


def main() -> None:
    url = os.environ["DATABASE_URL"]
    if sys.argv[1] == "setup":
        schema.upgrade(url, "outbox")
        schema.upgrade(url, "consumer")
        return
    with psycopg.connect(url) as connection:
        for load in json.loads(sys.argv[1]):
            if load["is_late"]:
                _wait_for_first_call()
            _record(connection, load)


if __name__ == "__main__":
    main()
