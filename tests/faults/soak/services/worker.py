"""A service's worker process. Its argument holds the parameters of `main` as JSON."""

import json
import logging
import os
import signal
import sys
import time
from unittest import mock

import psycopg
from sqlalchemy import text

from consumer import Consumer, Order
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.restores.checkpoints import Checkpointer
from consumer.worker.start_times import StartTimes
from tests.faults.soak import products

#: No unique constraint, so duplicate effects appear as rows. Times are Unix seconds.
TABLES = """
    CREATE TABLE effects (consumer text, event_id uuid, applied_at float8);
    CREATE TABLE starts (consumer text, started_at float8)
"""
SABOTAGES = {
    "opens-no-gaps": mock.patch.object(Checkpointer, "_open_gaps"),
    "ignores-start-time": mock.patch.object(StartTimes, "mark", return_value=set()),
}


def main(name, topics, start, order, delay_seconds, sabotage, with_copy):
    logging.basicConfig(level=logging.INFO, format=f"%(asctime)s %(levelname)s {name}: %(message)s")
    if sabotage:
        SABOTAGES[sabotage].start()
    consumer = Consumer(name, topics=[*topics, products.TOPIC] if with_copy else topics, start=start)
    if with_copy:
        consumer.keep_copy("public.prices", topic=products.TOPIC, type=products.TYPE)

    @consumer.on("credited", order=Order[order])
    def record_effect(event, session):
        values = {"name": name, "id": event.id, "now": time.time()}
        session.execute(text("INSERT INTO effects VALUES (:name, :id, :now)"), values)

    worker = Worker(consumer, ConsumerSettings())
    started_at = time.time()
    signal.signal(signal.SIGTERM, lambda *_: worker.stop())
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        connection.execute("INSERT INTO starts VALUES (%s, %s)", (name, started_at))
    time.sleep(delay_seconds)  # as if it waited for its database, while the relays publish and trim
    worker.run()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
