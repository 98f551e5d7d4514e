"""Divide deliveries into units. A unit is one transaction and at most one handler call."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from consumer.ledger import Entity, OrderingKey
from consumer.processing.outcomes import CALLED, SET_ASIDE, Item
from outbox.envelope.scope import ContextScope, scope_of

Unit = list[Item]
_BatchId = tuple[int, str, ContextScope]


class Part(Unit):
    """A unit that was split from a failed batch.

    Attributes:
        probed: If it is a probe, the batch's other parts. They are postponed if it fails as the batch did.
        follows_probe: It runs after a probe, which has shown that the batch did not fail because of an outage.
    """

    def __init__(self, items: Sequence[Item], *, probed: Sequence[Unit] = (), follows_probe: bool = False) -> None:
        super().__init__(items)
        self.probed = probed
        self.follows_probe = follows_probe


def has_handler(unit: Unit) -> bool:
    """Whether the unit may call the application's code."""
    for item in unit:  # noqa: SIM110 - this runs twice per event, and a generator takes three times as long
        if item.is_runnable or item.on_dead:
            return True
    return False


def plan(items: Sequence[Item]) -> list[Unit]:
    """Return the units in execution order.

    Each event is its own unit, in stream order, except that the events of an `on_batch` handler accumulate, in one
    batch for each scope. A batch runs at the end, or just before another event that has one of its keys, so every key
    keeps its order.
    Jobs that have succeeded without a transaction are recorded together, first. A key's consecutive events that are
    set aside form one unit.
    """
    batches: dict[_BatchId, Unit] = {}
    batch_of_key: dict[str, _BatchId] = {}
    aside: dict[OrderingKey | None, Unit] = {}
    succeeded = [item for item in items if item.stage is CALLED]
    units: list[Unit] = []
    if succeeded:
        units.append(succeeded)
    for item in _leased_in_version_order([item for item in items if item.stage is not CALLED]):
        event = item.event
        if item.stage is SET_ASIDE:
            if item.ordering_key not in aside:
                units.append(aside.setdefault(item.ordering_key, []))
            aside[item.ordering_key].append(item)
            continue
        aside.pop(item.ordering_key, None)
        if event is None or not item.is_runnable:
            units.append([item])
            continue
        if not batches and item.is_single:  # the common case
            units.append([item])
            continue
        # Versions are compared per type, so an ordered catch-all handler gets one type at a time. A kept copy gets
        # both of its types together, and every scope, because it calls no function of the application.
        handler = item.handler
        assert handler is not None
        scope = () if handler.copy else scope_of(event.headers)
        batch_id = id(handler.copy or handler), event.type if item.entity else "", scope
        if event.key is not None and batch_of_key.get(event.key, batch_id) != batch_id:
            batch = batches.pop(batch_of_key[event.key])
            for member in batch:
                batch_of_key.pop(_key(member), None)
            units.append(_sorted_batch(batch))
        if item.is_single or item.ordering_key:
            units.append([item])
        else:
            batches.setdefault(batch_id, []).append(item)
            if event.key is not None:
                batch_of_key[event.key] = batch_id
    return units + [_sorted_batch(batch) for batch in batches.values()]


def _sorted_batch(batch: Unit) -> Unit:
    """Sort by key, so that concurrent batches do not deadlock.

    With `Order.LATEST` the newest version comes first, so that older ones stay stale when a failed batch is split.
    """
    if batch[0].entity:
        batch = sorted(batch, key=lambda item: -item.version)
    return sorted(batch, key=_key)


def _key(item: Item) -> str:
    return (item.event.key or "") if item.event else ""


def _leased_in_version_order(items: Sequence[Item]) -> list[Item]:
    """Sort each entity's leased events by version: they arrive by due time, and would be parked again and again."""
    positions: dict[Entity, list[int]] = defaultdict(list)
    for position, item in enumerate(items):
        if item.leased_retry and (entity := item.entity):
            positions[entity].append(position)
    ordered = list(items)
    for slots in positions.values():
        for slot, source in zip(slots, sorted(slots, key=lambda position: items[position].version), strict=True):
            ordered[slot] = items[source]
    return ordered
