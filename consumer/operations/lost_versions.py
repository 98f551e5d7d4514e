"""Find and repair the keys whose version was set by an event that the outbox has lost.

Workers do this themselves for the lost events that were still in Redis. After a restore from an older backup, only the
ledger knows of the others, and only by ID.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice

from consumer.handlers import Consumer, Order
from consumer.ledger import Connection, Entity
from consumer.ledger.lost_events import LostEvents
from consumer.ledger.operator.actions import OperatorActions
from consumer.ledger.versions import SEQUENCE, SHARED
from outbox.store import Store

#: Events per ledger lookup.
_PAGE = 5000


@dataclass(slots=True)
class LostVersion:
    """A key whose stored version may come from a lost event.

    Attributes:
        applied: The highest applied version among the events in the outbox.
        suppressed: ID and outbox position of the events above it that were stale or reused, by ascending version.
        lowest_unapplied: The lowest version above `applied` that may still apply. A sequence counts only `suppressed`.
    """

    entity: Entity
    stored: int | None
    applied: int | None = None
    suppressed: list[tuple[uuid.UUID, int]] = field(default_factory=list)
    lowest_unapplied: int | None = None

    @property
    def correct(self) -> int | None:
        """The version to store. A sequence keeps `stored` until an event in the outbox shows where it continues."""
        if self.applied is not None:
            return self.applied
        if self.lowest_unapplied is not None:
            return self.lowest_unapplied - 1  # without a version, it would count as overtaken by the lost event
        return self.stored if self.entity.is_sequence else None

    @property
    def needs_repair(self) -> bool:
        if self.suppressed:
            return True
        if self.stored is None:  # a worker has revoked it
            return self.correct is not None
        return self.stored > (self.applied or 0)


def find_lost_versions(
    consumer: Consumer,
    store: Store,
    outbox: Connection,
    queries: LostEvents,
    ledger: Connection,
    extra: Sequence[uuid.UUID],
    *,
    topics: Collection[str],
    others: Sequence[Connection] = (),
) -> Iterator[LostVersion]:
    """Yield the keys that were last changed by one of the `extra` events. All connections must be in a transaction.

    Args:
        topics: The topics that this outbox publishes.
        others: The other outboxes. Their keys are omitted, because this outbox does not show the correct version.
    """
    versions = queries.versions_set_by(ledger, extra)
    found = {entity: LostVersion(entity, version) for entity, version in versions if entity.topic in topics}
    for other in others:
        events = store.events.versions_of(other, {(entity.topic, entity.key) for entity in found})
        foreign = {(topic, key) for _, _, topic, _, key, _ in events}
        found = {entity: each for entity, each in found.items() if (entity.topic, entity.key) not in foreign}
    if not found:
        return
    actions = OperatorActions(queries.consumer, queries.schema)
    events = store.events.versions_of(outbox, {(entity.topic, entity.key) for entity in found})
    while page := list(islice(events, _PAGE)):
        outcomes = actions.outcomes(ledger, [row[0] for row in page], lock=False)
        reused = queries.reused(ledger, [event_id for event_id, outcome in outcomes.items() if outcome == "dead"])
        for event_id, position, topic, event_type, key, version in page:
            for scope in _scopes(consumer, topic, event_type):
                each = found.get(Entity(topic, scope, key))
                if each is None or each.applied is not None:
                    continue
                if outcomes.get(event_id) == "applied":
                    each.applied = version
                elif outcomes.get(event_id) == "stale" or event_id in reused:
                    each.suppressed.insert(0, (event_id, position))
                    each.lowest_unapplied = version
                elif not each.entity.is_sequence:
                    each.lowest_unapplied = version
    for each in found.values():
        if each.needs_repair:
            yield each


def _scopes(consumer: Consumer, topic: str, event_type: str) -> list[str]:
    """Return the `Entity.type` of each version that an event type advances."""
    if consumer.handler_table.order(topic, event_type) is Order.NEXT:
        return [SEQUENCE]
    handler = consumer.handler_table.find(topic, event_type)
    if handler and handler.across_types:
        return [SHARED, event_type]
    return [event_type]


def repair_lost_version(queries: LostEvents, ledger: Connection, found: LostVersion) -> bool:
    """Store the correct version, and forget the suppressed events. Return False if the key has changed meanwhile."""
    with ledger.transaction():
        if not queries.replace_version(ledger, found.entity, found.stored, found.correct):
            return False
        queries.forget_suppressed(ledger, [event_id for event_id, _ in found.suppressed])
    return True
