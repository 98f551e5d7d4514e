"""Steps for ledger retention tests, which use real servers and simulate age by changing timestamps."""

from __future__ import annotations

import time
import uuid
from collections import Counter
from typing import Any

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.operations.replay import Selection, replay
from outbox.store import Store
from tests.support.relay_harness import TOPIC, RelayHarness, drain, ledger

DAY = 86_400


def consume(harness: RelayHarness, consumer: Consumer = ledger, **options: Any) -> Counter[str]:
    """Run a new worker, including its startup maintenance, until it is idle. Return the effects."""
    given = {"database_url": harness.database_url, "redis_url": harness.redis_url, "key_prefix": harness.prefix}
    worker = Worker(consumer, ConsumerSettings(**(given | {"block_seconds": 0.01} | options)))  # type: ignore[arg-type]
    try:
        while worker.run_once():
            pass
    finally:
        worker.close()
    return harness.effects()


def relay(harness: RelayHarness, **options: Any) -> None:
    """Run a relay that publishes, polls the groups twice, and applies retention."""
    created = harness.relay(**({"trim_seconds": 0.001, "check_seconds": 0.001} | options))
    for _ in range(2):
        drain(created)
    created.close()


def aged_id(days: float) -> uuid.UUID:
    """Return a UUIDv7 from `days` days ago."""
    return uuid.UUID(int=int((time.time() - days * DAY) * 1000) << 80 | 7 << 76 | 2 << 62 | uuid.uuid4().int >> 68)


def create_partition(harness: RelayHarness, first: float, last: float) -> str:
    """Create a ledger partition for IDs from `first` to `last` days ago, and move matching rows into it."""
    low, high = (int((time.time() - days * DAY) * 1000) for days in (first, last))
    name, bounds = f"processed_messages_{low}_{high}", [str(uuid.UUID(int=end << 80)) for end in (low, high)]
    with harness.db.transaction():
        harness.db.execute(
            "CREATE TEMPORARY TABLE moved ON COMMIT DROP AS SELECT * FROM public.processed_messages "
            "WHERE event_id >= %s AND event_id < %s",
            bounds,
        )
        harness.db.execute("DELETE FROM public.processed_messages WHERE event_id IN (SELECT event_id FROM moved)")
        harness.db.execute(
            f"CREATE TABLE public.{name} PARTITION OF public.processed_messages "
            f"FOR VALUES FROM ('{bounds[0]}') TO ('{bounds[1]}')"
        )
        harness.db.execute("INSERT INTO public.processed_messages SELECT * FROM moved")
    return name


def age(harness: RelayHarness, days: float) -> None:
    """Move all stored timestamps back by `days` days."""
    for table, columns in {
        "outbox": ["created_at"],
        "outbox_batch": ["sealed_at"],
        "processed_messages": ["processed_at"],
        "entity_versions": ["updated_at"],
        "failure_history": ["failed_at", "acted_at"],
        "consumer_retention": ["seen_at", "outbox_since", "before_since", "begun_at"],
    }.items():
        for column in columns:
            harness.db.execute(f"UPDATE public.{table} SET {column} = {column} - interval '{days} days'")  # noqa: S608 - constant names
    harness.db.execute("UPDATE public.outbox_batch SET sealed_by = pg_current_xact_id()")  # or it counts as a move


def ledger_rows(harness: RelayHarness) -> int:
    return int(harness.one("SELECT count(*) FROM public.processed_messages"))


def delete_streams(harness: RelayHarness, *streams: str) -> None:
    """Delete streams and their metadata from Redis."""
    for stream in streams or (TOPIC,):
        harness.redis.delete(harness.key(stream), f"{harness.key(stream)}:relay")


def apply_old_events(harness: RelayHarness, days: float, events: int = 3, **options: Any) -> Counter[str]:
    """Create events recorded and applied `days` days ago, in their own ledger partition."""
    create_partition(harness, days + 5, days - 0.5)
    ids = [str(aged_id(days)) for _ in range(events)]
    for event_id in ids:
        harness.write(id=uuid.UUID(event_id))
    relay(harness)
    assert consume(harness, **options) == Counter(ids)
    age(harness, days)
    return Counter(ids)


def replay_all(harness: RelayHarness) -> None:
    with harness.connect(autocommit=True) as connection:
        list(replay(Store(), connection, harness.transport(), harness.settings(), Selection()))


def destroy_group(harness: RelayHarness, group: str = "ledger") -> None:
    """Destroy the group, so that its consumer recreates it at the beginning of the stream."""
    harness.redis.xgroup_destroy(harness.key(), group)
