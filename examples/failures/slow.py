"""A worker exceeds the visibility timeout and resumes after another worker has claimed its delivery."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from examples.failures.harness import Sandbox, Scenario, expect_exit
from examples.failures.system import GROUP, STREAM, PaymentSystem, payments, wait_for

LEDGER_LOCK_WAITERS = """
    SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'
    AND query LIKE '%INSERT INTO %processed_messages%'
"""


def naive_timeout(sandbox: Sandbox) -> str:
    """The timeout cannot distinguish a slow worker from a crashed one, so both workers apply the payment."""
    system = sandbox.system
    system.create_group()
    system.add(payments(1))
    with suspended_worker(sandbox, slow_naive):
        claimed: dict[str, str] = {}
        wait_for("the visibility timeout", lambda: claimed.update(system.claim("w2")) or claimed)
        system.apply(claimed.values())
    return system.outcome(1)


def outbox_timeout(sandbox: Sandbox) -> str:
    """The second worker blocks on the ledger row until the first commits, then skips the duplicate."""
    system = sandbox.system
    system.record(payments(1))
    with system.relay() as publish:
        publish()
    with suspended_worker(sandbox, slow_outbox), system.database() as database:
        other = sandbox.run(PaymentSystem.consume, system)
        wait_for("the second worker to block on the ledger row", lambda: database.execute(LEDGER_LOCK_WAITERS).rowcount)
    expect_exit(other)
    return system.outcome(1)


def slow_naive(system: PaymentSystem) -> None:
    entries = system.read(1)
    slow_work(system)
    system.apply(entries.values())
    system.redis.xack(STREAM, GROUP, *entries)


def slow_outbox(system: PaymentSystem) -> None:
    system.consume(before_commit=lambda name: slow_work(system))


def slow_work(system: PaymentSystem) -> None:
    """Signal that the handler has started, then block until released."""
    system.redis.lpush("started", 1)
    system.redis.blpop("release", timeout=0)


@contextmanager
def suspended_worker(sandbox: Sandbox, worker: Callable[[PaymentSystem], None]) -> Iterator[None]:
    """Suspend a worker inside its handler during the block, as a virtual machine migration might."""
    process = sandbox.run(worker, sandbox.system)
    assert process.pid is not None
    sandbox.system.redis.blpop("started", timeout=0)
    os.kill(process.pid, signal.SIGSTOP)
    yield
    os.kill(process.pid, signal.SIGCONT)
    sandbox.system.redis.lpush("release", 1)
    expect_exit(process)


SCENARIOS = (
    Scenario(
        "timeout",
        "a visibility timeout shorter than the handler's run time",
        naive_timeout,
        "1 of 1 twice",
        outbox_timeout,
        "all 1 once",
    ),
)
