"""Compare outbox libraries. Each event passes through the outbox and a Redis stream, then updates one wallet.

* Publishing: the relay starts with a backlog in the outbox. Timed from the first stream entries to the last.
* Consuming: the consumer starts with a backlog in the stream. Timed from the first UPDATEs to the last. Every wallet is
  then checked, and losses and duplicates are reported.
* Consuming in batches: the same with one statement per batch, for libraries that have batch handlers.

In a "same handler" group, every library consumes with the same handler and driver, in one process, one event at a time.
In an "own advice" group, each follows its advice for throughput, and uses the fastest measured option where that leaves
a choice. The adapters in `benchmarks.baselines.libraries` explain the settings.

Each variant uses a new, vacuumed and analyzed database and an empty Redis. Requires Linux (/proc).
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field

from benchmarks.harness.environments import DRIVERS, Library, Unavailable
from benchmarks.harness.measure import Bench, Measurement
from benchmarks.harness.pipeline import Pipeline, deploy, measure_progress, poll_progress
from benchmarks.workload.wallet import WALLETS, discrepancies

FASTSTREAM = Library(
    "benchmarks.baselines.libraries.with_faststream_outbox",
    ("faststream-outbox[asyncpg]==0.19.0", "faststream[redis]==0.7.8", *DRIVERS),
)
DJANGO = Library(
    "benchmarks.baselines.libraries.with_django_reliable_outbox",
    ("django-reliable-outbox==0.1.1", *DRIVERS),
    python=(3, 12),
)
NODII = Library(
    "benchmarks.baselines.libraries.with_nodii",
    (
        "nodii-outbox-dispatcher==0.6.0",
        "nodii-replica-consumer==0.40.0",
        *DRIVERS,
    ),
)
OMNI_BOX = Library(
    "benchmarks.baselines.libraries.with_omni_box",
    ("omni-box[postgres]==0.3.1", *DRIVERS),
    python=(3, 12),
)
OURS = Library("benchmarks.workload.with_ours")
ON_DJANGO = "Same handler, Django cursor on psycopg"
ON_ASYNCPG = "Same handler, AsyncSession on asyncpg"
CONSUMING = "Own advice, consuming"
BATCHES = "Own advice, consuming in batches"
PUBLISHING = "Own advice, publishing"
_GROUPS = (ON_DJANGO, ON_ASYNCPG, CONSUMING, BATCHES, PUBLISHING)
#: Time allowed for duplicates to appear.
_SETTLE_SECONDS = 0.5


@dataclass(frozen=True, eq=False)
class Variant:
    """A library configuration. `events` is a backlog that its slowest group works off in a few seconds."""

    name: str
    library: Library
    events: int
    groups: tuple[str, ...] = (PUBLISHING, CONSUMING)
    #: The environment variables that configure the adapter.
    variables: dict[str, str] = field(default_factory=dict)

    @property
    def role(self) -> str:
        return "" if self.library is OURS else "peer"


_SAME = {"SAME_HANDLER": "1"}
_TUNED = {"TUNED": "1"}
_DJANGO_THREADS = {"FORM": "django", "CONSUMER_CONCURRENCY": "8"}
_PER_CORE = {"CONSUMER_PROCESSES": str(len(os.sched_getaffinity(0)))}
_DJANGO_PER_CORE = _PER_CORE | {"FORM": "django"}
_EXECUTE_PER_CORE = _PER_CORE | {"FORM": "execute"}
VARIANTS = (
    Variant("outbox-consumer", OURS, 2_000, (ON_DJANGO,), _SAME | {"FORM": "django"}),
    Variant("django-reliable-outbox", DJANGO, 2_000, (ON_DJANGO,), _SAME),
    Variant("outbox-consumer", OURS, 1_000, (ON_ASYNCPG,), _SAME | {"FORM": "asyncpg"}),
    Variant("faststream-outbox (no deduplication)", FASTSTREAM, 1_000, (ON_ASYNCPG,), _SAME),
    Variant("omni-box", OMNI_BOX, 500, (ON_ASYNCPG,), _SAME),
    # The relay is so much faster than the consumer that it needs a larger backlog.
    Variant("outbox-consumer", OURS, 50_000, (PUBLISHING,)),
    Variant("outbox-consumer, Django, 8 threads", OURS, 2_000, (CONSUMING,), _DJANGO_THREADS),
    Variant("outbox-consumer, Django, a process per core", OURS, 4_000, (CONSUMING,), _DJANGO_PER_CORE),
    Variant("outbox-consumer, `Execute`, a process per core", OURS, 6_000, (CONSUMING,), _EXECUTE_PER_CORE),
    Variant("outbox-consumer, `on_batch`", OURS, 20_000, (BATCHES,), {"FORM": "batch"}),
    Variant("faststream-outbox (no deduplication)", FASTSTREAM, 1_500, (CONSUMING,), _TUNED),
    Variant("faststream-outbox (no deduplication)", FASTSTREAM, 6_000, (PUBLISHING, BATCHES), _TUNED | {"BATCH": "1"}),
    Variant("django-reliable-outbox", DJANGO, 2_000, variables=_TUNED),
    Variant("nodii-outbox-dispatcher", NODII, 1_000, variables=_TUNED),
    Variant("omni-box", OMNI_BOX, 1_500, variables=_TUNED),
)
#: Rows that explain why a library is missing from the "same handler" groups.
_NOT_COMPARABLE = {f"{ON_ASYNCPG}: nodii-outbox-dispatcher": "no equal row is possible, because it runs no handlers"}


def run(bench: Bench, variants: Sequence[Variant] = VARIANTS) -> None:
    """Measure each variant. The fastest other library is a group's baseline, and its failure becomes a note.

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
            for group in variant.groups:
                if (label := f"{group}: {variant.name}") not in measured:
                    bench.measurements.append(Measurement(label, variant.role, note=str(error)))
    for measurement in bench.measurements:
        assert measurement.role or not measurement.note, f"{measurement.label}: {measurement.note}"
    bench.choose_baselines()
    bench.measurements.extend(Measurement(label, "peer", note=note) for label, note in _NOT_COMPARABLE.items())
    bench.measurements.sort(key=lambda measurement: _GROUPS.index(measurement.label.partition(": ")[0]))


def _measure_variant(bench: Bench, variant: Variant) -> None:
    count = max(WALLETS // 2, variant.events * bench.events // 100_000)
    with deploy(bench, variant.library, **variant.variables) as pipeline:
        pipeline.call("record", str(count))
        _publish(bench, variant, pipeline, count)
        for group in variant.groups:
            if group != PUBLISHING:
                _consume(bench, f"{group}: {variant.name}", variant.role, pipeline, count)


def _publish(bench: Bench, variant: Variant, pipeline: Pipeline, count: int) -> None:
    """Publish the backlog, which is measured only if the variant is in that group."""
    if PUBLISHING in variant.groups:
        _vacuum(pipeline)
        with ExitStack() as processes, bench.measure(f"{PUBLISHING}: {variant.name}", role=variant.role) as measurement:
            measurement.process = processes.enter_context(pipeline.running("relay"))
            published = measure_progress(measurement, pipeline.published, count)
            if published < count:
                measurement.note = f"{count - published} not published"
    else:
        with pipeline.running("relay", **_TUNED):  # only to save time
            published = max((found for found, _ in poll_progress(pipeline.published, count)), default=0)
    if published < count:
        raise Unavailable(f"{count - published} not published")


def _consume(bench: Bench, label: str, role: str, pipeline: Pipeline, count: int) -> None:
    _vacuum(pipeline)
    with ExitStack() as processes:
        with bench.measure(label, role=role) as measurement:
            measurement.process = processes.enter_context(pipeline.running("consume"))
            measure_progress(measurement, pipeline.applied, count)
        time.sleep(_SETTLE_SECONDS)
    measurement.note = discrepancies(pipeline.db, count)


def _vacuum(pipeline: Pipeline) -> None:
    """Vacuum now, so that autovacuum does not run during a measurement."""
    pipeline.db.execute("VACUUM ANALYZE")
