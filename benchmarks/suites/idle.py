"""What a resting relay and consumer cost: CPU time, write transactions and Redis commands.

The suite's consumers read 1 topic, 25 topics, and 1 topic with `Order.KEY`, whose lane leases add to that cost. They
run at the same time, each on its own servers. CPU time includes both servers.

Run as a program, it compares this checkout with another, such as a release, with and without `Order.KEY`. Both use
this interpreter. Nothing is saved.
"""

from __future__ import annotations

import argparse
import time
from concurrent.futures import ThreadPoolExecutor

from benchmarks.harness.environments import Library
from benchmarks.harness.measure import Bench, Measurement, value
from benchmarks.harness.pipeline import Pipeline, deploy, wait_until_applied
from benchmarks.harness.processes import cpu_seconds
from benchmarks.reporting.report import text
from benchmarks.suites.checkouts import comparison, other_checkout
from benchmarks.suites.outboxes import OURS
from outbox.scheduler import QUIET_SECONDS

#: Additional server settings. An automatic ANALYZE in any database would count as a write.
POSTGRES_SETTINGS = {"autovacuum": "off"}
#: The counts follow from timers, not from the machine's speed.
MAX_ROUNDS = 1
#: Time after the last event by which the processes rest and have made their last frequent checks.
_REST_SECONDS = 2 * QUIET_SECONDS
_IDLE_SECONDS = 60.0
#: The adapter's form and the number of topics, by label.
_SITES = {"1 topic": ("default", 1), "25 topics": ("default", 25), "1 topic with `Order.KEY`": ("ordered", 1)}


def run(bench: Bench) -> None:
    """Measure all sites at once."""
    with ThreadPoolExecutor(len(_SITES)) as pool:
        sites = {label: pool.submit(_measure, OURS, form, topics) for label, (form, topics) in _SITES.items()}
    for label, site in sites.items():
        details = site.result()
        commands = round(details["redis_commands_per_minute"] * _IDLE_SECONDS / 60)
        bench.measurements.append(Measurement(label, events=commands, seconds=_IDLE_SECONDS, details=details))


def _measure(library: Library, form: str, topics: int = 1) -> dict[str, float]:
    """Apply one event of each topic, let the processes come to rest, and count their work per minute."""
    with (
        Bench.on_new_servers(postgres=POSTGRES_SETTINGS) as bench,
        deploy(bench, library, FORM=form, TOPICS=str(topics)) as pipeline,
        pipeline.running("relay") as relay,
        pipeline.running("consume") as consumer,
    ):
        pipeline.call("record", str(topics))
        wait_until_applied(pipeline, topics)
        time.sleep(_REST_SECONDS)
        processes = (relay, consumer, *bench.servers)
        before = _counters(pipeline, processes)
        time.sleep(_IDLE_SECONDS)
        used = {name: total - before[name] for name, total in _counters(pipeline, processes).items()}
    minutes = _IDLE_SECONDS / 60
    return {f"{name}_per_minute": amount / minutes for name, amount in used.items()}


def _counters(pipeline: Pipeline, processes: tuple[int, ...]) -> dict[str, float]:
    return {
        "cpu_seconds": sum(map(cpu_seconds, processes)),
        "write_transactions": _write_transactions(pipeline),
        "redis_commands": pipeline.redis_commands(),
    }


def _write_transactions(pipeline: Pipeline) -> int:
    """Return the next transaction ID, which only transactions that write advance."""
    return int(value(pipeline.db, "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint"))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.suites.idle",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("checkout", type=other_checkout, help="the root of the other checkout")
    libraries = (OURS, parser.parse_args().checkout)
    with ThreadPoolExecutor(4) as pool:
        pairs = {
            form: [pool.submit(_measure, library, form) for library in libraries] for form in ("default", "ordered")
        }
    print(text(comparison(pairs)))


if __name__ == "__main__":
    main()
