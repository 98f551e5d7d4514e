"""The scenarios that are interrupted at each exchange."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

import psycopg
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order
from consumer.ledger import Operations, Selection
from consumer.operations.dead_letters import choose, requeue
from consumer.worker.shared_state import crash_records
from outbox.envelope import QUEUE_PREFIX
from outbox.transport import Router
from tests.proof.crash_points.world import QUEUE, TOPIC, World, credit, job_consumer, limit

Work = Callable[[World], object]

#: Long enough for one renewal, which happens three times per claim timeout.
_RENEWED_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class Scenario:
    """An operation performed by one process.

    Attributes:
        name: The name on the command line.
        description: A description for the help text.
        act: The operation to interrupt.
        done: Returns whether a fault-free run reached the expected state.
        before: Setup, which runs without faults.
        since: The initial snapshot; see `World.open`.
        restart: Recovery after a crash.
        manual: The operation is a command that an operator repeats until it succeeds.
        whole: The stream must finally contain every event exactly once.
        short: Also test pairs of crashes.
        kills_postgres: PostgreSQL is killed instead of the process.
        pooled: the process connects through PgBouncer.
    """

    name: str
    description: str
    act: Work
    done: Work
    before: Work | None = None
    since: str = "ready"
    restart: Work = World.restart
    manual: bool = False
    whole: bool = True
    short: bool = False
    kills_postgres: bool = False
    pooled: bool = False


def _record(world: World) -> None:
    """Run two producer transactions. The outcome of an unanswered COMMIT is unknown to the producer."""
    for versions in ((1, 2), (3,)):
        with suppress(psycopg.OperationalError):
            world.pay(*versions)


def _recorded(world: World) -> None:
    world.pay(1, 2)
    world.pay(3)
    world.pay(1, key="B")


def _begin(world: World) -> None:
    world.relay()
    world.consume()


def _published(world: World) -> None:
    _recorded(world)
    world.relay()


def _seal(world: World) -> None:
    world.relay(batch_rows=2)


def _handled_in_part(world: World) -> None:
    """Leave some events recorded as acknowledged, and others only published."""
    _published(world)
    world.consume()
    world.relay()
    world.pay(4)
    world.relay()


def _redis_lost(world: World) -> None:
    _handled_in_part(world)
    world.redis.flushall()


def _trim(world: World) -> None:
    world.relay(stream_keep_seconds=0)


def _old(world: World) -> None:
    """Leave one partition processed and a day old, and start the next."""
    _published(world)
    world.consume()
    world.relay()
    world.age()
    world.db.execute("ALTER TABLE public.outbox ALTER COLUMN position RESTART WITH 1001")
    world.pay(4)


def _restored(world: World) -> None:
    """Revert PostgreSQL to before publishing, so that one payment exists only in Redis."""
    _published(world)
    world.consume()
    world.db.execute("""
        TRUNCATE public.outbox_batch, public.outbox_stream, public.outbox_group, public.processed_messages,
                 public.effects, public.limits;
        DELETE FROM public.payments WHERE key = 'B';
        DELETE FROM public.outbox WHERE key = 'B'
    """)
    world.pay(4)


def _failing(world: World) -> None:
    world.pay(1)
    world.pay(2, fails=1)
    world.pay(3, fails=9)
    world.relay()


def _failed(world: World) -> None:
    _failing(world)
    world.consume()
    world.pass_time()


def _dead(world: World) -> None:
    _failed(world)
    world.consume()


def _requeue(world: World) -> None:
    with psycopg.connect(world.urls["database_url"], autocommit=True) as connection:
        connection.execute("INSERT INTO public.fixed DEFAULT VALUES")
        operations = Operations("ledger")
        for _ in requeue(connection, operations, choose(connection, operations, Selection())):
            pass


def _leave(world: World, leaving: Consumer, on: Callable[[str], Callable[..., object]]) -> None:
    """Stop the worker while it handles the first event or job."""
    worker = world.worker(leaving)

    def last(event: Envelope, session: Session) -> None:
        credit(event, session)
        worker.stop()

    on("paid")(last)
    worker.run()


def _stop(world: World) -> None:
    leaving = Consumer("ledger", topics=[TOPIC])
    leaving.on("limited", order=Order.LATEST)(limit)
    _leave(world, leaving, leaving.on)


def _taken(world: World, group: str, stream: str) -> None:
    """Leave every delivery with an expired claim of a dead worker."""
    transport = Router.from_url(world.urls["redis_url"])
    assert transport.read(group, "dead", [stream], 100, 0)
    world.pass_time()


def _left(world: World) -> None:
    _published(world)
    _taken(world, "ledger", TOPIC)


def _jobs_left(world: World) -> None:
    _queued(world)
    _taken(world, "job_consumer", QUEUE_PREFIX + QUEUE)


def _crashed_in_handler(world: World) -> None:
    """Crash in a handler, leaving a crash record for the replacement worker."""
    _published(world)
    crashing = Consumer("ledger", topics=[TOPIC])
    crashing.on("limited", order=Order.LATEST)(limit)
    crashing.on("paid")(lambda event, session: os._exit(0))
    world.worker(crashing, note=world.worker_state).run()


def _recover_crash(world: World) -> None:
    world.worker(wills=crash_records([world.worker_state])).run()


def _jobs(world: World) -> None:
    world.pay(1, 2, job=True)
    world.pay(3, job=True, fails=1)
    world.pay(4, job=True, run_at=timedelta(minutes=10))


def _queued(world: World) -> None:
    _jobs(world)
    world.relay()


def _work(world: World) -> None:
    world.consume(job_consumer)


def _release_jobs(world: World) -> None:
    leaving = Consumer("job_consumer", queues=[QUEUE], retry=job_consumer.retry)
    _leave(world, leaving, leaving.job)


def _renew(world: World) -> None:
    """Make the first job outlast the claim renewal interval."""
    slow = Consumer("job_consumer", queues=[QUEUE], retry=job_consumer.retry)

    @slow.job("paid")
    def slow_job(job: Envelope, session: Session) -> None:
        time.sleep(_RENEWED_SECONDS if job.version == 1 else 0)
        credit(job, session)

    world.worker(slow, claim_seconds=2 * _RENEWED_SECONDS, check_seconds=2 * _RENEWED_SECONDS).run()


def _restart_jobs(world: World) -> None:
    world.restart(job_consumer)


def _has(query: str) -> Work:
    """Return a check that evaluates a boolean SQL query."""
    return lambda world: world.one(f"SELECT {query}")


SCENARIOS = {
    scenario.name: scenario
    for scenario in (
        Scenario(
            "record",
            "a service records events with its own rows",
            _record,
            _has("count(*) = 5 FROM outbox"),
            short=True,
        ),
        Scenario(
            "publish",
            "a relay seals and publishes new events",
            World.relay,
            lambda world: len(world.entries()) == 7,
            _recorded,
            short=True,
        ),
        Scenario(
            "batches",
            "a relay seals and publishes several batches",
            _seal,
            _has("count(*) = 4 FROM outbox_batch"),
            _recorded,
        ),
        Scenario(
            "handle",
            "a consumer applies published events",
            World.consume,
            _has("count(*) = 4 FROM effects"),
            _published,
        ),
        Scenario(
            "barrier",
            "PostgreSQL is killed while a consumer applies events",
            World.consume,
            _has("count(*) = 4 FROM effects"),
            _published,
            kills_postgres=True,
        ),
        Scenario(
            "pooled",
            "the same behind PgBouncer",
            World.consume,
            _has("count(*) = 4 FROM effects"),
            _published,
            kills_postgres=True,
            pooled=True,
        ),
        Scenario(
            "fail",
            "handlers fail and retries are scheduled",
            World.consume,
            _has("count(*) = 2 FROM message_failures"),
            _failing,
        ),
        Scenario(
            "retry",
            "one retry succeeds and another is dead-lettered",
            World.consume,
            _has("count(*) = 1 FROM dead_letters"),
            _failed,
        ),
        Scenario(
            "requeue",
            "an operator requeues dead letters",
            _requeue,
            _has("count(*) = 0 FROM dead_letters"),
            _dead,
            manual=True,
        ),
        Scenario(
            "stop",
            "a consumer stops and releases unstarted deliveries",
            _stop,
            _has("count(*) BETWEEN 1 AND 3 FROM effects"),
            _published,
        ),
        Scenario(
            "takeover",
            "a consumer reclaims a dead worker's deliveries",
            World.consume,
            _has("count(*) = 4 FROM effects"),
            _left,
        ),
        Scenario(
            "inherit",
            "a process replaces one that crashed in a handler",
            _recover_crash,
            _has("count(*) = 3 FROM effects"),
            _crashed_in_handler,
        ),
        Scenario(
            "queue",
            "a relay publishes jobs",
            World.relay,
            lambda world: world.redis.zcard(f"{world.queue}:batches") == 4,
            _jobs,
            restart=_restart_jobs,
        ),
        Scenario(
            "work",
            "a worker claims, runs and acknowledges jobs",
            _work,
            _has("count(*) = 2 FROM effects"),
            _queued,
            restart=_restart_jobs,
        ),
        Scenario(
            "reclaim",
            "a worker reclaims a dead worker's jobs",
            _work,
            _has("count(*) = 3 FROM effects"),
            _jobs_left,
            restart=_restart_jobs,
        ),
        Scenario(
            "back",
            "a worker stops and releases unstarted jobs",
            _release_jobs,
            _has("count(*) = 1 FROM effects"),
            _queued,
            restart=_restart_jobs,
        ),
        Scenario(
            "renew",
            "a worker renews its claims during a slow job",
            _renew,
            _has("count(*) = 2 FROM effects"),
            _queued,
            restart=_restart_jobs,
        ),
        Scenario(
            "lost",
            "a relay republishes after Redis loses all data",
            World.relay,
            lambda world: len(world.entries()) == 2,
            _redis_lost,
            whole=False,
        ),
        Scenario(
            "trim",
            "a relay trims acknowledged entries",
            _trim,
            lambda world: len(world.entries()) == 2,
            _handled_in_part,
            whole=False,
        ),
        Scenario(
            "retention",
            "a relay drops an expired partition",
            World.relay,
            _has("min(position) > 1000 FROM outbox"),
            _old,
            whole=False,
        ),
        Scenario(
            "restored",
            "a relay opens an epoch after a PostgreSQL restore",
            World.relay,
            _has("max(epoch) = 2 FROM outbox_epoch"),
            _restored,
            whole=False,
        ),
        Scenario(
            "begin",
            "a relay and a consumer run for the first time",
            _begin,
            _has("count(*) = 4 FROM effects"),
            _recorded,
            since="new",
        ),
        Scenario(
            "migrate",
            "migrations create the tables",
            World.migrate,
            _has("to_regclass('dead_letters') IS NOT NULL"),
            since="empty",
            manual=True,
        ),
    )
}
