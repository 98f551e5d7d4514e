"""Relay runs for partition tests."""

from __future__ import annotations

from tests.support.relay_harness import RelayHarness, drain


def relay(harness: RelayHarness, rounds: int = 2, **options: object) -> None:
    """Run a relay with all periodic tasks due. Published events expire immediately."""
    made = harness.relay(**({"partition_rows": 1000, "trim_seconds": 0.001, "check_seconds": 0.001} | options))
    for _ in range(rounds):
        made._partitions.timer.trigger()
        drain(made)
    made.close()


def age(harness: RelayHarness) -> None:
    harness.db.execute("UPDATE public.outbox SET created_at = created_at - interval '30 days'")
    harness.db.execute(
        "UPDATE public.outbox_batch SET sealed_by = pg_current_xact_id(), sealed_at = sealed_at - interval '30 days'"
    )
