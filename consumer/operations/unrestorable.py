"""Find the events whose effects a repair cannot restore, because their keys still have the versions that they set.

An event that set a version was applied. If its ledger row is missing or says ``stale``, the original row was deleted,
perhaps with the effect, and a worker refuses the event however often it is published.
"""

from __future__ import annotations

import uuid
from collections.abc import Sequence, Set
from itertools import starmap

from consumer.handlers import Consumer, Order
from consumer.ledger import Connection, Entity, Ledger
from consumer.ledger.operator.actions import OperatorActions
from consumer.ledger.versions import SEQUENCE, SHARED, StoredVersion
from outbox.store import Store
from outbox.store.reconciliation import VersionedEvent


def find_unrestorable(
    consumer: Consumer,
    store: Store,
    outbox: Connection,
    ledger: Connection,
    positions: Sequence[int],
    *,
    schema: str,
    lost: Set[Entity],
) -> set[uuid.UUID]:
    """Return the IDs of such events among those at `positions`. Both connections must be in a transaction.

    Args:
        schema: The ledger's schema.
        lost: The entities whose versions a repair resets, because lost events have set them.
    """
    versions = Ledger(consumer.name, schema).versions
    actions = OperatorActions(consumer.name, schema)
    scopes = {event: _scopes(consumer, event) for event in store.reconciliation.versioned(outbox, positions)}
    stored = versions.read(
        ledger, {entity for entities in scopes.values() for entity in entities if entity not in lost}
    )
    # Read after the versions, because a worker may have applied a missing event meanwhile.
    outcomes = actions.outcomes(ledger, {event.id for event in scopes}, lock=False)
    certain = set[uuid.UUID]()
    suspects = []
    for event, entities in scopes.items():
        outcome = outcomes.get(event.id)
        applied = [version for entity in entities if (version := stored.get(entity))]
        if not applied or outcome not in (None, "stale"):
            continue
        entity = entities[0]
        current = max(applied, key=lambda each: each.version)
        if current.origin.event_id == event.id.hex:
            certain.add(event.id)
        elif _may_have_set_version(event, entity, current, is_missing=outcome is None):
            was_skipped = entity.is_sequence and versions.was_skipped(ledger, entity, event.version)
            if not was_skipped:
                suspects.append(event)
    if not suspects:
        return certain

    def version_of(event: VersionedEvent) -> tuple[tuple[Entity, ...], int]:
        return _scopes(consumer, event), event.version

    # Another event may have set the same version, as after the restart of a sequence.
    wanted = set(map(version_of, suspects))
    history = store.events.versions_of(outbox, {(event.topic, event.key) for event in suspects})
    peers = [event for event in starmap(VersionedEvent, history) if version_of(event) in wanted]
    outcomes = actions.outcomes(ledger, {event.id for event in peers}, lock=False)
    explained = {version_of(event) for event in peers if outcomes.get(event.id) == "applied"}
    return certain | {event.id for event in suspects if version_of(event) not in explained}


def _may_have_set_version(event: VersionedEvent, entity: Entity, current: StoredVersion, *, is_missing: bool) -> bool:
    """Whether an event that `current` does not name has a version that was applied, and whose effect is still needed.

    A version that is stored without its event, as by an operator, is no evidence against a stale event.
    """
    if event.version == current.version:
        return is_missing and not current.origin.event_id
    if event.version > current.version or not entity.is_sequence:
        return False
    return is_missing or (current.first_version is not None and current.first_version <= event.version)


def _scopes(consumer: Consumer, event: VersionedEvent) -> tuple[Entity, ...]:
    """Return the entities whose versions can keep an event from its handler."""
    handler = consumer.handler_table.find(event.topic, event.type)
    if handler is None or handler.order not in (Order.LATEST, Order.NEXT):
        return ()
    if handler.order is Order.NEXT:
        types = [SEQUENCE]
    elif handler.across_types:
        types = [SHARED, *consumer.handler_table.sharing_types(event.topic)]
    else:
        types = [event.type]
    return tuple(Entity(event.topic, each, event.key) for each in types)
