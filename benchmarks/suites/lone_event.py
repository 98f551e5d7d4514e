"""The round trips and CPU time of a lone event after a short and a long pause, beside those of another checkout.

* Round trips are those of the relay from the producer's call of COMMIT until it publishes the event, and those of the
  worker from then until the commit timestamp of its transaction. A proxy counts them.
* CPU time is that of the relay, the worker and both servers, from the producer's transaction until `_WINDOW_SECONDS`
  after it.

Periodic work can coincide with an event, so the figures are medians. All sites run at the same time, each on its own
servers, but only one has an event at a time. Nothing is saved. Requires Linux.
"""

from __future__ import annotations

import argparse
import statistics
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from psycopg import sql

from benchmarks.harness.environments import Library
from benchmarks.harness.measure import Bench, value
from benchmarks.harness.pipeline import Pipeline, Produce, deploy, wait_until_applied
from benchmarks.harness.processes import cpu_seconds
from benchmarks.reporting.report import text
from benchmarks.suites.checkouts import comparison, other_checkout
from benchmarks.suites.outboxes import OURS
from benchmarks.suites.round_trips import TimedProxy, start_behind_proxies, warm_up
from benchmarks.suites.steady import POSTGRES_SETTINGS

#: The pause before each event, in seconds. The long one lets the processes rest.
_PAUSES = (*[1.3] * 5, *[11.3] * 5)
#: The numbers of additional tables in the database.
_TABLES = (0, 2_000)
#: Longer than an event takes, and shorter than the delay of its acknowledgement.
_WINDOW_SECONDS = 0.2
_EVENT_TYPE = b"payment.received"
_CREATE_TABLE = sql.SQL("CREATE TABLE {table} (id int PRIMARY KEY, parent int REFERENCES {table})")
_LAST_COMMIT = "SELECT extract(epoch FROM max(pg_xact_commit_timestamp(xmin)))::float8 FROM wallet"
_measuring = threading.Lock()


def measure(library: Library, tables: int, ready: threading.Barrier) -> dict[str, float]:
    """Return the median of each figure for each length of pause. Measures once all sites have reached `ready`."""
    samples: dict[str, list[float]] = {}
    with ExitStack() as stack:
        stack.callback(ready.abort)  # after a failure, the other sites must not wait
        bench = stack.enter_context(Bench.on_new_servers(postgres=POSTGRES_SETTINGS))
        pipeline = stack.enter_context(deploy(bench, library))
        for number in range(tables):
            pipeline.db.execute(_CREATE_TABLE.format(table=sql.Identifier(f"other_{number}")))
        processes, proxies = start_behind_proxies(stack, pipeline)
        produce = stack.enter_context(pipeline.producer())
        warm_up(pipeline, produce)
        ready.wait()
        for pause in _PAUSES:
            time.sleep(pause)
            with _measuring:
                figures = _measure_event(pipeline, produce, (*processes, *bench.servers), proxies)
            for name, figure in figures.items():
                samples.setdefault(f"after {pause:.0f} s: {name}", []).append(figure)
    return {name: statistics.median(figures) for name, figures in samples.items()}


def _measure_event(
    pipeline: Pipeline, produce: Produce, processes: tuple[int, ...], proxies: Mapping[str, TimedProxy]
) -> dict[str, float]:
    applied = pipeline.applied()
    published: list[float] = []
    proxies["relay to Redis"].cut_at(_EVENT_TYPE, lambda _: published.append(time.time()))  # None cuts nothing
    cpu_before = sum(map(cpu_seconds, processes))
    [produced_at] = produce([0.0])
    time.sleep(_WINDOW_SECONDS)  # polling would add to PostgreSQL's CPU time
    cpu = sum(map(cpu_seconds, processes)) - cpu_before
    wait_until_applied(pipeline, applied + 1)
    applied_at = value(pipeline.db, _LAST_COMMIT)
    periods = {"relay": (produced_at, published[0]), "worker": (published[0], applied_at)}
    counts = {}
    for name, proxy in proxies.items():
        start, end = periods[name.partition(" ")[0]]
        counts[name] = sum(start <= at <= end for at in proxy.times)
    return {**counts, "round trips": sum(counts.values()), "CPU ms": 1000 * cpu}


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.suites.lone_event",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("checkout", type=other_checkout, help="the root of the other checkout")
    libraries = (OURS, parser.parse_args().checkout)
    ready = threading.Barrier(len(_TABLES) * len(libraries))
    with ThreadPoolExecutor(ready.parties) as pool:
        pairs = {
            f"{tables:,} tables": [pool.submit(measure, library, tables, ready) for library in libraries]
            for tables in _TABLES
        }
    print(text(comparison(pairs)))


if __name__ == "__main__":
    main()
