"""A producer and a consumer that use neither declarations nor a context, so that 0.7.0 can run them."""

import json
import os
from datetime import UTC, datetime
from uuid import UUID

import psycopg

from consumer import Consumer
from outbox import Event, Job, record

ledger = Consumer("ledger", topics=["accounts"])


@ledger.on("credited", raw=True)
def store(event, connection):
    received = json.dumps([event.payload, event.headers])
    connection.execute("INSERT INTO public.effects (event_id, type) VALUES (%s, %s)", (event.id, received))


if __name__ == "__main__":
    fields = {"type": "credited", "payload": {"n": 1}, "id": UUID(int=1), "time": datetime(2030, 1, 1, tzinfo=UTC)}
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        record(connection, Event(topic="others", **fields))
        record(connection, Event(topic="others", headers={"tenant": "acme"}, key=1, version=2, **fields))
        record(connection, Job(queue="others", priority="high", **fields))
