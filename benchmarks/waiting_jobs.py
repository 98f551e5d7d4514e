"""Jobs that wait 50 ms and use no database, in one process at a concurrency of 100. The ideal is 2,000 per second.

Every library acknowledges a job after it has run, and logs only warnings and errors. This project also commits a ledger
row for each job.

* taskiq: coroutines on uvloop with ``RedisStreamBroker``. ``--max-prefetch`` lets it fetch while all tasks are busy.
* dramatiq: one thread per concurrent job, also for coroutines, or one greenlet, which its documentation suggests for
  I/O-bound work. ``dramatiq_queue_prefetch`` is raised from two per thread, so that no thread waits for a poll.
"""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks.backlog import Variant, measure_all, ours
from benchmarks.jobs import DRAMATIQ, TASKIQ
from benchmarks.measure import Bench
from benchmarks.peers.environments import Library

_CONCURRENCY, _COUNT = 100, 10_000


def _dramatiq(name: str, program: str, handler: str) -> Variant:
    return Variant(
        f"dramatiq, {name}",
        Library("waiting_dramatiq", (*DRAMATIQ, "gevent==26.9.0")),
        f"{program} benchmarks.peers.waiting_dramatiq --processes 1 --threads {_CONCURRENCY} --skip-logging",
        _CONCURRENCY,
        _COUNT,
        {"HANDLER": handler, "dramatiq_queue_prefetch": "1000"},
        "peer",
    )


OURS = (
    ours("outbox-consumer, async", "async_job", _CONCURRENCY, _COUNT),
    ours("outbox-consumer, sync", "job", _CONCURRENCY, _COUNT),
)
PEERS = (
    Variant(
        "taskiq, async",
        Library("waiting_taskiq", TASKIQ),
        f"taskiq worker benchmarks.peers.waiting_taskiq:broker --workers 1 --max-async-tasks {_CONCURRENCY} "
        f"--max-prefetch {_CONCURRENCY} --ack-type when_executed --log-level WARNING",
        _CONCURRENCY,
        _COUNT,
        role="peer",
    ),
    _dramatiq("async", "dramatiq", "async"),
    _dramatiq("threads", "dramatiq", "sync"),
    _dramatiq("gevent", "dramatiq-gevent", "sync"),
)


def run(bench: Bench, variants: Sequence[Variant] = (*OURS, *PEERS)) -> None:
    """Measure one round. The fastest other library is the baseline."""
    measure_all(bench, variants)
    if peers := [found for found in bench.measurements if found.role == "peer" and not found.note]:
        max(peers, key=lambda found: found.rate).role = "baseline"
