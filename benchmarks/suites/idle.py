"""What a resting relay and consumer cost: CPU time, write transactions and Redis commands.

The suite's consumer uses `Order.KEY`, whose lane leases add to that cost. CPU time includes both servers.

Run as a program, it compares this checkout with another, such as a release, with and without `Order.KEY`. All sites run
at the same time with this interpreter, each on its own servers. Nothing is saved.
"""

from __future__ import annotations

import argparse
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from benchmarks.harness.environments import Library
from benchmarks.harness.measure import Bench, Measurement, value
from benchmarks.harness.pipeline import Pipeline, deploy, wait_until_applied
from benchmarks.harness.processes import cpu_seconds
from benchmarks.reporting.report import text
from benchmarks.suites.outboxes import OURS
from outbox.scheduler import QUIET_SECONDS

#: Additional server settings. An automatic ANALYZE in any database would count as a write.
POSTGRES_SETTINGS = {"autovacuum": "off"}
#: The counts follow from timers, not from the machine's speed.
MAX_ROUNDS = 1
#: Time after the last event by which the processes rest and have made their last frequent checks.
_REST_SECONDS = 2 * QUIET_SECONDS
_IDLE_SECONDS = 60.0


def run(bench: Bench, library: Library = OURS, form: str = "ordered") -> None:
    """Apply one event, let the processes come to rest, and count their work for a minute."""
    with (
        deploy(bench, library, FORM=form) as pipeline,
        pipeline.running("relay") as relay,
        pipeline.running("consume") as consumer,
    ):
        pipeline.call("record", "1")
        wait_until_applied(pipeline, 1)
        time.sleep(_REST_SECONDS)
        processes = (relay, consumer, *bench.servers)
        before = _counters(pipeline, processes)
        time.sleep(_IDLE_SECONDS)
        used = {name: total - before[name] for name, total in _counters(pipeline, processes).items()}
    minutes = _IDLE_SECONDS / 60
    details = {f"{name}_per_minute": amount / minutes for name, amount in used.items()}
    commands = int(used["redis_commands"])
    bench.measurements.append(
        Measurement("relay and consumer", events=commands, seconds=_IDLE_SECONDS, details=details)
    )


def _counters(pipeline: Pipeline, processes: tuple[int, ...]) -> dict[str, float]:
    return {
        "cpu_seconds": sum(map(cpu_seconds, processes)),
        "write_transactions": _write_transactions(pipeline),
        "redis_commands": pipeline.redis_commands(),
    }


def _write_transactions(pipeline: Pipeline) -> int:
    """Return the next transaction ID, which only transactions that write advance."""
    return int(value(pipeline.db, "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint"))


def _on_own_servers(library: Library, form: str) -> dict[str, float]:
    with Bench.on_new_servers(postgres=POSTGRES_SETTINGS) as bench:
        run(bench, library, form)
        return bench.measurements[0].details


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.suites.idle",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("checkout", type=Path, help="the root of the other checkout")
    checkout = parser.parse_args().checkout.resolve()
    if not (checkout / "benchmarks/workload/with_ours.py").exists():
        parser.error(f"{checkout} is not a checkout of this project")
    libraries = (OURS, replace(OURS, root=checkout))
    with ThreadPoolExecutor(4) as pool:
        pairs = {
            form: [pool.submit(_on_own_servers, library, form) for library in libraries]
            for form in ("default", "ordered")
        }
    rows = [["", "this checkout", "other checkout", "ratio"]]
    for form, pair in pairs.items():
        ours, theirs = (site.result() for site in pair)
        for name in ours:
            ratio = f"{ours[name] / theirs[name]:.2f}" if theirs[name] else ""
            rows.append([f"{form}: {name}", f"{ours[name]:.4g}", f"{theirs[name]:.4g}", ratio])
    print(text(rows))


if __name__ == "__main__":
    main()
