"""An outbox polled by ID. IDs are assigned before commit, so rows can become visible out of order."""

from __future__ import annotations

from examples.failures.harness import Sandbox, Scenario
from examples.failures.system import payments

EARLY, LATE = payments(2)


def naive_last_id(sandbox: Sandbox) -> str:
    """The poller advances to ID 2 and never reads ID 1, which commits later."""
    system, last = sandbox.system, 0
    with system.database() as slow, system.database() as quick:
        quick.execute("CREATE TABLE naive_outbox (id bigint GENERATED ALWAYS AS IDENTITY, name text NOT NULL)")

        def poll() -> None:
            nonlocal last
            rows = quick.execute("SELECT id, name FROM naive_outbox WHERE id > %s ORDER BY id", (last,)).fetchall()
            system.add(name for _, name in rows)
            last = max((id for id, _ in rows), default=last)

        with slow.transaction():
            slow.execute("INSERT INTO naive_outbox (name) VALUES (%s)", (EARLY,))  # id 1, not committed yet
            quick.execute("INSERT INTO naive_outbox (name) VALUES (%s)", (LATE,))  # id 2
            poll()
        poll()
    system.drain()
    return system.outcome(2)


def outbox_windows(sandbox: Sandbox) -> str:
    """The relay reads the rows that became visible since its previous poll, regardless of their IDs."""
    system = sandbox.system
    with system.relay() as publish:
        with system.database() as slow, slow.transaction():
            system.record([EARLY], slow)
            system.record([LATE])
            publish()
        publish()
    system.consume()
    return system.outcome(2)


SCENARIOS = (
    Scenario(
        "last-id",
        "an outbox polled by its last id; ids 1 and 2 commit in the order 2, 1",
        naive_last_id,
        "1 of 2 lost",
        outbox_windows,
        "all 2 once",
    ),
)
