"""What makes one consumer faster: the form of a short handler, more processes, or more threads.

Every variant runs ``consumer run`` with ``database=``, under its own name, on the same backlog. It is timed from the
first UPDATEs to the last. The first variant of each group is its baseline. Requires Linux (/proc).
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass

from benchmarks.harness.environments import Unavailable
from benchmarks.harness.measure import Bench
from benchmarks.harness.pipeline import Pipeline, deploy, measure_progress, poll_progress
from benchmarks.suites.outboxes import OURS
from benchmarks.workload.wallet import reset_wallets

_MIN_EVENTS = 100
#: Events that each variant leaves in the stream, so that none of its processes runs out of work before the others.
_SPARE_EVENTS = 2000


@dataclass(frozen=True)
class Variant:
    """A handler of `benchmarks.workload.with_ours`, and its options. `events` take about two seconds on two cores."""

    name: str
    form: str
    events: int
    role: str = ""
    processes: int = 1
    concurrency: int = 1


_SHORT = "One UPDATE"
_WAITING = "A wait of 10 ms and one UPDATE"
VARIANTS = (
    Variant(f"{_SHORT}: `Session`", "default", 2000, "baseline"),
    Variant(f"{_SHORT}: `engine.begin()`", "engine", 2000),
    Variant(f"{_SHORT}: `raw=True`", "raw", 3000),
    Variant(f"{_SHORT}: `Session`, `--processes 2`", "default", 3000, processes=2),
    Variant(f"{_SHORT}: `Session`, `--concurrency 8`", "default", 2000, concurrency=8),
    Variant(f"{_WAITING}: `Session`", "waiting", 150, "baseline"),
    Variant(f"{_WAITING}: `Session`, `--processes 2`", "waiting", 400, processes=2),
    Variant(f"{_WAITING}: `Session`, `--concurrency 8`", "waiting", 1000, concurrency=8),
)


def run(bench: Bench) -> None:
    """Measure one round.

    Raises:
        Unavailable: The relay or a consumer stalled.
    """
    counts = {variant: max(_MIN_EVENTS, variant.events * bench.events // 100_000) for variant in VARIANTS}
    backlog = max(counts.values()) + _SPARE_EVENTS
    with deploy(bench, OURS) as pipeline:
        pipeline.call("record", str(backlog))
        with pipeline.running("relay"):
            list(poll_progress(pipeline.published, backlog))
        for number, variant in enumerate(bench.order(VARIANTS)):
            _measure(bench, pipeline, variant, f"wallet-{number}", counts[variant])


def _measure(bench: Bench, pipeline: Pipeline, variant: Variant, group: str, count: int) -> None:
    reset_wallets(pipeline.db)
    pipeline.db.execute("VACUUM wallet")
    consumer = pipeline.running(
        "consume",
        GROUP=group,
        FORM=variant.form,
        CONSUMER_PROCESSES=str(variant.processes),
        CONSUMER_CONCURRENCY=str(variant.concurrency),
    )
    with ExitStack() as processes, bench.measure(variant.name, role=variant.role) as measurement:
        measurement.process = processes.enter_context(consumer)
        applied = measure_progress(measurement, pipeline.applied, count)
        if applied < count:
            raise Unavailable(f"{variant.name}: {count - applied} not applied")
