"""What hosted servers bill for a resting relay and consumer: write transactions and Redis commands.

The consumer uses `Order.KEY`, whose lane leases add to that cost.
"""

from __future__ import annotations

import time

from benchmarks.harness.measure import Bench, value
from benchmarks.harness.pipeline import Pipeline, deploy, wait_until_applied
from benchmarks.suites.outboxes import OURS
from outbox.scheduler import QUIET_SECONDS

#: Additional server settings. An automatic ANALYZE in any database would count as a write.
POSTGRES_SETTINGS = {"autovacuum": "off"}
#: The counts follow from timers, not from the machine's speed.
MAX_ROUNDS = 1
#: Time after the last event by which the processes rest and have made their last frequent checks.
_REST_SECONDS = 2 * QUIET_SECONDS
_IDLE_SECONDS = 60.0


def run(bench: Bench) -> None:
    """Apply one event, let the processes come to rest, and count their work for a minute."""
    with deploy(bench, OURS, FORM="ordered") as pipeline, pipeline.running("relay"), pipeline.running("consume"):
        pipeline.call("record", "1")
        wait_until_applied(pipeline, 1)
        time.sleep(_REST_SECONDS)
        with bench.measure("relay and consumer", flush=False) as measurement:
            writes_before = _write_transactions(pipeline)
            commands_before = pipeline.redis_commands()
            time.sleep(_IDLE_SECONDS)
            writes = _write_transactions(pipeline) - writes_before
            measurement.events = pipeline.redis_commands() - commands_before
    minutes = _IDLE_SECONDS / 60
    measurement.details["write_transactions_per_minute"] = writes / minutes
    measurement.details["redis_commands_per_minute"] = measurement.events / minutes


def _write_transactions(pipeline: Pipeline) -> int:
    """Return the next transaction ID, which only transactions that write advance."""
    return int(value(pipeline.db, "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint"))
