"""Steady load: a producer commits single events at random times, and each updates one wallet.

Every library runs its relay and its consumer as processes with default settings. The baseline is a hand-written pair
(`benchmarks.baselines.hand_written.pipeline`). Within a round, all libraries get the same arrival times.

* CPU time is that of the relay, the consumer and both servers. It includes their periodic work, and PostgreSQL's share
  of the producer's transactions.
* Latency runs from the producer's call of COMMIT to the commit timestamp of the consumer's transaction.

No checkpoint precedes a measurement, because full-page images would outweigh the WAL of so few events. Requires Linux.
"""

from __future__ import annotations

import random
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from benchmarks.harness.environments import Library, Unavailable
from benchmarks.harness.measure import Bench, Measurement
from benchmarks.harness.pipeline import Pipeline, Produce, deploy, wait_until_applied
from benchmarks.harness.processes import cpu_seconds
from benchmarks.suites.outboxes import DJANGO, OURS
from benchmarks.workload.wallet import WALLETS, discrepancies

#: Additional server settings. A visit by autovacuum would be charged to whichever library is running.
POSTGRES_SETTINGS = {"track_commit_timestamp": "on", "autovacuum": "off"}
#: Maps events per second to the number of events. A wallet stores one commit time, so no number may exceed `WALLETS`.
_EVENTS_BY_RATE = {2: 20, 20: 200, 200: 1000}
#: A p99 needs ten events above it.
_MIN_EVENTS_FOR_P99 = 1000
#: A producer or consumer that falls behind measures a backlog instead, which its row must show.
_MIN_SHARE_OF_RATE = 0.9
#: These events open connections and prepare statements.
_WARMUP_EVENTS = 40
_WARMUP_RATE = 20
_COMMIT_TIMES = """
    SELECT id, extract(epoch FROM pg_xact_commit_timestamp(xmin))::float8 FROM wallet WHERE balance > 0
"""


@dataclass(frozen=True)
class Variant:
    """A library with its default settings. `role` is as in `Bench.measure`, and `form` selects our handler."""

    name: str
    library: Library
    role: str
    form: str = "default"


#: Of the other libraries, django-reliable-outbox is the fastest that deduplicates. It requires Django's handler.
VARIANTS = (
    Variant("hand-written", Library("benchmarks.baselines.hand_written.pipeline"), "baseline"),
    Variant("outbox-consumer", OURS, ""),
    Variant("outbox-consumer, Django", OURS, "", form="django"),
    Variant("django-reliable-outbox", DJANGO, "peer"),
)


def run(bench: Bench, variants: Sequence[Variant] = VARIANTS) -> None:
    """Measure each variant at each rate. Another library's failure becomes a note.

    Raises:
        Unavailable: This project or the baseline failed, or lost or duplicated an event.
    """
    by_variant = {}
    for variant in bench.order(variants):
        try:
            by_variant[variant] = _measure_variant(bench, variant)
        except Unavailable as error:
            if variant.role != "peer":
                raise
            by_variant[variant] = {
                rate: Measurement(_label(variant, rate), variant.role, note=str(error)) for rate in _EVENTS_BY_RATE
            }
    bench.measurements.extend(by_variant[variant][rate] for rate in _EVENTS_BY_RATE for variant in variants)


def _label(variant: Variant, rate: int) -> str:
    return f"{rate} per second: {variant.name}"


def _measure_variant(bench: Bench, variant: Variant) -> dict[int, Measurement]:
    """Return the measurements by rate."""
    measurements = {}
    with (
        deploy(bench, variant.library, FORM=variant.form) as pipeline,
        pipeline.running("relay") as relay,
        pipeline.running("consume") as consumer,
        pipeline.producer() as produce,
    ):
        load = _Load(bench, pipeline, produce, processes=(relay, consumer))
        load.send([0.0])  # waits for the processes to start
        load.send(arrivals(_WARMUP_EVENTS, _WARMUP_RATE, seed=bench.round))
        for rate, events in _EVENTS_BY_RATE.items():
            measurement = Measurement(_label(variant, rate), variant.role)
            load.measure(measurement, arrivals(events, rate, seed=bench.round))
            if measurement.rate < _MIN_SHARE_OF_RATE * rate:
                measurement.note = "did not keep up"
            measurements[rate] = measurement
            figures = "{cpu_ms:.2f} ms of CPU time, {p50_ms:.2f} ms of latency".format_map(measurement.details)
            print(f"    {measurement.label}: {figures}", file=sys.stderr, flush=True)
        if faults := discrepancies(pipeline.db, load.sent):
            raise Unavailable(faults)
    return measurements


def arrivals(events: int, rate: int, seed: int) -> list[float]:
    """Return the times of a Poisson process in seconds, scaled to the exact rate because idle time also costs CPU."""
    generator = random.Random(seed)
    times = sorted(generator.random() for _ in range(events))
    return [each / times[-1] * events / rate for each in times]


@dataclass
class _Load:
    """Sends events through a running pipeline. `processes` are the IDs of its relay and consumer."""

    bench: Bench
    pipeline: Pipeline
    produce: Produce
    processes: tuple[int, ...]
    sent: int = 0

    def send(self, delays: list[float]) -> dict[str, float]:
        """Wait until the events are applied, and return the times of the producer's commits by wallet."""
        commit_times = self.produce(delays)
        by_wallet = {f"wallet-{number % WALLETS}": at for number, at in enumerate(commit_times, self.sent)}
        self.sent += len(delays)
        wait_until_applied(self.pipeline, self.sent)
        return by_wallet

    def measure(self, measurement: Measurement, delays: list[float]) -> None:
        before = self._counters()
        produced = self.send(delays)
        used = {name: total - before[name] for name, total in self._counters().items()}
        measurement.events = len(delays)
        measurement.seconds = used["seconds"]
        measurement.postgres_cpu = used["postgres_cpu"]
        measurement.valkey_cpu = used["valkey_cpu"]
        measurement.process_cpu = used["process_cpu"]
        measurement.wal_bytes = int(used["wal_bytes"])
        measurement.details = {
            "cpu_ms": 1000 * measurement.cpu / measurement.events,
            **self._percentiles(produced),
            "redis_commands": used["redis_commands"] / measurement.events,
        }

    def _counters(self) -> dict[str, float]:
        postgres, valkey = self.bench.servers
        return {
            "seconds": time.perf_counter(),
            "postgres_cpu": cpu_seconds(postgres),
            "valkey_cpu": cpu_seconds(valkey),
            "process_cpu": sum(map(cpu_seconds, self.processes)),
            "wal_bytes": self.bench.wal_position("insert"),
            "redis_commands": self.pipeline.redis_commands(),
        }

    def _percentiles(self, produced: Mapping[str, float]) -> dict[str, float]:
        applied = dict(self.pipeline.db.execute(_COMMIT_TIMES).fetchall())
        latencies_ms = [1000 * (applied[wallet] - at) for wallet, at in produced.items()]
        percentiles = {"p50_ms": statistics.median(latencies_ms)}
        if len(latencies_ms) >= _MIN_EVENTS_FOR_P99:
            percentiles["p99_ms"] = statistics.quantiles(latencies_ms, n=100, method="inclusive")[98]
        return percentiles
