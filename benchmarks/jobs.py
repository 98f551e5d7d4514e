"""Jobs: the same one (an UPDATE of a wallet in PostgreSQL and its commit) done by ours and by other libraries, on Redis and in PostgreSQL.

Each library runs as its own documentation has it for short jobs, with nothing logged below warnings; where that leaves a choice, with
what was fastest here:

* RQ: ``rq worker-pool``. A worker forks for each job by default; the notes on performance name SimpleWorker for trusted jobs of a few
  milliseconds, where the fork is the bottleneck. Both. A worker does one job at a time and how many there should be is not said: two a core,
  a fifth faster than one.
* Celery: the prefork pool, recommended for most uses, with a process a core, the default. Once acknowledged before the job runs, the
  default, and once afterwards (``task_acks_late``), as all others do. 64 messages fetched ahead, which the guide to optimizing names for
  short jobs, instead of 4 made no difference.
* dramatiq: a process a core with eight threads each, both defaults.
* taskiq: a process a core, ``RedisStreamBroker``, which its documentation names for acknowledgements, jobs as coroutines on uvloop with a
  pool of eight connections: a quarter faster than plain functions in its threads. Acknowledged when the job is done, the default.
* PgQueuer keeps its queue in PostgreSQL: a process a core, asyncpg on uvloop, and what its page on performance says: its autovacuum settings,
  a connection for the manager, a pool for the jobs, and for short ones a larger batch: 100. Its tables stay durable, the default. And as it
  comes: one process, batches of ten.
* Procrastinate, in PostgreSQL, too: a process a core, jobs as coroutines, eight at a time. And as it comes: one process, one job at a time.

Where a library comes twice, both times have the same tables, also what its page says about autovacuum.

Each process or thread keeps its psycopg connection, in autocommit: one round trip a job. (RQ's default worker cannot: a process a job.) Ours
does jobs in batches, a transaction each, and writes a ledger, so that a job is done once though its worker is killed; the others do such a
job again, or lose it (Celery's default).

The clock runs from the first to the last job done, by PostgreSQL's: workers have been started and have done some jobs; while all are
enqueued, those that they take first wait for a lock on the wallets. (A SIGSTOP instead would cost taskiq jobs: what is sent to a worker that
sleeps longer than its client waits is pending for ten minutes.) CPU time is that of the workers and both servers in between. Linux only (/proc).
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import psycopg

from benchmarks.measure import Bench, Turn, value
from benchmarks.peers.environments import Library, Unavailable, running
from benchmarks.peers.wallet import AMOUNT, WALLETS, make, wrong
from outbox.postgres import schema

_CORES = len(os.sched_getaffinity(0))
_DRIVERS = ("psycopg[binary]==3.3.9", "redis[hiredis]==8.1.0")
_RQ = ("rq==3.0.0", *_DRIVERS)
_CELERY = ("celery[redis]==5.7.0", *_DRIVERS)
_DRAMATIQ = ("dramatiq[redis]==2.2.1", *_DRIVERS)
_TASKIQ = ("taskiq[uv]==0.13.0", "taskiq-redis==1.2.4", "psycopg-pool==3.3.3", *_DRIVERS)
_PGQUEUER = ("pgqueuer[asyncpg]==1.6.0", "typer==0.24.0", "asyncpg==0.32.0", "uvloop==0.24.0", *_DRIVERS)
_PROCRASTINATE = ("procrastinate==3.10.0", "psycopg-pool==3.3.3", *_DRIVERS)
_WARM = 200
#: Nothing more is expected of a library that has done no job for so long.
_STILL_SECONDS = 30.0
_LATE_SECONDS = 1.0


@dataclass(frozen=True, eq=False)
class Side:
    """Who does jobs.

    `module` is of `benchmarks.peers`, `command` that of its worker, `packages` what is installed for it (nothing for ours), `count` how many jobs
    take 5 to 10 seconds on two cores.
    """

    name: str
    module: str
    packages: tuple[str, ...]
    command: str
    count: int
    environment: dict[str, str] = field(default_factory=dict)


OURS = Side(
    "consumer run, a queue", "with_ours", (),
    f"python3 -m consumer run benchmarks.peers.with_ours:jobs --processes {_CORES} --log-level warning", 60_000,
)  # fmt: skip
_POOL = f"rq worker-pool jobs --num-workers {2 * _CORES} --logging-level WARNING"
_PREFORK = f"celery -A benchmarks.peers.with_celery worker --pool prefork --concurrency {_CORES} --loglevel WARNING"
_PGQ = "pgq run --log-level WARNING"
_WORKER = "procrastinate --app benchmarks.peers.with_procrastinate.app worker"


def _on_each_core(worker: str) -> str:
    """As many of them, which end with the shell."""
    return f"""sh -c 'trap "trap - TERM; kill 0" TERM; {f"{worker} & " * _CORES} wait'"""


PEERS = (
    Side("RQ, default worker (fork a job)", "with_rq", _RQ, f"{_POOL} --worker-class benchmarks.peers.with_rq.Worker", 500),
    Side("RQ, SimpleWorker", "with_rq", _RQ, f"{_POOL} --worker-class benchmarks.peers.with_rq.SimpleWorker", 3500),
    Side("Celery, defaults", "with_celery", _CELERY, _PREFORK, 5000),
    Side(
        "Celery, acks late", "with_celery", _CELERY, _PREFORK, 5000, {"ACKS_LATE": "1"},
    ),
    Side(
        "dramatiq", "with_dramatiq", _DRAMATIQ,
        f"dramatiq benchmarks.peers.with_dramatiq --processes {_CORES} --threads 8 --skip-logging", 18_000,
    ),
    Side(
        "taskiq, RedisStreamBroker", "with_taskiq", _TASKIQ,
        f"taskiq worker benchmarks.peers.with_taskiq:broker --workers {_CORES} --log-level WARNING", 17_000,
    ),
    Side("PgQueuer, defaults", "with_pgqueuer", _PGQUEUER, f"{_PGQ} benchmarks.peers.with_pgqueuer:worker", 10_000),
    Side(
        "PgQueuer, tuned", "with_pgqueuer", _PGQUEUER,
        _on_each_core(f"{_PGQ} --batch-size 100 benchmarks.peers.with_pgqueuer:worker"), 15_000,
    ),
    Side("Procrastinate, defaults", "with_procrastinate", _PROCRASTINATE, _WORKER, 1500),
    Side(
        "Procrastinate, tuned", "with_procrastinate", _PROCRASTINATE, _on_each_core(f"{_WORKER} --concurrency 8"), 3000,
    ),
)  # fmt: skip


def run(bench: Bench, sides: Sequence[Side] = (OURS, *PEERS)) -> None:
    """All sides' turns; the fastest peer is the baseline.

    Raises:
        AssertionError: ours lost a job or did one twice.
    """
    schema.upgrade(bench.postgres, "consumer")
    peers = []
    with psycopg.connect(bench.postgres, autocommit=True) as db:
        for side in bench.order(sides):
            try:
                turn = _turn(bench, side, db, max(WALLETS // 10, side.count * bench.events // 100_000))
            except Unavailable as error:
                if side is OURS:
                    raise
                with bench.turn(side.name, role="peer") as turn:
                    turn.note = str(error)
            assert side is not OURS or not turn.note, turn.note
            peers += [turn] * (side is not OURS)
    max(peers, key=lambda turn: (not turn.note, turn.rate)).role = "baseline"


def _turn(bench: Bench, side: Side, db: psycopg.Connection[Any], count: int) -> Turn:
    library = Library(side.module, side.packages)
    environment = library.environment(bench.postgres, bench.valkey, **side.environment)
    make(db)
    library.call(environment, "0")  # makes its tables, if it has any
    with running(side.command, environment) as workers:
        library.call(environment, str(_WARM))
        if _done(db, _WARM) < _WARM:
            raise Unavailable("does no jobs")
        with ExitStack() as measuring:
            with db.transaction():
                make(db)
                library.call(environment, str(count))
                turn = measuring.enter_context(bench.turn(side.name, role="" if side is OURS else "peer"))
                turn.process = workers
                turn.restart()
            _done(db, count)
            turn.events = count
            turn.seconds = float(value(db, "SELECT extract(epoch FROM max(last_at) - min(first_at)) FROM wallet") or 0)
        time.sleep(_LATE_SECONDS)  # for what is done twice
        turn.note = wrong(db, count)
    return turn


def _done(db: psycopg.Connection[Any], count: int) -> int:
    """How many jobs are done, when all are, or no more seem to be coming."""
    found, end = -1, 0.0
    while True:
        row = db.execute("SELECT sum(balance) / %s FROM wallet", (AMOUNT,)).fetchone()
        assert row is not None
        if row[0] != found:
            found, end = int(row[0]), time.monotonic() + _STILL_SECONDS
        if found >= count or time.monotonic() > end:
            return found
        time.sleep(0.1)
