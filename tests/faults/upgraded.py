"""A producer and a consumer that use only the public API, so that every release can run them.

``python -m tests.faults.upgraded`` produces events until SIGTERM. ``consumer run tests.faults.upgraded:ledger``
consumes them.
"""

from __future__ import annotations

import os
import random
import signal
import time

import psycopg
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order
from outbox import Event, record

TOPIC = "accounts"
KEYS = 20

ledger = Consumer("ledger", topics=[TOPIC])


@ledger.on("credited", order=Order.ANY)
@ledger.on("limited", order=Order.LATEST)
def record_effect(event: Envelope, session: Session) -> None:
    session.execute(
        text("INSERT INTO public.effects (event_id, type, key, version) VALUES (:id, :type, :key, :version)"),
        {"id": event.id, "type": event.type, "key": event.key, "version": event.version},
    )


def main() -> None:
    signals: list[int] = []  # `threading.Event.set` can deadlock in a signal handler
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        print("action=producer_started", flush=True)
        while not signals:
            time.sleep(0.03)
            key = f"k{random.randrange(KEYS)}"
            row = connection.execute(
                "INSERT INTO public.entities AS e VALUES (%s, 1) "
                "ON CONFLICT (key) DO UPDATE SET version = e.version + 1 RETURNING version",
                (key,),
            ).fetchone()
            assert row is not None
            kind = random.choice(("credited", "limited"))
            record(connection, Event(topic=TOPIC, type=kind, key=key, version=row[0], payload={"n": 1}))
            connection.commit()


if __name__ == "__main__":
    main()
