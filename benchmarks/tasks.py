"""A task against the equivalent job: enqueueing one per transaction, and running a backlog with one UPDATE each."""

from __future__ import annotations

import gc
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any

import psycopg
from sqlalchemy import text
from sqlalchemy.orm import sessionmaker

from benchmarks.consumer import WARMUP_EVENTS, create_tables
from benchmarks.measure import Bench, value
from consumer import Consumer, Envelope
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, record
from outbox.cli.commands import tune_gc
from outbox.postgres import connections, schema
from outbox.relay import Relay
from outbox.settings import RelaySettings

_SLICES = 6
_AMOUNT = 5000
_CREDIT = text("UPDATE wallet SET balance = balance + :amount WHERE id = :wallet")


@dataclass
class Credit:
    wallet: str
    amount: int


def run(bench: Bench) -> None:
    """Measure one round."""
    gc.collect()
    tune_gc()  # the CLI does this at startup
    servers: dict[str, Any] = {"database_url": bench.postgres, "redis_url": bench.valkey}
    schema.upgrade(bench.postgres, "outbox")
    engine = connections.engine(bench.postgres, "bench")
    consumer, variants = _application(sessionmaker(engine))
    size = max(WARMUP_EVENTS, bench.events // 100)
    with psycopg.connect(bench.postgres, autocommit=True) as db:
        create_tables(bench, db)
        relay, worker = Relay(RelaySettings(**servers)), Worker(consumer, ConsumerSettings(**servers))
        with closing(relay), closing(worker):
            for number in range(_SLICES):
                for name in bench.order([*variants])[:: -1 if number % 2 else 1]:
                    role = "baseline" if name == "job" else ""
                    with bench.measure(f"enqueue: {name}", role=role) as measurement:
                        for n in range(size):
                            with db.transaction():
                                variants[name](db, f"wallet-{n % 1000}")
                        measurement.events = size
                    _repeat(size, lambda: relay.run_once().published)
                    with bench.measure(f"run: {name}", role=role) as measurement:
                        _repeat(size, lambda: worker.run_once().total())
                        measurement.events = size
        assert value(db, "SELECT sum(balance) FROM wallet") == 2 * _SLICES * size * _AMOUNT, "balances do not match"
    engine.dispose()


def _application(factory: sessionmaker[Any]) -> tuple[Consumer, dict[str, Callable[[Any, str], object]]]:
    """Return a consumer that has both variants, and the function that enqueues each."""
    consumer = Consumer("wallet", queues=["credits"], database=factory)

    @consumer.task
    def credit(wallet: str, amount: int) -> None:
        with factory.begin() as session:
            session.execute(_CREDIT, {"wallet": wallet, "amount": amount})

    @consumer.job("credit_job", transaction=True)
    def credit_job(job: Envelope[Credit]) -> None:
        with factory.begin() as session:
            session.execute(_CREDIT, {"wallet": job.payload.wallet, "amount": job.payload.amount})

    def enqueue_job(db: Any, wallet: str) -> None:
        record(db, Job(queue="credits", type="credit_job", payload={"wallet": wallet, "amount": _AMOUNT}))

    return consumer, {"job": enqueue_job, "task": partial(credit.enqueue, amount=_AMOUNT)}


def _repeat(events: int, step: Callable[[], int]) -> None:
    while events > 0:
        events -= step()
