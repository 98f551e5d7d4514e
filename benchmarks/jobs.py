"""Job throughput compared with other Redis and PostgreSQL job queues. Each job updates one wallet and commits.

Each library follows its documentation's advice for short jobs and logs only warnings and errors. Where the advice
leaves a choice, the fastest measured option is used:

* RQ: ``rq worker-pool``, with the default worker, which forks per job, and with SimpleWorker, which its performance
  notes recommend for short trusted jobs. A worker runs one job at a time; two per core are 20% faster than one.
* Celery: the recommended prefork pool with the default of one process per core. Measured with early acknowledgement
  (the default) and with ``task_acks_late``, which matches the other libraries. Prefetching 64 messages instead of 4, as
  its optimization guide suggests, makes no difference.
* dramatiq: the defaults of one process per core and eight threads per process.
* taskiq: one process per core and ``RedisStreamBroker``, which by default acknowledges after the job. Jobs are
  coroutines on uvloop with a pool of eight connections, which is 25% faster than functions in its thread pool.
* PgQueuer (PostgreSQL): asyncpg on uvloop, durable tables and, per its performance guide, its autovacuum settings, a
  connection for the manager and a pool for jobs. Defaults: one process, batches of 10. Tuned: one process per core,
  batches of 100.
* Procrastinate (PostgreSQL): jobs are coroutines. Defaults: one process, concurrency 1. Tuned: one process per core,
  concurrency 8.

Both variants of a library use the same tables and autovacuum settings.

The other libraries reuse autocommit connections, so a job costs one round trip; RQ's forking worker has to reconnect
per job. This project runs each job in its own transaction with a ledger row, so a job takes effect once even if its
worker is killed. The others repeat such a job or, with Celery's defaults, lose it. In the tuned variant,
this project's handler returns `Execute`.

Time runs from the first completed job to the last, by PostgreSQL's clock. Workers are warmed up, then blocked by a lock
on the wallets while the jobs are enqueued. (With SIGSTOP, taskiq jobs sent to a worker whose client times out would
stay pending for ten minutes.) CPU time covers the workers and both servers. Requires Linux (/proc).
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any

import psycopg

from benchmarks.measure import Bench, Measurement, value
from benchmarks.peers.environments import Library, Unavailable, running
from benchmarks.peers.wallet import AMOUNT, WALLETS, discrepancies, reset_wallets
from outbox.postgres import schema

_CORES = len(os.sched_getaffinity(0))
_DRIVERS = ("psycopg[binary]==3.3.9", "redis[hiredis]==8.1.0")
_RQ = ("rq==3.0.0", *_DRIVERS)
_CELERY = ("celery[redis]==5.7.0", *_DRIVERS)
DRAMATIQ = ("dramatiq[redis]==2.2.1", *_DRIVERS)
TASKIQ = ("taskiq[uv]==0.13.0", "taskiq-redis==1.2.4", "psycopg-pool==3.3.3", *_DRIVERS)
_PGQUEUER = ("pgqueuer[asyncpg]==1.6.0", "typer==0.24.0", "asyncpg==0.32.0", "uvloop==0.24.0", *_DRIVERS)
_PROCRASTINATE = ("procrastinate==3.10.0", "psycopg-pool==3.3.3", *_DRIVERS)
_WARMUP_EVENTS = 200
#: A library that completes no job for this long is considered stalled.
_STALL_SECONDS = 30.0
_SETTLE_SECONDS = 1.0


@dataclass(frozen=True, eq=False)
class Variant:
    """A job library in one configuration.

    `module` is its adapter in `benchmarks.peers`, `packages` are its requirements, and `command` starts its workers.
    `count` is a number of jobs that takes 5 to 10 seconds on two cores.
    """

    name: str
    module: str
    packages: tuple[str, ...]
    command: str
    count: int
    environment: dict[str, str] = field(default_factory=dict)


OURS = Variant(
    "outbox-consumer",
    "with_ours",
    (),
    f"python3 -m consumer run benchmarks.peers.with_ours:jobs --processes {_CORES} --log-level warning",
    30_000,
)
TUNED = replace(OURS, name="outbox-consumer, tuned", environment={"TUNED": "1"})
_POOL = f"rq worker-pool jobs --num-workers {2 * _CORES} --logging-level WARNING"
_PREFORK = f"celery -A benchmarks.peers.with_celery worker --pool prefork --concurrency {_CORES} --loglevel WARNING"
_PGQ = "pgq run --log-level WARNING"
_WORKER = "procrastinate --app benchmarks.peers.with_procrastinate.app worker"


def _on_each_core(worker: str) -> str:
    """Return a shell command that runs one worker per core and forwards SIGTERM to them."""
    return f"""sh -c 'trap "trap - TERM; kill 0" TERM; {f"{worker} & " * _CORES} wait'"""


PEERS = (
    Variant(
        "RQ, default worker (fork per job)",
        "with_rq",
        _RQ,
        f"{_POOL} --worker-class benchmarks.peers.with_rq.Worker",
        500,
    ),
    Variant("RQ, SimpleWorker", "with_rq", _RQ, f"{_POOL} --worker-class benchmarks.peers.with_rq.SimpleWorker", 3500),
    Variant("Celery, defaults", "with_celery", _CELERY, _PREFORK, 5000),
    Variant(
        "Celery, acks late",
        "with_celery",
        _CELERY,
        _PREFORK,
        5000,
        {"ACKS_LATE": "1"},
    ),
    Variant(
        "dramatiq",
        "with_dramatiq",
        DRAMATIQ,
        f"dramatiq benchmarks.peers.with_dramatiq --processes {_CORES} --threads 8 --skip-logging",
        18_000,
    ),
    Variant(
        "taskiq, RedisStreamBroker",
        "with_taskiq",
        TASKIQ,
        f"taskiq worker benchmarks.peers.with_taskiq:broker --workers {_CORES} --log-level WARNING",
        17_000,
    ),
    Variant("PgQueuer, defaults", "with_pgqueuer", _PGQUEUER, f"{_PGQ} benchmarks.peers.with_pgqueuer:worker", 10_000),
    Variant(
        "PgQueuer, tuned",
        "with_pgqueuer",
        _PGQUEUER,
        _on_each_core(f"{_PGQ} --batch-size 100 benchmarks.peers.with_pgqueuer:worker"),
        15_000,
    ),
    Variant("Procrastinate, defaults", "with_procrastinate", _PROCRASTINATE, _WORKER, 1500),
    Variant(
        "Procrastinate, tuned",
        "with_procrastinate",
        _PROCRASTINATE,
        _on_each_core(f"{_WORKER} --concurrency 8"),
        3000,
    ),
)


def run(bench: Bench, variants: Sequence[Variant] = (OURS, TUNED, *PEERS)) -> None:
    """Measure one round. The fastest other library is the baseline.

    Raises:
        AssertionError: This project lost or duplicated a job.
    """
    schema.upgrade(bench.postgres, "consumer")
    peers = []
    with psycopg.connect(bench.postgres, autocommit=True) as db:
        for variant in bench.order(variants):
            is_ours = not variant.packages
            try:
                measurement = _measure(bench, variant, db, max(WALLETS // 10, variant.count * bench.events // 100_000))
            except Unavailable as error:
                if is_ours:
                    raise
                with bench.measure(variant.name, role="peer") as measurement:
                    measurement.note = str(error)
            assert not (is_ours and measurement.note), measurement.note
            peers += [measurement] * (not is_ours)
    max(peers, key=lambda measurement: (not measurement.note, measurement.rate)).role = "baseline"


def _measure(bench: Bench, variant: Variant, db: psycopg.Connection[Any], count: int) -> Measurement:
    library = Library(variant.module, variant.packages)
    environment = library.environment(bench.postgres, bench.valkey, **variant.environment)
    reset_wallets(db)
    library.call(environment, "0")  # creates the library's tables, if any
    with running(variant.command, environment) as workers:
        library.call(environment, str(_WARMUP_EVENTS))
        if _wait_for_jobs(db, _WARMUP_EVENTS) < _WARMUP_EVENTS:
            raise Unavailable("did not complete the warm-up jobs")
        with ExitStack() as measuring:
            with db.transaction():
                reset_wallets(db)
                library.call(environment, str(count))
                measurement = measuring.enter_context(
                    bench.measure(variant.name, role="peer" if variant.packages else "")
                )
                measurement.process = workers
                measurement.restart()
            _wait_for_jobs(db, count)
            measurement.events = count
            measurement.seconds = float(
                value(db, "SELECT extract(epoch FROM max(last_at) - min(first_at)) FROM wallet") or 0
            )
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
