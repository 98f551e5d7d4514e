"""A worker is killed with SIGKILL on the third of five payments, and another worker takes over."""

from __future__ import annotations

from collections.abc import Callable

from examples.failures.harness import Sandbox, Scenario, crash
from examples.failures.system import GROUP, STREAM, PaymentSystem, payments, wait_for
from outbox.telemetry import Outcomes

QUEUE, CRASH_PAYMENT = "queue", "payment-3"


def naive_brpop(sandbox: Sandbox) -> str:
    """After BRPOP, the message exists only in the worker's memory."""
    system = sandbox.system
    system.redis.lpush(QUEUE, *payments(5))
    sandbox.run_until_killed(brpop, system, crash_on_third_payment)
    brpop(system)
    return system.outcome(5)


def brpop(system: PaymentSystem, before_commit: Callable[[str], None] = lambda name: None) -> None:
    """Pop and apply payments until the list is empty."""
    while popped := system.redis.brpop(QUEUE, timeout=0.1):
        name = popped[1]
        before_commit(name)
        system.apply([name])


def naive_ack_first(sandbox: Sandbox) -> str:
    """An acknowledged message is never redelivered, even if it was not applied (at-most-once delivery)."""
    system = sandbox.system
    system.create_group()
    system.add(payments(5))
    sandbox.run_until_killed(ack_first, system, crash_on_third_payment)
    ack_first(system)
    return system.outcome(5)


def ack_first(system: PaymentSystem, before_commit: Callable[[str], None] = lambda name: None) -> None:
    """Acknowledge each payment before applying it."""
    while entries := system.read(1):
        system.redis.xack(STREAM, GROUP, *entries)
        for name in entries.values():
            before_commit(name)
        system.apply(entries.values())


def naive_dedup_mark(sandbox: Sandbox) -> str:
    """The Redis marker and the PostgreSQL change are separate writes, and only the marker survives the crash."""
    system = sandbox.system
    system.create_group()
    system.add(payments(5))
    sandbox.run_until_killed(dedup_mark, system, crash_on_third_payment)

    def recovered() -> bool:
        dedup_mark(system)
        return system.is_drained()

    wait_for("the crashed worker's delivery to be claimed", recovered)
    return system.outcome(5)


def dedup_mark(system: PaymentSystem, before_commit: Callable[[str], None] = lambda name: None) -> None:
    """Mark each payment as seen, apply it and acknowledge it."""
    while entries := system.claim("w2") or system.read(1):
        for entry, name in entries.items():
            if system.redis.set(f"seen:{name}", 1, nx=True, ex=86_400):  # seen does not imply applied
                before_commit(name)
                system.apply([name])
            system.redis.xack(STREAM, GROUP, entry)


def outbox_crash_in_handler(sandbox: Sandbox) -> str:
    """The transaction rolls back, including its ledger row, and the delivery stays pending."""
    return outbox_crash(sandbox.system, sandbox, crash_in_handler)


def outbox_crash_before_ack(sandbox: Sandbox) -> str:
    """The committed event is redelivered, and the ledger identifies it as a duplicate."""
    return outbox_crash(sandbox.system, sandbox, crash_before_ack)


def outbox_crash(system: PaymentSystem, sandbox: Sandbox, worker: Callable[[PaymentSystem], None]) -> str:
    system.record(payments(5))
    with system.relay() as publish:
        publish()
    sandbox.run_until_killed(worker, system)
    system.consume()
    return system.outcome(5)


def crash_in_handler(system: PaymentSystem) -> None:
    system.consume(before_commit=crash_on_third_payment, batch_size=1)


def crash_before_ack(system: PaymentSystem) -> None:
    applied = 0

    def observe(measurement: object) -> None:
        nonlocal applied
        if isinstance(measurement, Outcomes):  # measured after COMMIT, before XACK
            applied += measurement.counts["applied"]
            if applied == 3:
                crash()

    system.consume(observer=observe, batch_size=1)


def crash_on_third_payment(name: str) -> None:
    if name == CRASH_PAYMENT:
        crash()


SCENARIOS = (
    Scenario(
        "brpop",
        "BRPOP, and the worker is killed before it commits",
        naive_brpop,
        "1 of 5 lost",
        outbox_crash_in_handler,
        "all 5 once",
    ),
    Scenario(
        "ack-first",
        "acknowledged before the commit, killed in between",
        naive_ack_first,
        "1 of 5 lost",
        outbox_crash_before_ack,
        "all 5 once",
    ),
    Scenario(
        "dedup-mark",
        "marked as seen in Redis before the transaction, killed in between",
        naive_dedup_mark,
        "1 of 5 lost",
        outbox_crash_in_handler,
        "all 5 once",
    ),
)
