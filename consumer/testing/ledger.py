"""An in-memory ledger."""

from __future__ import annotations

import itertools
import uuid
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from consumer.handlers import Consumer
from consumer.ledger import DeadLetter, Entity, LeasedRetry, ScheduledRetry


class MemoryLedger:
    """The part of `consumer.ledger.Ledger` that `Bookkeeper` uses, without concurrency."""

    def __init__(self) -> None:
        self.outcomes: dict[uuid.UUID, str] = {}
        self.versions: dict[Entity, int] = {}
        self.waiting: dict[int, LeasedRetry] = {}
        self.waits: dict[int, ScheduledRetry] = {}
        self.woken: set[int] = set()
        self._ids = itertools.count(1)

    def snapshot(self) -> dict[str, Any]:
        """Return a copy of the attributes that a rollback restores."""
        return {name: value.copy() for name, value in vars(self).items() if name != "_ids"}

    def wake_types(self, consumer: Consumer) -> list[int]:
        """Return the row IDs of parked events whose type now has a handler."""
        return [
            number for number, wait in self.waits.items()
            if wait.reason == "no_handler" and wait.event and consumer.handler(wait.event.type)
        ]  # fmt: skip

    def claim(self, _: object, ids: Iterable[uuid.UUID], _patience: float) -> set[uuid.UUID]:
        fresh = set(ids) - self.outcomes.keys()
        self.outcomes |= dict.fromkeys(fresh, "applied")
        return fresh

    def take(self, _: object, waiting: Sequence[LeasedRetry], _patience: float) -> set[int]:
        return {row.id for row in waiting} & self.waiting.keys()

    def retake(self, _: object, ids: Iterable[uuid.UUID], _patience: float) -> set[uuid.UUID]:
        self.outcomes |= dict.fromkeys(ids, "applied")  # no other worker can have processed them
        return set(ids)

    def lock_versions(self, _: object, entities: Iterable[Entity], _patience: float) -> dict[Entity, int | None]:
        return {entity: self.versions.get(entity) for entity in entities}

    def raise_versions(self, _: object, reached: Mapping[Entity, int]) -> None:
        self.versions |= reached

    def wake(self, _: object, reached: Mapping[Entity, int], _limit: int) -> None:
        gaps = {
            (wait.event.topic, wait.event.key, wait.event.version): number
            for number, wait in self.waits.items() if wait.reason == "gap" and wait.event
        }  # fmt: skip
        for entity, version in reached.items():
            while (number := gaps.get((entity.topic, entity.key, version := version + 1))) is not None:
                self.woken.add(number)

    def mark(self, _: object, ids: Iterable[uuid.UUID], outcome: str) -> None:
        self.outcomes |= dict.fromkeys(ids, outcome)

    def wait(self, _: object, waits: Sequence[ScheduledRetry]) -> None:
        for wait in waits:
            delivery = wait.delivery
            number = delivery.id if isinstance(delivery, LeasedRetry) else next(self._ids)
            self.waits[number] = wait
            self.waiting[number] = LeasedRetry(
                delivery.stream, delivery.receipt, delivery.fields, id=number, reason=wait.reason,
                attempts=wait.attempts, tries=wait.tries, starts=wait.starts,
            )  # fmt: skip

    def done_waiting(self, _: object, rows: Iterable[LeasedRetry]) -> None:
        for row in rows:
            del self.waiting[row.id], self.waits[row.id]
            self.woken.discard(row.id)

    def bury(self, _: object, letters: Sequence[DeadLetter], _patience: float) -> None:
        """Do nothing: the `Result` collects dead letters."""
