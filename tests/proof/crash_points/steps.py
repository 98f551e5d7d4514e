"""The operations of the scenarios. Functions named ``with_*`` set up a state and run without faults."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from unittest import mock

import psycopg
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order
from consumer.ledger import Operations, Selection
from consumer.operations.dead_letters import choose, requeue
from consumer.worker.shared_state import crash_records
from outbox.envelope import QUEUE_PREFIX
from outbox.relay.sleep import Sleeper
from outbox.transport import Router
from tests.proof.crash_points.handlers import QUEUE, TOPIC, batched_ledger, credit, job_consumer, limit, ordered_ledger
from tests.proof.crash_points.world import World

#: Long enough for one renewal, which happens three times per claim timeout.
_RENEWED_SECONDS = 1.0
#: Upper bound on the requests and replies of one backfill.
_BACKFILL_ROUNDS = 6


def record_payments(world: World) -> None:
    """Run two producer transactions. The outcome of an unanswered COMMIT is unknown to the producer."""
    for versions in ((1, 2), (3,)):
        with suppress(psycopg.OperationalError):
            world.pay(*versions)


def with_recorded_events(world: World) -> None:
    world.pay(1, 2)
    world.pay(3)
    world.pay(1, key="B")


def publish_and_consume(world: World) -> None:
    world.relay()
    world.consume()


def with_published_events(world: World) -> None:
    with_recorded_events(world)
    world.relay()


def with_four_published_events(world: World) -> None:
    """Alternate between a payment and a versioned event."""
    world.pay(1)
    world.pay(2)
    world.relay()


def consume_singly(world: World) -> None:
    """Three events share a delayed acknowledgement, and the stop acknowledges the fourth."""
    world.consume_singly(delay_events=3)


def publish_after_notification(world: World) -> None:
    """A real notification would race with the relay's start, and so make the numbers of the points vary."""
    with mock.patch.object(Sleeper, "expects_events", True):
        world.relay()


def publish_small_batches(world: World) -> None:
    world.relay(batch_rows=2)


def with_some_acknowledged(world: World) -> None:
    """Leave some events recorded as acknowledged, and others only published."""
    with_published_events(world)
    world.consume()
    world.relay()
    world.pay(4)
    world.relay()


def with_redis_flushed(world: World) -> None:
    with_some_acknowledged(world)
    world.redis.flushall()


def trim(world: World) -> None:
    world.relay(stream_keep_seconds=0)


def with_expired_partition(world: World) -> None:
    """Leave one partition processed and a day old, and start the next."""
    with_published_events(world)
    world.consume()
    world.relay()
    world.age()
    world.db.execute("ALTER TABLE public.outbox ALTER COLUMN position RESTART WITH 1001")
    world.pay(4)


def with_restored_outbox(world: World) -> None:
    """Revert PostgreSQL to before publishing, so that one payment exists only in Redis."""
    with_published_events(world)
    world.consume()
    world.db.execute("""
        TRUNCATE public.outbox_batch, public.outbox_stream, public.outbox_group, public.processed_messages,
                 public.effects, public.limits;
        DELETE FROM public.payments WHERE key = 'B';
        DELETE FROM public.outbox WHERE key = 'B'
    """)
    world.pay(4)


def with_restored_ledger(world: World) -> None:
    """Revert only the consumer's tables, after the relay has trimmed the entries that they now lack."""
    tables = (
        "processed_messages",
        "entity_versions",
        "consumer_checkpoints",
        "consumer_positions",
        "effects",
        "limits",
    )
    for table in tables:
        world.db.execute(f"CREATE TEMPORARY TABLE saved_{table} AS TABLE public.{table}")
    with_published_events(world)
    world.consume()
    trim(world)
    for table in tables:
        world.db.execute(f"TRUNCATE public.{table}; INSERT INTO public.{table} TABLE saved_{table}")
    world.pass_time()


def with_restored_ledger_and_redis_flushed(world: World) -> None:
    with_restored_ledger(world)
    world.redis.flushall()


def backfill(world: World) -> None:
    """Alternate between a consumer and a relay until the consumer has no gap."""
    world.consume()
    for _ in range(_BACKFILL_ROUNDS):
        if world.one("SELECT count(*) FROM public.consumer_gaps"):
            world.relay()
            world.consume()


def with_failing_events(world: World) -> None:
    world.pay(1)
    world.pay(2, fails=1)
    world.pay(3, fails=9)
    world.relay()


def with_due_retries(world: World) -> None:
    with_failing_events(world)
    world.consume()
    world.pass_time()


def with_failing_key(world: World) -> None:
    world.pay(1)
    world.pay(2, fails=1)
    world.pay(3, 4)
    world.relay()


def consume_in_order(world: World) -> None:
    world.consume(ordered_ledger)


def with_blocked_key(world: World) -> None:
    with_failing_key(world)
    consume_in_order(world)
    world.pass_time()


def restart_in_order(world: World) -> None:
    world.restart(ordered_ledger)


def consume_in_batches(world: World) -> None:
    world.consume(batched_ledger)


def restart_in_batches(world: World) -> None:
    world.restart(batched_ledger)


def with_dead_letter(world: World) -> None:
    with_due_retries(world)
    world.consume()


def requeue_dead_letters(world: World) -> None:
    with psycopg.connect(world.urls["database_url"], autocommit=True) as connection:
        connection.execute("INSERT INTO public.fixed DEFAULT VALUES")
        operations = Operations("ledger")
        for _ in requeue(connection, operations, choose(connection, operations, Selection())):
            pass


def _stop_in_handler(world: World, stopping: Consumer, on: Callable[[str], Callable[..., object]]) -> None:
    """Stop the worker while it handles the first event or job."""
    worker = world.worker(stopping)

    def last(event: Envelope, session: Session) -> None:
        credit(event, session)
        worker.stop()

    on("paid")(last)
    worker.run()


def stop_consumer(world: World) -> None:
    stopping = Consumer("ledger", topics=[TOPIC])
    stopping.on("limited", order=Order.LATEST)(limit)
    _stop_in_handler(world, stopping, partial(stopping.on, order=Order.ANY))


def _abandon_deliveries(world: World, group: str, stream: str) -> None:
    """Leave every delivery with an expired claim of a dead worker."""
    transport = Router.from_url(world.urls["redis_url"])
    assert transport.read(group, "dead", [stream], 100, 0)
    world.pass_time()


def with_abandoned_events(world: World) -> None:
    with_published_events(world)
    _abandon_deliveries(world, "ledger", TOPIC)


def with_abandoned_jobs(world: World) -> None:
    with_published_jobs(world)
    _abandon_deliveries(world, "job_consumer", QUEUE_PREFIX + QUEUE)


def with_crash_record(world: World) -> None:
    """Crash in a handler, stopping a crash record for the replacement worker."""
    with_published_events(world)
    crashing = Consumer("ledger", topics=[TOPIC])
    crashing.on("limited", order=Order.LATEST)(limit)
    crashing.on("paid", order=Order.ANY)(lambda event, session: os._exit(0))
    world.worker(crashing, state=world.worker_state).run()


def recover_crash(world: World) -> None:
    world.worker(crash_records=crash_records([world.worker_state])).run()


def with_recorded_jobs(world: World) -> None:
    world.pay(1, 2, job=True)
    world.pay(3, job=True, fails=1)
    world.pay(4, job=True, run_at=timedelta(minutes=10))


def with_published_jobs(world: World) -> None:
    with_recorded_jobs(world)
    world.relay()


def run_jobs(world: World) -> None:
    world.consume(job_consumer)


def stop_job_worker(world: World) -> None:
    stopping = Consumer("job_consumer", queues=[QUEUE], retry=job_consumer.retry)
    _stop_in_handler(world, stopping, stopping.job)


def run_slow_job(world: World) -> None:
    """Make the first job outlast the claim renewal interval."""
    slow = Consumer("job_consumer", queues=[QUEUE], retry=job_consumer.retry)

    @slow.job("paid")
    def slow_job(job: Envelope, session: Session) -> None:
        time.sleep(_RENEWED_SECONDS if job.version == 1 else 0)
        credit(job, session)

    world.worker(slow, claim_seconds=2 * _RENEWED_SECONDS, check_seconds=2 * _RENEWED_SECONDS).run()


def restart_job_worker(world: World) -> None:
    world.restart(job_consumer)
