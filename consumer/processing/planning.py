"""Divide deliveries into units. A unit is one transaction and at most one handler call."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from consumer.ledger import Entity
from consumer.processing.outcomes import Item

Unit = list[Item]
_BatchId = tuple[int, str]


def plan(items: Sequence[Item]) -> Iterator[Unit]:
    """Yield the units in execution order.

    Each event is its own unit, in stream order, except that the events of an `on_batch` handler accumulate. A batch
    runs at the end, or just before another event that has one of its keys, so every key keeps its order.
    Jobs that have succeeded without a transaction are recorded together, first.
    """
    batches: dict[_BatchId, Unit] = {}
    batch_of_key: dict[str, _BatchId] = {}
    if succeeded := [item for item in items if item.was_called and item.is_runnable]:
        yield succeeded
        items = [item for item in items if not (item.was_called and item.is_runnable)]
    for item in _leased_in_version_order(items):
        event = item.event
        if event is None or not item.is_runnable:
            yield [item]
            continue
        # Versions are compared per type, so an ordered catch-all handler gets one type at a time.
        batch_id = id(item.handler), event.type if item.entity else ""
        if event.key is not None and batch_of_key.get(event.key, batch_id) != batch_id:
            batch = batches.pop(batch_of_key[event.key])
            for member in batch:
                batch_of_key.pop(_key(member), None)
            yield _sorted_batch(batch)
        if item.is_single or item.ordering_key:
            yield [item]
        else:
            batches.setdefault(batch_id, []).append(item)
            if event.key is not None:
                batch_of_key[event.key] = batch_id
    for batch in batches.values():
        yield _sorted_batch(batch)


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
