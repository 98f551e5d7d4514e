"""The scenarios that are interrupted at each exchange."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from tests.proof.crash_points import cloning, delayed_steps, steps
from tests.proof.crash_points.world import World
from tests.support.committing_service import DRIVERS

Work = Callable[[World], object]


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
        complete_stream: The stream must finally contain every event exactly once.
        short: Also test pairs of crashes.
        kills_postgres: PostgreSQL is killed instead of the process.
        pooled: The process connects through PgBouncer.
        singly: Events arrive singly, so their commits must be durable and their acknowledgements delayed.
        driver: See `World.driver`.
    """

    name: str
    description: str
    act: Work
    done: Work
    before: Work | None = None
    since: str = "ready"
    restart: Work = World.restart
    manual: bool = False
    complete_stream: bool = True
    short: bool = False
    kills_postgres: bool = False
    pooled: bool = False
    singly: bool = False
    driver: str = ""


def _has(query: str) -> Work:
    """Return a check that evaluates a boolean SQL query."""
    return lambda world: world.one(f"SELECT {query}")


SCENARIOS = {
    scenario.name: scenario
    for scenario in (
        Scenario(
            "record",
            "a service records events with its own rows",
            steps.record_payments,
            _has("count(*) = 5 FROM outbox"),
            short=True,
        ),
        Scenario(
            "publish",
            "a relay seals and publishes new events",
            World.relay,
            lambda world: len(world.entries()) == 7,
            steps.with_recorded_events,
            short=True,
        ),
        Scenario(
            "notified",
            "the same after a notification, when one statement reads and seals them",
            steps.publish_after_notification,
            lambda world: len(world.entries()) == 7,
            steps.with_recorded_events,
        ),
        Scenario(
            "batches",
            "a relay seals and publishes several batches",
            steps.publish_small_batches,
            _has("count(*) = 4 FROM outbox_batch"),
            steps.with_recorded_events,
        ),
        Scenario(
            "delayed",
            "a relay moves due events to the outbox and publishes them",
            delayed_steps.release,
            lambda world: len(world.entries()) == 5,
            delayed_steps.with_delayed_events,
            restart=delayed_steps.restart_after_deadline,
        ),
        Scenario(
            "delayed-lost",
            "the same after Redis has lost all data, including earlier delayed events",
            delayed_steps.release,
            lambda world: len(world.entries()) == 8,
            delayed_steps.with_redis_flushed,
            restart=delayed_steps.restart_after_deadline,
        ),
        Scenario(
            "handle",
            "a consumer applies published events",
            World.consume,
            _has("count(*) = 4 FROM effects"),
            steps.with_published_events,
        ),
        Scenario(
            "handle-batches",
            "the same with batch handlers, one of which advances versions",
            steps.consume_in_batches,
            _has("count(*) = 4 FROM effects"),
            steps.with_published_events,
            restart=steps.restart_in_batches,
        ),
        Scenario(
            "barrier",
            "PostgreSQL is killed while a consumer applies events",
            World.consume,
            _has("count(*) = 4 FROM effects"),
            steps.with_published_events,
            kills_postgres=True,
        ),
        Scenario(
            "pooled",
            "the same behind PgBouncer",
            World.consume,
            _has("count(*) = 4 FROM effects"),
            steps.with_published_events,
            kills_postgres=True,
            pooled=True,
        ),
        Scenario(
            "lone",
            "events arrive singly and share a delayed acknowledgement",
            steps.consume_singly,
            _has("count(*) = 2 FROM effects"),
            steps.with_four_published_events,
            singly=True,
        ),
        Scenario(
            "lone-crash",
            "PostgreSQL is killed while their acknowledgement waits",
            steps.consume_singly,
            _has("count(*) = 2 FROM effects"),
            steps.with_four_published_events,
            kills_postgres=True,
            singly=True,
        ),
        Scenario(
            "lone-pooled",
            "the same behind PgBouncer",
            steps.consume_singly,
            _has("count(*) = 2 FROM effects"),
            steps.with_four_published_events,
            kills_postgres=True,
            pooled=True,
            singly=True,
        ),
        Scenario(
            "fail",
            "handlers fail and retries are scheduled",
            World.consume,
            _has("count(*) = 2 FROM message_failures"),
            steps.with_failing_events,
        ),
        Scenario(
            "retry",
            "one retry succeeds and another is dead-lettered",
            World.consume,
            _has("count(*) = 1 FROM dead_letters"),
            steps.with_due_retries,
        ),
        Scenario(
            "block",
            "an Order.KEY event fails and its successors are parked",
            steps.consume_in_order,
            _has("count(*) = 3 FROM consumer_key_backlog"),
            steps.with_failing_key,
            restart=steps.restart_in_order,
        ),
        Scenario(
            "unblock",
            "its retry succeeds and the successors follow in order",
            steps.consume_in_order,
            _has("count(*) = 4 FROM effects"),
            steps.with_blocked_key,
            restart=steps.restart_in_order,
        ),
        Scenario(
            "requeue",
            "an operator requeues dead letters",
            steps.requeue_dead_letters,
            _has("count(*) = 0 FROM dead_letters"),
            steps.with_dead_letter,
            manual=True,
        ),
        Scenario(
            "stop",
            "a consumer stops and releases unstarted deliveries",
            steps.stop_consumer,
            _has("count(*) BETWEEN 1 AND 3 FROM effects"),
            steps.with_published_events,
        ),
        Scenario(
            "takeover",
            "a consumer reclaims a dead worker's deliveries",
            World.consume,
            _has("count(*) = 4 FROM effects"),
            steps.with_abandoned_events,
        ),
        Scenario(
            "inherit",
            "a process replaces one that crashed in a handler",
            steps.recover_crash,
            _has("count(*) = 3 FROM effects"),
            steps.with_crash_record,
        ),
        Scenario(
            "queue",
            "a relay publishes jobs",
            World.relay,
            lambda world: world.redis.zcard(f"{world.queue}:batches") == 4,
            steps.with_recorded_jobs,
            restart=steps.restart_job_worker,
        ),
        Scenario(
            "work",
            "a worker claims, runs and acknowledges jobs",
            steps.run_jobs,
            _has("count(*) = 2 FROM effects"),
            steps.with_published_jobs,
            restart=steps.restart_job_worker,
        ),
        Scenario(
            "reclaim",
            "a worker reclaims a dead worker's jobs",
            steps.run_jobs,
            _has("count(*) = 3 FROM effects"),
            steps.with_abandoned_jobs,
            restart=steps.restart_job_worker,
        ),
        Scenario(
            "back",
            "a worker stops and releases unstarted jobs",
            steps.stop_job_worker,
            _has("count(*) = 1 FROM effects"),
            steps.with_published_jobs,
            restart=steps.restart_job_worker,
        ),
        Scenario(
            "renew",
            "a worker renews its claims during a slow job",
            steps.run_slow_job,
            _has("count(*) = 2 FROM effects"),
            steps.with_published_jobs,
            restart=steps.restart_job_worker,
        ),
        Scenario(
            "lost",
            "a relay republishes after Redis loses all data",
            World.relay,
            lambda world: len(world.entries()) == 2,
            steps.with_redis_flushed,
            complete_stream=False,
        ),
        Scenario(
            "trim",
            "a relay trims acknowledged entries",
            steps.trim,
            lambda world: len(world.entries()) == 2,
            steps.with_some_acknowledged,
            complete_stream=False,
        ),
        Scenario(
            "retention",
            "a relay drops an expired partition",
            World.relay,
            _has("min(position) > 1000 FROM outbox"),
            steps.with_expired_partition,
            complete_stream=False,
        ),
        Scenario(
            "restored",
            "a relay opens an epoch after a PostgreSQL restore",
            World.relay,
            _has("max(epoch) = 2 FROM outbox_epoch"),
            steps.with_restored_outbox,
            complete_stream=False,
        ),
        Scenario(
            "backfill",
            "a consumer and a relay refill a restored ledger",
            steps.backfill,
            _has("count(*) = 4 FROM effects"),
            steps.with_restored_ledger,
            complete_stream=False,
        ),
        Scenario(
            "unverified",
            "the same after Redis has also lost all data",
            steps.backfill,
            _has("count(*) = 4 FROM effects"),
            steps.with_restored_ledger_and_redis_flushed,
            complete_stream=False,
        ),
        Scenario(
            "begin",
            "a relay and a consumer run for the first time",
            steps.publish_and_consume,
            _has("count(*) = 4 FROM effects"),
            steps.with_recorded_events,
            since="new",
        ),
        Scenario(
            "clone",
            "an operator clones a consumer, whose handlers are then split",
            cloning.clone,
            _has("count(*) = 2 FROM dead_letters"),
            cloning.with_stopped_consumer,
            restart=cloning.restart_split,
            manual=True,
            complete_stream=False,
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
#: The scenarios that also run with ``database=``, and their drivers.
_JOINED = [
    *((name, driver) for driver in DRIVERS for name in ("handle", "barrier", "pooled", "retry")),
    *((name, driver) for driver in ("psycopg", "asyncpg") for name in ("lone", "lone-crash")),
    ("lone-pooled", "psycopg"),
]
SCENARIOS |= {
    f"{name}-{driver}": replace(
        SCENARIOS[name], name=f"{name}-{driver}", description=f"{name}, with database= on {driver}", driver=driver
    )
    for name, driver in _JOINED
}
