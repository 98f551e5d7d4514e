"""Compare outbox libraries. Each event passes through the outbox and a Redis stream, then updates one wallet.

* Draining: the relay starts with a backlog in the outbox. Timed from the first stream entries to the last.
* Consuming: the consumer starts with a backlog in the stream. Timed from the first UPDATEs to the last. Every wallet is
  then checked, and losses and duplicates are reported.
* Consuming in batches: the same with one statement per batch, for libraries that have batch handlers.
* Latency: a producer commits an event every 10 ms. Timed from the return of its COMMIT to the UPDATE.
* Latency after a quiet second: the same processes then receive single events, a little over a second apart.

Each task uses a new, vacuumed and analyzed database and an empty Redis. CPU time and memory are those of the
library's processes. Requires Linux (/proc).

Each library runs with its defaults and "tuned", which follows its documentation's advice for throughput and uses the
fastest measured option where that leaves a choice. For this project only the consumer is tuned. The adapters in
`benchmarks.peers` explain the settings.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
import redis
from psycopg.conninfo import conninfo_to_dict

from benchmarks.measure import QUIET_EVENTS, QUIET_INTERVAL_SECONDS, Bench, Measurement, value
from benchmarks.peers.environments import Library, Unavailable, running
from benchmarks.peers.wallet import AMOUNT, WALLETS, discrepancies, reset_wallets

_DRIVERS = ("psycopg[binary,pool]==3.3.10", "redis[hiredis]==8.2.1")
FASTSTREAM = Library(
    "with_faststream_outbox",
    ("faststream-outbox[asyncpg]==0.19.0", "faststream[redis]==0.7.8", "uvloop==0.24.0", *_DRIVERS),
)
DJANGO = Library("with_django_reliable_outbox", ("django-reliable-outbox==0.1.1", *_DRIVERS), python=(3, 12))
NODII = Library(
    "with_nodii",
    (
        "nodii-outbox-dispatcher==0.6.0",
        "nodii-replica-consumer==0.40.0",
        "asyncpg==0.32.0",
        "uvloop==0.24.0",
        *_DRIVERS,
    ),
)
OMNI_BOX = Library("with_omni_box", ("omni-box[postgres]==0.3.1", "uvloop==0.24.0", *_DRIVERS), python=(3, 12))
_PER_SECOND, _WARMUP_EVENTS, _LATENCY_EVENTS = 100, 200, 300
_QUIET_LATENCY = "latency after a quiet second"
#: A library that makes no progress for this long is considered stalled.
_STALL_SECONDS = 15.0
_SETTLE_SECONDS = 1.0


@dataclass(frozen=True, eq=False)
class Variant:
    """A library configuration and its events per task, sized to take five seconds (two for the fastest)."""

    name: str
    library: Library
    events: dict[str, int]
    tuned: bool = False


OURS = Library("with_ours")
VARIANTS = (
    Variant(
        "outbox-consumer",
        OURS,
        {"draining": 200_000, "consuming": 20_000, "consuming in batches": 50_000, "latency": _LATENCY_EVENTS},
    ),
    Variant("outbox-consumer, tuned", OURS, {"consuming": 60_000}, tuned=True),
    Variant(
        "faststream-outbox, tuned",
        FASTSTREAM,
        {"draining": 10_000, "consuming": 7_000, "consuming in batches": 50_000, "latency": _LATENCY_EVENTS},
        tuned=True,
    ),
    Variant("faststream-outbox", FASTSTREAM, {"draining": 2_500, "consuming": 4_000, "latency": _LATENCY_EVENTS}),
    Variant(
        "django-reliable-outbox, tuned",
        DJANGO,
        {"draining": 5_000, "consuming": 5_000, "latency": _LATENCY_EVENTS},
        tuned=True,
    ),
    Variant("django-reliable-outbox", DJANGO, {"draining": 2_500, "consuming": 3_000, "latency": _LATENCY_EVENTS}),
    Variant(
        "nodii-outbox-dispatcher, tuned",
        NODII,
        {"draining": 7_000, "consuming": 1_000, "latency": _LATENCY_EVENTS},
        tuned=True,
    ),
    Variant("nodii-outbox-dispatcher", NODII, {"draining": 7_000, "consuming": 1_000, "latency": _LATENCY_EVENTS}),
    Variant(
        "omni-box, tuned", OMNI_BOX, {"draining": 10_000, "consuming": 800, "latency": _LATENCY_EVENTS}, tuned=True
    ),
    Variant("omni-box", OMNI_BOX, {"draining": 10_000, "consuming": 500, "latency": _LATENCY_EVENTS}),
)


def run(bench: Bench, variants: tuple[Variant, ...] = VARIANTS) -> None:
    """Measure each task for each variant. The fastest other library is the task's baseline.

    Raises:
        AssertionError: This project lost or duplicated an event.
    """
    for task, measure in _TASKS.items():
        peers = []
        for variant in bench.order([variant for variant in variants if task in variant.events]):
            label, role = f"{task}: {variant.name}", "" if variant.library is OURS else "peer"
            try:
                with _deploy(bench, variant, task) as deployment:
                    measurement = measure(deployment, label, role)
            except Unavailable as error:
                with bench.measure(label, role=role) as measurement:
                    measurement.note = str(error)
            for each in bench.measurements:
                assert each.role or not each.note, f"{each.label}: {each.note}"
            peers += [measurement] * bool(role)
        for best in sorted(peers, key=lambda measurement: (not measurement.note, measurement.rate))[-1:]:
            best.role = "baseline"
    bench.measurements.sort(key=lambda each: each.label.startswith(_QUIET_LATENCY))  # keep each group's rows together


@dataclass(eq=False)
class _Deployment:
    """A variant's database and Redis server, with `count` events in its outbox."""

    bench: Bench
    variant: Variant
    count: int
    environment: dict[str, str]
    db: psycopg.Connection[Any]
    client: redis.Redis

    def running(self, command: str) -> AbstractContextManager[int]:
        return running(f"python3 -m benchmarks.peers.{self.variant.library.module} {command}", self.environment)

    def call(self, *arguments: str) -> str:
        return self.variant.library.call(self.environment, *arguments)

    def published(self) -> int:
        return sum(self.client.xlen(stream) for stream in self.client.scan_iter(_type="STREAM"))

    def applied(self) -> int:
        return int(value(self.db, "SELECT sum(balance) / %s FROM wallet", (AMOUNT,)))

    def vacuum(self) -> None:
        """Vacuum now, so that autovacuum does not run during a measurement."""
        self.db.execute("VACUUM ANALYZE")


@contextmanager
def _deploy(bench: Bench, variant: Variant, task: str) -> Iterator[_Deployment]:
    server = conninfo_to_dict(bench.postgres)
    postgres = f"postgresql://{server['user']}@{server['host']}:{server['port']}/outboxes"
    settings = {"TUNED": "1" * variant.tuned, "BATCH": "1" * (task == "consuming in batches")}
    environment = variant.library.environment(postgres, bench.valkey, **settings)
    with psycopg.connect(bench.postgres, autocommit=True) as admin, redis.Redis.from_url(bench.valkey) as client:
        client.flushall()  # the server is dedicated to this round
        admin.execute("CREATE DATABASE outboxes")
        try:
            with psycopg.connect(postgres, autocommit=True) as db:
                count = 0 if task == "latency" else max(WALLETS // 2, variant.events[task] * bench.events // 100_000)
                deployment = _Deployment(bench, variant, count, environment, db, client)
                deployment.call("setup")
                deployment.call("record", str(count))
                deployment.vacuum()
                yield deployment
        finally:
            admin.execute("DROP DATABASE outboxes WITH (FORCE)")


def _drain(deployment: _Deployment, label: str, role: str) -> Measurement:
    with ExitStack() as processes, deployment.bench.measure(label, role=role) as measurement:
        measurement.process = processes.enter_context(deployment.running("relay"))
        found = _measure_progress(measurement, deployment.published, deployment.count)
        if found < deployment.count:
            measurement.note = f"{deployment.count - found} not published"
    return measurement


def _consume(deployment: _Deployment, label: str, role: str) -> Measurement:
    with deployment.running("relay"):
        found = max((found for found, _ in _poll_progress(deployment.published, deployment.count)), default=0)
    if found < deployment.count:
        raise Unavailable(f"{deployment.count - found} not published")
    deployment.vacuum()
    with ExitStack() as processes:
        with deployment.bench.measure(label, role=role) as measurement:
            measurement.process = processes.enter_context(deployment.running("consume"))
            _measure_progress(measurement, deployment.applied, deployment.count)
        time.sleep(_SETTLE_SECONDS)  # let duplicates appear
    measurement.note = discrepancies(deployment.db, deployment.count)
    return measurement


def _measure_progress(measurement: Measurement, count: Callable[[], int], target: int) -> int:
    """Measure from the first observed progress to the last, excluding process startup. Return the final count."""
    found, first, started = 0, 0, 0.0
    for found, now in _poll_progress(count, target):
        if not first:
            first, started = found, now
            measurement.restart()
        measurement.events, measurement.seconds = found - first, now - started
    return found


def _latency(deployment: _Deployment, label: str, role: str) -> Measurement:
    """Measure a steady flow, then single events. Return the first measurement."""
    bench, variant = deployment.bench, deployment.variant
    with deployment.running("relay"), deployment.running("consume"):
        with bench.measure(label, role=role) as steady:
            _send(deployment, _WARMUP_EVENTS, _PER_SECOND)  # absorbs process startup
            steady.restart()
            committed = _send(deployment, _WARMUP_EVENTS + variant.events["latency"], _PER_SECOND)
            _record_latencies(deployment, steady, committed, skip=_WARMUP_EVENTS, percentiles=(50, 99))
        with bench.measure(f"{_QUIET_LATENCY}: {variant.name}", role=role) as quiet:
            committed = _send(deployment, 1 + QUIET_EVENTS, 1 / QUIET_INTERVAL_SECONDS)
            _record_latencies(deployment, quiet, committed, skip=1, percentiles=(50,))
    return steady


def _send(deployment: _Deployment, count: int, per_second: float) -> list[float]:
    """Commit one event for each of the first `count` wallets, wait for the effects, and return the commit times."""
    reset_wallets(deployment.db)
    committed: list[float] = json.loads(deployment.call("record", str(count), "--rate", str(per_second)))
    for _ in _poll_progress(deployment.applied, count):
        pass
    return committed


def _record_latencies(
    deployment: _Deployment, measurement: Measurement, committed: list[float], skip: int, percentiles: tuple[int, ...]
) -> None:
    """Record the latency of all but the first `skip` events, and any losses and duplicates."""
    applied = dict(
        deployment.db.execute("SELECT id, extract(epoch FROM last_at)::float FROM wallet WHERE last_at IS NOT NULL")
    )
    latencies = sorted(
        1000 * (applied[wallet] - at)
        for n, at in enumerate(committed)
        if n >= skip and (wallet := f"wallet-{n}") in applied
    )
    if latencies:
        measurement.events, measurement.seconds = len(latencies), max(applied.values()) - committed[skip - 1]
        for percentile in percentiles:
            measurement.details[f"p{percentile}_ms"] = round(latencies[len(latencies) * percentile // 100], 1)
    measurement.note = discrepancies(deployment.db, len(committed))


def _poll_progress(count: Callable[[], int], target: int) -> Iterator[tuple[int, float]]:
    """Yield each new count with its time, until it reaches `target` or stalls.

    Polling loads the servers, so the interval grows to 1% of the elapsed time, which also bounds the timing error.
    """
    started = time.perf_counter()
    last, deadline = 0, started + _STALL_SECONDS
    while last < target and time.perf_counter() < deadline:
        found, now = count(), time.perf_counter()
        if found != last:
            started = started if last else now
            last, deadline = found, now + _STALL_SECONDS
            yield found, now
        time.sleep(max(0.002, (now - started) / 100) if last else 0.002)


_TASKS = {"draining": _drain, "consuming": _consume, "consuming in batches": _consume, "latency": _latency}
