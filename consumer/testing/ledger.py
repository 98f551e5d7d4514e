"""An in-memory ledger."""

from __future__ import annotations

import itertools
import uuid
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from consumer.handlers import Consumer
from consumer.ledger import KEY_BLOCKED, DeadLetter, Entity, LeasedRetry, OrderingKey, ScheduledRetry
from consumer.ledger.origins import Origin
from consumer.ledger.versions import StoredVersion
from outbox.transport import Delivery


class MemoryProcessedMessages:
    """The outcome of each processed event."""

    def __init__(self) -> None:
        self.outcomes: dict[uuid.UUID, str] = {}

    def insert(
        self, _: object, ids: Iterable[uuid.UUID], _lock_seconds: float, outcome: str = "applied"
    ) -> set[uuid.UUID]:
        fresh = set(ids) - self.outcomes.keys()
        self.outcomes |= dict.fromkeys(fresh, outcome)
        return fresh

    def insert_waiting(self, _: object, ids: Iterable[uuid.UUID], _lock_seconds: float) -> set[uuid.UUID]:
        self.outcomes |= dict.fromkeys(ids, "applied")  # no other worker can have processed them
        return set(ids)

    def would_remember(self, _: object, _event: Origin, _applied: Origin) -> bool:
        return True  # nothing is purged

    def outcomes_of(self, ids: Iterable[uuid.UUID]) -> list[str | None]:
        """Return what the barrier would."""
        return [self.outcomes.get(event_id) for event_id in ids]

    def mark(self, _: object, ids: Iterable[uuid.UUID], outcome: str) -> None:
        self.outcomes |= dict.fromkeys(ids, outcome)

    def forget(self, _: object, ids: Iterable[uuid.UUID]) -> None:
        for event_id in ids:
            del self.outcomes[event_id]


class MemoryVersions:
    """The last applied version of each entity."""

    def __init__(self) -> None:
        self.applied: dict[Entity, StoredVersion] = {}
        self.of_rows: dict[tuple[str, str], int] = {}  # of kept copies, by topic and key

    def lock(self, _: object, entities: Iterable[Entity], _lock_seconds: float) -> dict[Entity, StoredVersion | None]:
        return {entity: self.applied.get(entity) for entity in entities}

    def revoked(self, _: object, _entities: Iterable[Entity]) -> dict[Entity, StoredVersion | None]:
        return {}  # a rehearsal has no failover

    def of_each_type(self, _: object, _topic: str, _keys: Sequence[str]) -> dict[Entity, StoredVersion]:
        """Return nothing: a rehearsal's handlers keep their options, so no type is ahead of its shared version."""
        return {}

    def advance(self, _: object, reached: Mapping[Entity, StoredVersion]) -> None:
        self.applied |= reached

    def repeat(self, _: object, repeated: Mapping[Entity, StoredVersion]) -> None:
        self.applied |= repeated

    def advance_in_order(self, _: object, newest: Mapping[Entity, StoredVersion], *_rest: object) -> set[Entity]:
        """Leave every entity to `VersionRules`."""
        return set(newest)

    def was_skipped(self, _: object, _entity: Entity, _version: int) -> bool:
        return False  # a rehearsal has no operator

    def mark_reused(self, _: object, _latest: Mapping[Entity, StoredVersion]) -> None:
        """Do nothing: a rehearsal has no status, and the reuse is logged."""


class MemoryRetries:
    """Scheduled retries and parked events, by row ID."""

    def __init__(self) -> None:
        self.rows: dict[int, LeasedRetry] = {}
        self.scheduled: dict[int, ScheduledRetry] = {}
        self.woken: set[int] = set()
        self._ids = itertools.count(1)

    def lock(self, _: object, leased: Sequence[LeasedRetry], _lock_seconds: float) -> set[int]:
        return {row.id for row in leased} & self.rows.keys()

    def schedule(self, _: object, retries: Sequence[ScheduledRetry]) -> None:
        for retry in retries:
            delivery = retry.delivery
            row_id = delivery.id if isinstance(delivery, LeasedRetry) else next(self._ids)
            self.scheduled[row_id] = retry
            self.rows[row_id] = LeasedRetry(
                delivery.stream, delivery.receipt, delivery.fields, id=row_id, reason=retry.reason,
                attempts=retry.attempts, tries=retry.tries, starts=retry.starts, dead_letter=retry.dead_letter,
            )  # fmt: skip

    def park(self, _: object, deliveries: Sequence[Delivery]) -> None:
        self.schedule(None, [ScheduledRetry(delivery, delivery.event(), KEY_BLOCKED, None) for delivery in deliveries])

    def delete(self, _: object, rows: Iterable[LeasedRetry]) -> None:
        for row in rows:
            del self.rows[row.id], self.scheduled[row.id]
            self.woken.discard(row.id)

    def wake_successors(self, _: object, entity: Entity, version: int) -> None:
        successor = (entity.topic, entity.key, version + 1)
        for row_id, retry in self.scheduled.items():
            event = retry.event
            if retry.reason == "gap" and event and (event.topic, event.key, event.version) == successor:
                self.woken.add(row_id)

    def wake_types(self, consumer: Consumer) -> list[int]:
        """Return the row IDs of parked events whose type now has a handler."""
        find = consumer.handler_table.find
        return [
            row_id for row_id, retry in self.scheduled.items()
            if retry.reason == "no_handler" and retry.event and find(retry.event.topic, retry.event.type)
        ]  # fmt: skip


class MemoryKeyBacklog:
    """The key of each unfinished `Order.KEY` event, in order."""

    def __init__(self) -> None:
        self.keys: dict[uuid.UUID, OrderingKey] = {}

    def first(self, key: OrderingKey) -> uuid.UUID | None:
        return next((event_id for event_id, its_key in self.keys.items() if its_key == key), None)

    def lock_if_first(self, _: object, key: OrderingKey, event_id: uuid.UUID, _lock_seconds: float) -> bool:
        return self.first(key) in (None, event_id)

    def append(self, _: object, key: OrderingKey, ids: Sequence[uuid.UUID], **__: object) -> None:
        self.keys |= dict.fromkeys(ids, key)

    def finish(self, _: object, _key: OrderingKey, event_id: uuid.UUID, _leased: object) -> None:
        self.keys.pop(event_id, None)


class MemoryDeadLetters:
    """Discards dead letters."""

    def insert(self, _: object, letters: Sequence[DeadLetter], _lock_seconds: float) -> None:
        """Do nothing: the `Result` collects dead letters."""


class MemoryLedger:
    """The part of `consumer.ledger.Ledger` that `Bookkeeper` uses, without concurrency."""

    def __init__(self) -> None:
        self.processed = MemoryProcessedMessages()
        self.versions = MemoryVersions()
        self.key_backlog = MemoryKeyBacklog()
        self.retries = MemoryRetries()
        self.dead_letters = MemoryDeadLetters()

    @property
    def missing_versions(self) -> MemoryRetries:
        return self.retries

    def unblocked(self) -> set[int]:
        """Return the row IDs of the events that are parked for their key and are now its first."""
        first = {self.key_backlog.first(key) for key in set(self.key_backlog.keys.values())}
        return {
            row_id for row_id, retry in self.retries.scheduled.items()
            if retry.reason == KEY_BLOCKED and retry.event and retry.event.id in first
        }  # fmt: skip

    def snapshot(self) -> dict[str, Any]:
        """Return a copy of each table's state. Like a PostgreSQL sequence, the ID counter is not rolled back."""
        return {
            name: {key: value.copy() for key, value in vars(table).items() if key != "_ids"}
            for name, table in vars(self).items()
        }

    def restore(self, snapshot: dict[str, Any]) -> None:
        """Roll back to a snapshot."""
        for name, state in snapshot.items():
            vars(getattr(self, name)).update(state)
