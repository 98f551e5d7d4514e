"""A consumer's database is restored from a backup, or copied for staging. Redis cannot tell the databases apart."""

from __future__ import annotations

from contextlib import suppress

from examples.failures.harness import Sandbox, Scenario
from examples.failures.system import PaymentSystem, payments, wait_for
from outbox.errors import StaleConsumer


def naive_restore(sandbox: Sandbox) -> str:
    """Redis does not redeliver acknowledged entries, although the restored database lacks their effects."""
    system = sandbox.system
    system.add(payments(100))
    system.drain()
    restored = sandbox.copy_database(system)
    system.add(payments(100, first=101))
    system.drain()
    restored.drain()
    return restored.outcome(200)


def outbox_restore(sandbox: Sandbox) -> str:
    """The restored database lacks a checkpoint that Redis has, so its worker requests the events from the outbox."""
    producer = sandbox.system
    system = sandbox.copy_database(producer)  # the consumer's own database
    with producer.relay() as publish:
        producer.record(payments(100))
        publish()
        system.consume()
        restored = sandbox.copy_database(system)
        producer.record(payments(100, first=101))
        publish()
        system.consume()
        with restored.worker() as worker:

            def has_recovered() -> bool:
                publish()
                return not worker.run_once() and not has_gaps(restored)

            wait_for("the worker to recover", has_recovered)
    return restored.outcome(200)


def has_gaps(system: PaymentSystem) -> bool:
    """Return whether the consumer is still requesting events that its database may lack."""
    with system.database() as database:
        return database.execute("SELECT FROM consumer_gaps").rowcount > 0


def naive_staging(sandbox: Sandbox) -> str:
    """A worker on a copy joins production's consumer group and takes its share of the entries."""
    production = sandbox.system
    staging = sandbox.copy_database(production)
    for first in range(1, 61, 10):
        production.add(payments(5, first))
        production.drain()
        production.add(payments(5, first + 5))
        staging.drain()
    production.drain()
    return production.outcome(60)


def outbox_staging(sandbox: Sandbox) -> str:
    """The copy lacks the checkpoints of an active worker, so its own worker is refused before it reads."""
    production = sandbox.system
    staging = sandbox.copy_database(production)
    with (
        production.relay() as publish,
        production.worker(takeover_seconds=60) as worker,
        staging.worker(takeover_seconds=60) as staging_worker,
    ):
        for first in range(1, 61, 10):
            production.record(payments(5, first))
            publish()
            production.run_until_drained(worker)
            production.record(payments(5, first + 5))
            publish()
            with suppress(StaleConsumer):
                staging_worker.run_once()
        production.run_until_drained(worker)
    return production.outcome(60)


SCENARIOS = (
    Scenario(
        "restore",
        "the consumer's database is restored from a backup that is 100 payments old",
        naive_restore,
        "100 of 200 lost",
        outbox_restore,
        "all 200 once",
    ),
    Scenario(
        "staging",
        "a worker on a staging copy of the database uses production's Redis",
        naive_staging,
        "30 of 60 lost",
        outbox_staging,
        "all 60 once",
    ),
)
