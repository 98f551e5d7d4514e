"""Compare outbox libraries. Each event passes through the outbox and a Redis stream, then updates one wallet.

* Draining: the relay starts with a backlog in the outbox. Timed from the first stream entries to the last.
* Consuming: the consumer starts with a backlog in the stream. Timed from the first UPDATEs to the last. Every wallet is
  then checked, and losses and duplicates are reported.
* Consuming in batches: the same with one statement per batch, for libraries that have batch handlers.

Each variant uses a new, vacuumed and analyzed database and an empty Redis. CPU time and memory are those of the
library's processes. Requires Linux (/proc).

"Tuned" follows a library's advice for throughput, and uses the fastest measured option where that leaves a choice. The
adapters in `benchmarks.baselines.libraries` explain the settings.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field

from benchmarks.harness.environments import Library, Unavailable
from benchmarks.harness.measure import Bench, Measurement
from benchmarks.harness.pipeline import Pipeline, deploy, poll_progress
from benchmarks.workload.wallet import WALLETS, discrepancies

_DRIVERS = ("psycopg[binary,pool]==3.3.10", "redis[hiredis]==8.2.1")
FASTSTREAM = Library(
    "benchmarks.baselines.libraries.with_faststream_outbox",
    ("faststream-outbox[asyncpg]==0.19.0", "faststream[redis]==0.7.8", "uvloop==0.24.0", *_DRIVERS),
)
DJANGO = Library(
    "benchmarks.baselines.libraries.with_django_reliable_outbox",
    ("django-reliable-outbox==0.1.1", *_DRIVERS),
    python=(3, 12),
)
NODII = Library(
    "benchmarks.baselines.libraries.with_nodii",
    (
        "nodii-outbox-dispatcher==0.6.0",
        "nodii-replica-consumer==0.40.0",
        "asyncpg==0.32.0",
        "uvloop==0.24.0",
        *_DRIVERS,
    ),
)
OMNI_BOX = Library(
    "benchmarks.baselines.libraries.with_omni_box",
    ("omni-box[postgres]==0.3.1", "uvloop==0.24.0", *_DRIVERS),
    python=(3, 12),
)
OURS = Library("benchmarks.workload.with_ours")
DRAINING = "draining"
CONSUMING = "consuming"
BATCHES = "consuming in batches"
#: Time allowed for duplicates to appear.
_SETTLE_SECONDS = 0.5


@dataclass(frozen=True, eq=False)
class Variant:
    """A library configuration. `events` is a backlog that its slower task works off in a few seconds."""

    name: str
    library: Library
    events: int
    tasks: tuple[str, ...] = (DRAINING, CONSUMING)
    #: The environment variables that configure the adapter.
    variables: dict[str, str] = field(default_factory=dict)

    @property
    def role(self) -> str:
        return "" if self.library is OURS else "peer"


_TUNED = {"TUNED": "1"}
_EXECUTE_PER_CORE = {"FORM": "execute"} | _TUNED
VARIANTS = (
    # The relay is so much faster than the consumer that it needs a larger backlog.
    Variant("outbox-consumer", OURS, 50_000, (DRAINING,)),
    Variant("outbox-consumer", OURS, 2_000, (CONSUMING,)),
    Variant("outbox-consumer, tuned (`raw=True`)", OURS, 3_000, (CONSUMING,), {"FORM": "raw"}),
    Variant("outbox-consumer, tuned (`Execute`, a process per core)", OURS, 6_000, (CONSUMING,), _EXECUTE_PER_CORE),
    Variant("outbox-consumer, tuned (`on_batch`)", OURS, 20_000, (BATCHES,), {"FORM": "batch"}),
    Variant("faststream-outbox, tuned", FASTSTREAM, 1_500, (CONSUMING,), _TUNED),
    Variant("faststream-outbox, tuned", FASTSTREAM, 6_000, (DRAINING, BATCHES), {"BATCH": "1"} | _TUNED),
    Variant("django-reliable-outbox, tuned", DJANGO, 2_000, variables=_TUNED),
    Variant("nodii-outbox-dispatcher, tuned", NODII, 1_000, variables=_TUNED),
    Variant("omni-box, tuned", OMNI_BOX, 1_500, variables=_TUNED),
)


def run(bench: Bench, variants: Sequence[Variant] = VARIANTS) -> None:
    """Measure each variant's tasks. The fastest other library is a task's baseline, and its failure becomes a note.

    Raises:
        Unavailable, AssertionError: This project failed, or lost or duplicated an event.
    """
    for variant in bench.order(variants):
        try:
            _measure_variant(bench, variant)
        except Unavailable as error:
            if variant.library is OURS:
                raise
            measured = {measurement.label for measurement in bench.measurements}
            for task in variant.tasks:
                if (label := f"{task}: {variant.name}") not in measured:
                    bench.measurements.append(Measurement(label, variant.role, note=str(error)))
    for measurement in bench.measurements:
        assert measurement.role or not measurement.note, f"{measurement.label}: {measurement.note}"
    by_task = {
        task: [measurement for measurement in bench.measurements if measurement.label.startswith(f"{task}: ")]
        for task in (DRAINING, CONSUMING, BATCHES)
    }
    for measurements in by_task.values():
        if peers := [measurement for measurement in measurements if measurement.role]:
            max(peers, key=lambda peer: (not peer.note, peer.rate)).role = "baseline"
    bench.measurements[:] = [measurement for measurements in by_task.values() for measurement in measurements]


def _measure_variant(bench: Bench, variant: Variant) -> None:
    count = max(WALLETS // 2, variant.events * bench.events // 100_000)
    with deploy(bench, variant.library, **variant.variables) as pipeline:
        pipeline.call("record", str(count))
        _drain(bench, variant, pipeline, count)
        for task in variant.tasks:
            if task != DRAINING:
                _consume(bench, f"{task}: {variant.name}", variant.role, pipeline, count)


def _drain(bench: Bench, variant: Variant, pipeline: Pipeline, count: int) -> None:
    """Publish the backlog, which is measured only if it is one of the variant's tasks."""
    if DRAINING in variant.tasks:
        _vacuum(pipeline)
        with ExitStack() as processes, bench.measure(f"{DRAINING}: {variant.name}", role=variant.role) as measurement:
            measurement.process = processes.enter_context(pipeline.running("relay"))
            published = _measure_progress(measurement, pipeline.published, count)
            if published < count:
                measurement.note = f"{count - published} not published"
    else:
        with pipeline.running("relay"):
            published = max((found for found, _ in poll_progress(pipeline.published, count)), default=0)
    if published < count:
        raise Unavailable(f"{count - published} not published")


def _consume(bench: Bench, label: str, role: str, pipeline: Pipeline, count: int) -> None:
    _vacuum(pipeline)
    with ExitStack() as processes:
        with bench.measure(label, role=role) as measurement:
            measurement.process = processes.enter_context(pipeline.running("consume"))
            _measure_progress(measurement, pipeline.applied, count)
        time.sleep(_SETTLE_SECONDS)
    measurement.note = discrepancies(pipeline.db, count)


def _vacuum(pipeline: Pipeline) -> None:
    """Vacuum now, so that autovacuum does not run during a measurement."""
    pipeline.db.execute("VACUUM ANALYZE")


def _measure_progress(measurement: Measurement, count: Callable[[], int], target: int) -> int:
    """Measure from the first observed progress to the last, excluding process startup. Return the final count."""
    found = first = 0
    started = 0.0
    for found, now in poll_progress(count, target):
        if not first:
            first = found
            started = now
            measurement.restart()
        measurement.events = found - first
        measurement.seconds = now - started
    return found
