"""The operations of the scenarios with delayed events. An event has a row in `payments` once it is due."""

from __future__ import annotations

import uuid
from datetime import timedelta
from typing import Any
from unittest import mock

from outbox import Event, record
from outbox.relay import delayed_events
from tests.proof.crash_points.handlers import TOPIC
from tests.proof.crash_points.world import World

#: The event that is not due until the restart.
_DEADLINE = uuid.UUID(int=1)


def _delay(world: World, **fields: Any) -> uuid.UUID:
    event = Event(topic=TOPIC, type="paid", key="A", payload={"fails": 0}, run_at=timedelta(days=1), **fields)
    with world.db.transaction():
        record(world.db, event)
    return event.id


def _make_due(world: World, event_id: uuid.UUID) -> None:
    with world.db.transaction():
        world.db.execute("UPDATE public.outbox_delayed SET due_at = now() WHERE event_id = %s", (event_id,))
        world.db.execute("INSERT INTO public.payments VALUES (%s, 'A', NULL, 0)", (event_id,))


def _add_due_events(world: World) -> None:
    for _ in range(3):
        _make_due(world, _delay(world))


def with_delayed_events(world: World) -> None:
    """The payment follows the deadline in its key, and must not wait for it."""
    _delay(world, id=_DEADLINE)
    world.pay(1)
    _add_due_events(world)


def with_redis_flushed(world: World) -> None:
    with_delayed_events(world)
    world.relay()
    _add_due_events(world)
    world.redis.flushall()


def release(world: World) -> None:
    """The due events need two statements."""
    with mock.patch.object(delayed_events, "_PAGE", 2):
        world.relay()


def restart_after_deadline(world: World) -> None:
    if not world.one("SELECT count(*) FROM public.payments WHERE event_id = %s", _DEADLINE):
        is_waiting = world.one("SELECT count(*) FROM public.outbox_delayed WHERE event_id = %s", _DEADLINE)
        assert is_waiting, "an event was released early, or lost"
        _make_due(world, _DEADLINE)
    world.restart()
