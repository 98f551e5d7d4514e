"""Job throughput compared with other Redis and PostgreSQL job queues. Each job updates one wallet and commits.

Libraries are compared at the same number of worker processes: one, or one per core. Each follows its documentation's
advice for short jobs and logs only warnings and errors.

* This project: a task of a consumer with ``database=``, which opens a SQLAlchemy Session. It is enqueued in a
  transaction and run by ``consumer run --relay``, whose relay is a further process. The first row has the default
  settings. The tuned rows add ``--processes``, and the last also replaces the task by a job that returns `Execute`.
* PgQueuer (PostgreSQL): asyncpg on uvloop, durable tables and, per its performance guide, its autovacuum settings, a
  connection for the manager and a pool for jobs. It takes batches of 10 by default, and of 100 when tuned.
* Procrastinate (PostgreSQL): jobs are coroutines, with the default concurrency of 1.
* RQ: SimpleWorker, which its performance notes recommend for short trusted jobs. The default worker forks per job.
* Celery: the recommended prefork pool, with ``task_acks_late`` so that a job outlives its worker as in the other
  libraries. Prefetching 64 messages instead of 4, as its optimization guide suggests, makes no difference.
* dramatiq: the default of eight threads per process.

The other libraries' jobs use a driver's autocommit connection directly, so they cost one round trip, and they may be
repeated if a worker is killed. This project runs each job in a transaction with a ledger row, so it takes effect once.

Workers are warmed up, then blocked by a lock on the wallets while the jobs are enqueued. This project's jobs commit
with the release of that lock, so all of the relay's publishing is measured. Time runs from the release to the last
completed job, by PostgreSQL's clock. CPU time covers the workers, the relay and both servers. Requires Linux (/proc).
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import psycopg

from benchmarks.harness.environments import Library, Unavailable, running
from benchmarks.harness.measure import Bench, Measurement, value
from benchmarks.workload import jobs_ours
from benchmarks.workload.wallet import AMOUNT, WALLETS, discrepancies, reset_wallets
from outbox.postgres import schema

_CORES = len(os.sched_getaffinity(0))
_DRIVERS = ("psycopg[binary]==3.3.9", "redis[hiredis]==8.1.0")
_RQ = ("rq==3.0.0", *_DRIVERS)
_CELERY = ("celery[redis]==5.7.0", *_DRIVERS)
_DRAMATIQ = ("dramatiq[redis]==2.2.1", *_DRIVERS)
_PGQUEUER = ("pgqueuer[asyncpg]==1.6.0", "typer==0.24.0", "asyncpg==0.32.0", "uvloop==0.24.0", *_DRIVERS)
_PROCRASTINATE = ("procrastinate==3.10.0", "psycopg-pool==3.3.3", *_DRIVERS)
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
    #: A number of jobs that takes about 4 seconds on two cores.
    count: int
    #: Records that many jobs in the connection's transaction. Other libraries enqueue in their own environment instead.
    record: Callable[[psycopg.Connection[Any], int], None] | None = None

    @property
    def group(self) -> str:
        return self.name.partition(": ")[0]

    @property
    def role(self) -> str:
        return "peer" if self.library.packages else ""


def _on_each_core(worker: str) -> str:
    """Return a shell command that runs one worker per core and forwards SIGTERM to them."""
    return f"""sh -c 'trap "trap - TERM; kill 0" TERM; {f"{worker} & " * _CORES} wait'"""


_ADAPTERS = "benchmarks.baselines.libraries"
_CONSUMER_RUN = "python3 -m consumer run --relay --log-level warning"
_PGQ_RUN = "pgq run --log-level WARNING"

OURS = Variant(
    name="one process: outbox-consumer",
    library=Library("benchmarks.workload.jobs_ours"),
    command=f"{_CONSUMER_RUN} benchmarks.workload.jobs_ours:tasks",
    count=6000,
    record=jobs_ours.enqueue_tasks,
)
VARIANTS = (
    OURS,
    Variant(
        name="one process: PgQueuer",
        library=Library(f"{_ADAPTERS}.with_pgqueuer", _PGQUEUER),
        command=f"{_PGQ_RUN} {_ADAPTERS}.with_pgqueuer:worker",
        count=8000,
    ),
    Variant(
        name="one process: Procrastinate",
        library=Library(f"{_ADAPTERS}.with_procrastinate", _PROCRASTINATE),
        command=f"procrastinate --log-level warning --app {_ADAPTERS}.with_procrastinate.app worker",
        count=1000,
    ),
    Variant(
        name="one process: RQ, SimpleWorker",
        library=Library(f"{_ADAPTERS}.with_rq", _RQ),
        command="sh -c 'exec rq worker jobs --url $REDIS_URL --worker-class rq.SimpleWorker --logging_level WARNING'",
        count=1200,
    ),
    Variant(
        name="one process per core: outbox-consumer, tuned (processes)",
        library=OURS.library,
        command=f"{OURS.command} --processes {_CORES}",
        count=10_000,
        record=jobs_ours.enqueue_tasks,
    ),
    Variant(
        name="one process per core: outbox-consumer, tuned (processes, Execute)",
        library=OURS.library,
        command=f"{_CONSUMER_RUN} benchmarks.workload.jobs_ours:tuned --processes {_CORES}",
        count=14_000,
        record=jobs_ours.enqueue_tuned,
    ),
    Variant(
        name="one process per core: PgQueuer, tuned",
        library=Library(f"{_ADAPTERS}.with_pgqueuer", _PGQUEUER),
        command=_on_each_core(f"{_PGQ_RUN} --batch-size 100 {_ADAPTERS}.with_pgqueuer:worker"),
        count=13_000,
    ),
    Variant(
        name="one process per core: dramatiq",
        library=Library(f"{_ADAPTERS}.with_dramatiq", _DRAMATIQ),
        command=f"dramatiq {_ADAPTERS}.with_dramatiq --processes {_CORES} --threads 8 --skip-logging",
        count=9000,
    ),
    Variant(
        name="one process per core: Celery, acks late",
        library=Library(f"{_ADAPTERS}.with_celery", _CELERY),
        command=f"celery -A {_ADAPTERS}.with_celery worker --concurrency {_CORES} --loglevel WARNING",
        count=3000,
    ),
)


def run(bench: Bench, variants: Sequence[Variant] = VARIANTS) -> None:
    """Measure one round. In each group, the fastest other library is the baseline.

    Raises:
        AssertionError: This project lost or duplicated a job.
    """
    schema.upgrade(bench.postgres, "outbox")
    schema.upgrade(bench.postgres, "consumer")
    peers: defaultdict[str, list[Measurement]] = defaultdict(list)
    with psycopg.connect(bench.postgres, autocommit=True) as db:
        for variant in bench.order(variants):
            count = max(WALLETS // 10, variant.count * bench.events // 100_000)
            if variant.role == "peer":
                peers[variant.group].append(_measure_peer(bench, variant, db, count))
            else:
                measurement = _measure(bench, variant, db, count)
                assert not measurement.note, measurement.note
    for group in peers.values():
        fastest = max(group, key=lambda measurement: (not measurement.note, measurement.rate))
        fastest.role = "baseline"


def _measure_peer(bench: Bench, variant: Variant, db: psycopg.Connection[Any], count: int) -> Measurement:
    """Like `_measure`, but report a library that cannot be installed or run in the measurement's note."""
    try:
        return _measure(bench, variant, db, count)
    except Unavailable as error:
        with bench.measure(variant.name, role=variant.role) as measurement:
            measurement.note = str(error)
        return measurement


def _measure(bench: Bench, variant: Variant, db: psycopg.Connection[Any], count: int) -> Measurement:
    environment = variant.library.environment(bench.postgres, bench.valkey)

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
            with db.transaction():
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
