"""Job throughput compared with other Redis and PostgreSQL job queues. Each job updates one wallet and commits.

Every library logs only warnings and errors. This project's tasks are enqueued in a transaction and run by
``consumer run --relay``, whose relay is a further process. Celery has ``task_acks_late``, so that a job outlives its
worker as in the other libraries. RQ uses SimpleWorker, which its performance notes recommend for short trusted jobs.

In a "same handler" group, every library runs the same function on the same driver, in one worker process with default
concurrency: one job at a time, except for PgQueuer (unlimited) and dramatiq (eight threads).

In the "own advice" group, each has one worker process per core and follows its documentation's advice for short jobs.
The other libraries' jobs use a driver's autocommit connection, so they cost one round trip.

* This project: the same task, and a job that returns `Execute`.
* PgQueuer: asyncpg on uvloop, durable tables and, per its performance guide, its autovacuum settings, batches of 100,
  a connection for the manager and a pool for jobs.
* Procrastinate: coroutines, eight at a time.
* Celery: the prefork pool. Prefetching 64 messages instead of 4, as its optimization guide suggests, changes nothing.
* dramatiq: the default of eight threads per process.

Workers are warmed up before the jobs are enqueued, and cannot fetch any of them in advance: this project's jobs commit
together, and the other libraries' workers are suspended meanwhile. Time runs from then to the last completed job, by
PostgreSQL's clock. CPU time covers the workers, the relay and both servers. Requires Linux (/proc).
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from typing import Any

import psycopg

from benchmarks.harness.environments import DRIVERS, Library, Unavailable, running, suspended
from benchmarks.harness.measure import Bench, Measurement, value
from benchmarks.workload import jobs_ours
from benchmarks.workload.wallet import AMOUNT, WALLETS, discrepancies, reset_wallets
from outbox.postgres import schema

_CORES = len(os.sched_getaffinity(0))
_ADAPTERS = "benchmarks.baselines.libraries"
_OURS = Library("benchmarks.workload.jobs_ours")
_RQ = Library(f"{_ADAPTERS}.with_rq", ("rq==3.0.0", *DRIVERS))
_CELERY = Library(f"{_ADAPTERS}.with_celery", ("celery[redis]==5.7.0", *DRIVERS))
_DRAMATIQ = Library(f"{_ADAPTERS}.with_dramatiq", ("dramatiq[redis]==2.2.1", *DRIVERS))
_PGQUEUER = Library(f"{_ADAPTERS}.with_pgqueuer", ("pgqueuer[asyncpg]==1.6.0", "typer==0.24.0", *DRIVERS))
_PROCRASTINATE = Library(f"{_ADAPTERS}.with_procrastinate", ("procrastinate==3.10.0", *DRIVERS))
_ON_PSYCOPG = "Same handler, Session on psycopg"
_ON_ASYNCPG = "Same handler, AsyncSession on asyncpg"
_OWN_ADVICE = "Own advice, a process per core"
_WARMUP_EVENTS = 200
#: A library that completes no job for this long is considered stalled.
_STALL_SECONDS = 30.0
_SETTLE_SECONDS = 1.0


@dataclass(frozen=True, eq=False, kw_only=True)
class Variant:
    """A job library in one configuration."""

    #: ``group: library``. The variants of a group have the same number of worker processes.
    name: str
    library: Library
    #: Starts the workers.
    command: str
    #: A number of jobs that takes about 3 seconds on two cores.
    count: int
    #: Records that many jobs in the connection's transaction. Other libraries enqueue in their own environment instead.
    record: Callable[[psycopg.Connection[Any], int], None] | None = None

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables that configure the adapter."""
        return {} if self.name.startswith(_OWN_ADVICE) else {"SAME_HANDLER": "1"}

    @property
    def role(self) -> str:
        return "peer" if self.library.packages else ""


def _on_each_core(worker: str) -> str:
    """Return a shell command that runs one worker per core and forwards SIGTERM to them."""
    return f"""sh -c 'trap "trap - TERM; kill 0" TERM; {f"{worker} & " * _CORES} wait'"""


_CONSUMER_RUN = f"python3 -m consumer run --relay --log-level warning {_OURS.module}"
_PGQUEUER_RUN = f"pgq run {_PGQUEUER.module}:worker --log-level WARNING"
_PROCRASTINATE_RUN = f"procrastinate --log-level warning --app {_PROCRASTINATE.module}.app worker"
_DRAMATIQ_RUN = f"dramatiq {_DRAMATIQ.module} --skip-logging"
_CELERY_RUN = f"celery -A {_CELERY.module} worker --loglevel WARNING"
_RQ_RUN = "rq worker jobs --url $REDIS_URL --worker-class rq.SimpleWorker --logging_level WARNING"

VARIANTS = (
    Variant(
        name=f"{_ON_PSYCOPG}: outbox-consumer",
        library=_OURS,
        command=f"{_CONSUMER_RUN}:tasks",
        count=3_000,
        record=jobs_ours.enqueue_tasks,
    ),
    Variant(name=f"{_ON_PSYCOPG}: dramatiq", library=_DRAMATIQ, command=f"{_DRAMATIQ_RUN} --processes 1", count=2_000),
    Variant(name=f"{_ON_PSYCOPG}: Celery", library=_CELERY, command=f"{_CELERY_RUN} --concurrency 1", count=1_000),
    Variant(name=f"{_ON_PSYCOPG}: RQ", library=_RQ, command=f"sh -c 'exec {_RQ_RUN}'", count=500),
    Variant(
        name=f"{_ON_ASYNCPG}: outbox-consumer",
        library=_OURS,
        command=f"{_CONSUMER_RUN}:async_tasks",
        count=2_000,
        record=jobs_ours.enqueue_async_tasks,
    ),
    Variant(name=f"{_ON_ASYNCPG}: PgQueuer", library=_PGQUEUER, command=_PGQUEUER_RUN, count=2_500),
    Variant(name=f"{_ON_ASYNCPG}: Procrastinate", library=_PROCRASTINATE, command=_PROCRASTINATE_RUN, count=500),
    Variant(
        name=f"{_OWN_ADVICE}: outbox-consumer, a task with a Session",
        library=_OURS,
        command=f"{_CONSUMER_RUN}:tasks --processes {_CORES}",
        count=4_000,
        record=jobs_ours.enqueue_tasks,
    ),
    Variant(
        name=f"{_OWN_ADVICE}: outbox-consumer, a job with `Execute`",
        library=_OURS,
        command=f"{_CONSUMER_RUN}:tuned --processes {_CORES}",
        count=8_000,
        record=jobs_ours.enqueue_tuned,
    ),
    Variant(
        name=f"{_OWN_ADVICE}: PgQueuer",
        library=_PGQUEUER,
        command=_on_each_core(f"{_PGQUEUER_RUN} --batch-size 100"),
        count=8_000,
    ),
    Variant(
        name=f"{_OWN_ADVICE}: dramatiq", library=_DRAMATIQ, command=f"{_DRAMATIQ_RUN} --processes {_CORES}", count=4_000
    ),
    Variant(
        name=f"{_OWN_ADVICE}: Celery", library=_CELERY, command=f"{_CELERY_RUN} --concurrency {_CORES}", count=1_500
    ),
    Variant(
        name=f"{_OWN_ADVICE}: Procrastinate",
        library=_PROCRASTINATE,
        command=_on_each_core(f"{_PROCRASTINATE_RUN} --concurrency 8"),
        count=1_000,
    ),
    Variant(name=f"{_OWN_ADVICE}: RQ", library=_RQ, command=_on_each_core(_RQ_RUN), count=800),
)


def run(bench: Bench, variants: Sequence[Variant] = VARIANTS) -> None:
    """Measure one round. In each group, the fastest other library is the baseline.

    Raises:
        AssertionError: This project lost or duplicated a job.
    """
    schema.upgrade(bench.postgres, "outbox")
    schema.upgrade(bench.postgres, "consumer")
    with psycopg.connect(bench.postgres, autocommit=True) as db:
        for variant in bench.order(variants):
            count = max(WALLETS // 10, variant.count * bench.events // 100_000)
            if variant.role == "peer":
                _measure_peer(bench, variant, db, count)
            else:
                measurement = _measure(bench, variant, db, count)
                assert not measurement.note, measurement.note
    bench.choose_baselines()


def _measure_peer(bench: Bench, variant: Variant, db: psycopg.Connection[Any], count: int) -> None:
    """Like `_measure`, but report a library that cannot be installed or run in the measurement's note."""
    try:
        _measure(bench, variant, db, count)
    except Unavailable as error:
        with bench.measure(variant.name, role=variant.role) as measurement:
            measurement.note = str(error)


def _measure(bench: Bench, variant: Variant, db: psycopg.Connection[Any], count: int) -> Measurement:
    environment = variant.library.environment(bench.postgres, bench.valkey, **variant.variables)

    def enqueue(jobs: int) -> None:
        if variant.record:
            variant.record(db, jobs)
        else:
            variant.library.call(environment, str(jobs))

    with db.transaction():
        reset_wallets(db)
        enqueue(_WARMUP_EVENTS)  # also creates the library's tables, which its workers need in order to start
    with running(variant.command, environment) as workers:
        if _wait_for_jobs(db, _WARMUP_EVENTS) < _WARMUP_EVENTS:
            raise Unavailable("did not complete the warm-up jobs")
        with ExitStack() as measuring:
            without_fetching = nullcontext() if variant.record else suspended(workers)
            with db.transaction(), without_fetching:
                reset_wallets(db)
                enqueue(count)
                measurement = measuring.enter_context(bench.measure(variant.name, role=variant.role))
                measurement.process = workers
                measurement.restart()
                released_at = value(db, "SELECT clock_timestamp()")
            _wait_for_jobs(db, count)
            finished_at = value(db, "SELECT coalesce(max(last_at), clock_timestamp()) FROM wallet")
            measurement.events = count
            measurement.seconds = (finished_at - released_at).total_seconds()
        time.sleep(_SETTLE_SECONDS)  # let duplicates appear
        measurement.note = discrepancies(db, count)
    return measurement


def _wait_for_jobs(db: psycopg.Connection[Any], count: int) -> int:
    """Wait until `count` jobs are done or progress stalls, and return the number done."""
    found, deadline = -1, 0.0
    while True:
        row = db.execute("SELECT sum(balance) / %s FROM wallet", (AMOUNT,)).fetchone()
        assert row is not None
        if row[0] != found:
            found, deadline = int(row[0]), time.monotonic() + _STALL_SECONDS
        if found >= count or time.monotonic() > deadline:
            return found
        time.sleep(0.1)
