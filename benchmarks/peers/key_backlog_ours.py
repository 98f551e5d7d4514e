"""The consumer of `benchmarks.key_backlog`. CAUSE is ``blocked`` or ``hot``."""

from __future__ import annotations

import os
import time
from typing import Any

import psycopg

from benchmarks.peers import completions
from consumer import Consumer, Envelope, Order, Reject

TOPIC = "backlog"
#: The key that has the backlog. Its first event has the number 0.
KEY = "backlogged"

app = Consumer("backlog", topics=[TOPIC])


@app.on("call", order=Order.KEY, raw=True)
def apply(event: Envelope, connection: psycopg.Connection[Any]) -> None:
    number, cause = event.payload["number"], os.environ["CAUSE"]
    if number == 0:
        completions.complete(number)  # starts the clock; a row would be rolled back with the rejection
        if cause == "blocked":
            raise Reject("blocks its key")
    if cause == "hot" and event.key == KEY:
        time.sleep(completions.WAIT_SECONDS)
    connection.execute("INSERT INTO applied (number) VALUES (%s)", (number,))
