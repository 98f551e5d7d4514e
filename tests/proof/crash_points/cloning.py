"""The scenario of `consumer clone`: the handler of payments moves from `ledger` to `payments`."""

from __future__ import annotations

from contextlib import closing
from unittest import mock

import psycopg

from consumer import Consumer, Order, Retry
from consumer.ledger import Operations, Selection, cloning
from consumer.operations.cloning import Clone
from consumer.operations.dead_letters import choose, requeue
from outbox.transport import Router
from tests.proof.crash_points import steps
from tests.proof.crash_points.handlers import ATTEMPTS, TOPIC, credit_in_order, limit, ordered_ledger
from tests.proof.crash_points.world import World

remaining = Consumer("ledger", topics=[TOPIC], retry=Retry(ATTEMPTS))
remaining.ignore("paid")
remaining.on("limited", order=Order.LATEST)(limit)

moved = Consumer("payments", topics=[TOPIC], retry=Retry(ATTEMPTS))
moved.on("paid", order=Order.KEY)(credit_in_order)
moved.ignore("limited")


def with_stopped_consumer(world: World) -> None:
    """Leave applied events, a dead letter, a blocked key, pending deliveries and undelivered events."""
    world.pay(1, key="B", fails=9)
    world.relay()
    steps.consume_in_order(world)
    world.pass_time()
    steps.with_failing_key(world)
    steps.consume_in_order(world)
    steps.trim(world)
    world.pay(1, key="C")
    world.relay()
    with closing(Router.from_url(world.urls["redis_url"])) as transport:
        assert transport.read(ordered_ledger.name, "dead", [TOPIC], 100, 0)
    world.pay(2, key="C")
    world.relay()


def clone(world: World) -> None:
    """Copy in pages of two rows. The relay runs only while the command waits for it, and bypasses the proxy."""

    def relay() -> None:
        with mock.patch.object(world, "_proxied", False):
            world.relay()

    with (
        psycopg.connect(world.urls["database_url"], autocommit=True) as connection,
        closing(Router.from_url(world.urls["redis_url"])) as transport,
        mock.patch.dict(cloning.PAGED, dict.fromkeys(cloning.PAGED, 2)),
    ):
        command = Clone(connection, transport, remaining.name, moved.name, wait=relay)
        if plan := command.plan():
            list(command.run(plan))


def restart_split(world: World) -> None:
    """Requeue the old consumer's copy of the dead letter, as the manual says, and run both consumers."""
    with psycopg.connect(world.urls["database_url"], autocommit=True) as connection:
        operations = Operations(remaining.name)
        list(requeue(connection, operations, choose(connection, operations, Selection(type="paid"))))
    world.restart(remaining, moved)
