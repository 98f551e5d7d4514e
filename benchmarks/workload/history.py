"""The consumers of `benchmarks.harness.history`. TOPICS is the number of topics."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

import psycopg

from consumer import Consumer, Envelope, Order, Reject

billing = Consumer("billing", topics=[f"topic-{number}" for number in range(int(os.environ.get("TOPICS", "1")))])
mailer = Consumer("mailer", queues=["mail"])


@billing.on_batch("order.placed", order=Order.ANY, raw=True)
def accept(events: Sequence[Envelope], connection: psycopg.Connection[Any]) -> None:
    """Leave only the ledger rows."""


@billing.on("order.invalid", order=Order.ANY)
def reject(event: Envelope) -> None:
    raise Reject("the order has no customer")


@mailer.task(type="remind")
def remind(number: int) -> None:
    """Its jobs are not due during a measurement."""


@mailer.task(type="bounce")
def bounce() -> None:
    raise Reject("the address does not exist")


@mailer.periodic(cron="0 0 29 2 *", type="tidy")
def tidy() -> None:
    """It gives the dashboard a schedule to run, and is due only on leap days."""
