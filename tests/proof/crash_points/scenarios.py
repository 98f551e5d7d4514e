"""What is ended at each of its exchanges."""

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
from tests.proof.crash_points.world import QUEUE, TOPIC, World, clerk, credit, limit

Work = Callable[[World], object]

#: Claims are renewed three times in their time: so long after a claim, one was.
_RENEWED_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class Scenario:
    """Something that one process does.

    Attributes:
        name: one word.
        what: the same in words.
        act: what is ended.
        done: whether it has done that, undisturbed.
        before: what has happened before, undisturbed.
        since: the state it begins with: ``ready``, in which relay and consumer have run; ``new``, nothing but tables; ``empty``.
        restart: what is started after a crash.
        by_hand: it is a command, which somebody gives again until it succeeds.
        whole: every event is in the stream at the end, and once.
        short: two crashes are tried, too.
        kills_postgres: PostgreSQL is killed instead of the process.
        pooled: the process connects through PgBouncer.
    """

    name: str
    what: str
    act: Work
    done: Work
    before: Work | None = None
    since: str = "ready"
    restart: Work = World.restart
    by_hand: bool = False
    whole: bool = True
    short: bool = False
    kills_postgres: bool = False
    pooled: bool = False


def _record(world: World) -> None:
    """Two transactions of one service; it does not know what has become of one whose COMMIT was not answered."""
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
    """Some events are acknowledged, and the outbox knows it; others are only published."""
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
    """All of a partition is handled, and a day old; the next one is begun."""
    _published(world)
    world.consume()
    world.relay()
    world.age()
    world.db.execute("ALTER TABLE public.outbox ALTER COLUMN position RESTART WITH 1001")
    world.pay(4)


def _restored(world: World) -> None:
    """PostgreSQL is as it was before the events were published; a payment was made since, of which only Redis knows."""
    _published(world)
    world.consume()
    world.db.execute("""
        TRUNCATE public.outbox_batch, public.outbox_stream, public.outbox_group, public.processed_messages, public.effects, public.limits;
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
    with psycopg.connect(world.addresses["database_url"], autocommit=True) as connection:
        connection.execute("INSERT INTO public.mended DEFAULT VALUES")
        operations = Operations("ledger")
        for _ in requeue(connection, operations, choose(connection, operations, Selection())):
            pass


def _leave(world: World, leaving: Consumer, on: Callable[[str], Callable[..., object]]) -> None:
    """Asked to stop while it handles the first event, or job."""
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
    """Somebody has claimed all that there is, and died; a while ago."""
    transport = Router.from_url(world.addresses["redis_url"])
    assert transport.read(group, "dead", [stream], 100, 0)
    world.pass_time()


def _left(world: World) -> None:
    _published(world)
    _taken(world, "ledger", TOPIC)


def _jobs_left(world: World) -> None:
    _queued(world)
    _taken(world, "clerk", QUEUE_PREFIX + QUEUE)


def _ended_by_event(world: World) -> None:
    """A process died in a handler; what it was at is written down where its successor finds it."""
    _published(world)
    deadly = Consumer("ledger", topics=[TOPIC])
    deadly.on("limited", order=Order.LATEST)(limit)
    deadly.on("paid")(lambda event, session: os._exit(0))
    world.worker(deadly, note=world.note).run()


def _inherit(world: World) -> None:
    world.worker(wills=crash_records([world.note])).run()


def _jobs(world: World) -> None:
    world.pay(1, 2, job=True)
    world.pay(3, job=True, fails=1)
    world.pay(4, job=True, run_at=timedelta(minutes=10))


def _queued(world: World) -> None:
    _jobs(world)
    world.relay()


def _work(world: World) -> None:
    world.consume(clerk)


def _hand_back(world: World) -> None:
    leaving = Consumer("clerk", queues=[QUEUE], retry=clerk.retry)
    _leave(world, leaving, leaving.job)


def _renew(world: World) -> None:
    """The first job takes longer than its claims are left alone."""
    slow = Consumer("clerk", queues=[QUEUE], retry=clerk.retry)

    @slow.job("paid")
    def patient(job: Envelope, session: Session) -> None:
        time.sleep(_RENEWED_SECONDS if job.version == 1 else 0)
        credit(job, session)

    world.worker(slow, claim_seconds=2 * _RENEWED_SECONDS, check_seconds=2 * _RENEWED_SECONDS).run()


def _restart_jobs(world: World) -> None:
    world.restart(clerk)


def _has(query: str) -> Work:
    """Whether PostgreSQL says yes."""
    return lambda world: world.one(f"SELECT {query}")


SCENARIOS = {
    scenario.name: scenario
    for scenario in (
        Scenario(
            "record", "a service records events with its own rows", _record, _has("count(*) = 5 FROM outbox"), short=True
        ),
        Scenario(
            "publish", "a relay seals what is new, and publishes it", World.relay,
            lambda world: len(world.entries()) == 7, _recorded, short=True,
        ),
        Scenario(
            "batches", "a relay seals and publishes several batches", _seal, _has("count(*) = 4 FROM outbox_batch"), _recorded
        ),
        Scenario(
            "handle", "a consumer applies what is published", World.consume, _has("count(*) = 4 FROM effects"), _published,
        ),
        Scenario(
            "barrier", "PostgreSQL is killed while a consumer applies events", World.consume,
            _has("count(*) = 4 FROM effects"), _published, kills_postgres=True,
        ),
        Scenario(
            "pooled", "the same behind PgBouncer", World.consume, _has("count(*) = 4 FROM effects"), _published,
            kills_postgres=True, pooled=True,
        ),
        Scenario(
            "fail", "handlers fail, and their events wait", World.consume, _has("count(*) = 2 FROM message_failures"), _failing
        ),
        Scenario(
            "retry", "of two events that wait one is applied, and one becomes a dead letter", World.consume,
            _has("count(*) = 1 FROM dead_letters"), _failed,
        ),
        Scenario(
            "requeue", "dead letters are requeued by hand", _requeue, _has("count(*) = 0 FROM dead_letters"), _dead, by_hand=True
        ),
        Scenario(
            "stop", "a consumer is asked to stop, and hands back what it has not begun", _stop,
            _has("count(*) BETWEEN 1 AND 3 FROM effects"), _published,
        ),
        Scenario(
            "takeover", "a consumer takes over what a dead one has left", World.consume, _has("count(*) = 4 FROM effects"), _left
        ),
        Scenario(
            "inherit", "a process follows one that died in a handler", _inherit, _has("count(*) = 3 FROM effects"),
            _ended_by_event,
        ),
        Scenario(
            "queue", "a relay publishes jobs", World.relay, lambda world: world.redis.zcard(f"{world.queue}:batches") == 4, _jobs,
            restart=_restart_jobs,
        ),
        Scenario(
            "work", "a worker claims jobs, does them and says so", _work, _has("count(*) = 2 FROM effects"), _queued,
            restart=_restart_jobs,
        ),
        Scenario(
            "reclaim", "a worker takes over the jobs of a dead one", _work, _has("count(*) = 3 FROM effects"), _jobs_left,
            restart=_restart_jobs,
        ),
        Scenario(
            "back", "a worker is asked to stop, and hands back jobs that it has not begun", _hand_back,
            _has("count(*) = 1 FROM effects"), _queued, restart=_restart_jobs,
        ),
        Scenario(
            "renew", "a worker renews its claims while a job takes long", _renew, _has("count(*) = 2 FROM effects"), _queued,
            restart=_restart_jobs,
        ),
        Scenario(
            "lost", "Redis has lost everything, and a relay brings back what is needed", World.relay,
            lambda world: len(world.entries()) == 2, _redis_lost, whole=False,
        ),
        Scenario(
            "trim", "a relay trims what all have acknowledged", _trim, lambda world: len(world.entries()) == 2, _handled_in_part,
            whole=False,
        ),
        Scenario(
            "retention", "a relay drops what is old", World.relay, _has("min(position) > 1000 FROM outbox"), _old, whole=False
        ),
        Scenario(
            "restored", "PostgreSQL went back, and a relay begins a new epoch", World.relay,
            _has("max(epoch) = 2 FROM outbox_epoch"), _restored, whole=False,
        ),
        Scenario(
            "begin", "a relay and a consumer run for the first time", _begin, _has("count(*) = 4 FROM effects"), _recorded,
            since="new",
        ),
        Scenario(
            "migrate", "all tables are made", World.migrate, _has("to_regclass('dead_letters') IS NOT NULL"), since="empty",
            by_hand=True,
        ),
    )
}  # fmt: skip
