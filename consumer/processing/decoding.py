"""Decode a delivery into an item, and check that its handler can take it."""

from __future__ import annotations

from dataclasses import replace

import msgspec

from consumer.handlers import Consumer, Order
from consumer.ledger import KEY_BLOCKED, DeadLetter, Entity, size
from consumer.ledger.versions import SEQUENCE, SHARED
from consumer.processing.failures.on_dead import pending_callback
from consumer.processing.failures.policy import MAX_CALLBACK_STARTS, MAX_ERROR_CHARACTERS, ProcessDied, ProcessingLimits
from consumer.processing.outcomes import IGNORED, INVALID, Cause, Item
from outbox.envelope import Envelope
from outbox.errors import PayloadMismatch, UndecodableEntry
from outbox.text.exceptions import storable
from outbox.text.redaction import redact
from outbox.transport import Delivery

_VERSIONED = (Order.LATEST, Order.NEXT)


def decode(delivery: Delivery, consumer: Consumer, limits: ProcessingLimits) -> Item:
    """Decode a delivery and validate it for its handler."""
    item = Item(delivery)
    try:
        event = delivery.event()
    except UndecodableEntry as error:
        return _invalid(item, "undecodable", str(error))
    if delivery.precedes_start:
        return Item(delivery, event, outcome=IGNORED)
    if item.leased_retry:
        event = msgspec.structs.replace(event, attempt=item.leased_retry.attempts + 1)
    item.event = event
    item.handler = consumer.handler_table.find(event.topic, event.type)
    order = item.handler.order if item.handler else _order_without_handler(event, consumer)
    if event.key is not None:
        _set_scope(item, event, event.key, order, consumer)

    crashes = item.starts - 1
    if item.leased_retry and (letter := item.pending_dead_letter):
        return _awaiting_callback(item, letter, consumer, crashes)
    if crashes >= limits.max_deliveries:
        text = f"process died: delivering this event crashed the worker {crashes} times (CONSUMER_MAX_DELIVERIES)"
        return _invalid(item, "process_died", text, crashes)
    if order is not Order.ANY and event.key is None:
        return _invalid(item, "no_key", f"a handler with {order} needs events with a key")
    if order in _VERSIONED and event.version is None:
        return _invalid(item, "no_version", f"a handler with {order} needs events with a version")
    if order is Order.NEXT and item.version < 1:
        return _invalid(item, "no_version", f"a handler with {order} needs versions starting at 1")

    if event.version is not None and item.handler and item.handler.needs_order:
        item.handler = None
        item.needs_order = True
    elif item.handler:
        try:
            item.event = item.handler.typed(event)
        except PayloadMismatch as error:
            return _invalid(item, "payload", str(error))
    elif not item.leased_retry and not consumer.handler_table.leaves_ledger_row(event.topic, event.type):
        item.outcome = IGNORED  # needs no transaction
    return item


def _order_without_handler(event: Envelope, consumer: Consumer) -> Order:
    """``ignore("*")`` also covers types that take no version. Their events are no steps, and are not invalid."""
    table = consumer.handler_table
    is_numbered = event.key is not None and (event.version or 0) >= 1
    if not is_numbered and table.ignores_as_other(event.topic, event.type):
        return Order.ANY
    return table.order(event.topic, event.type)


def _set_scope(item: Item, event: Envelope, key: str, order: Order, consumer: Consumer) -> None:
    """Note the events among which this one keeps its order."""
    if _keeps_key_order(item, event, consumer):
        item.ordering_key = event.topic, key
    if order is Order.NEXT:
        item.entity = Entity(event.topic, SEQUENCE, key)
    elif order is Order.LATEST and item.handler and item.handler.across_types:
        item.entity = Entity(event.topic, SHARED, key)
        item.sharing_types = consumer.handler_table.sharing_types(event.topic)
    elif order is Order.LATEST:
        item.entity = Entity(event.topic, event.type, key)


def _awaiting_callback(item: Item, letter: DeadLetter, consumer: Consumer, crashes: int) -> Item:
    item.advance(INVALID)
    item.dead_letter = letter
    item.on_dead = pending_callback(consumer, item, letter)
    if crashes >= MAX_CALLBACK_STARTS:
        item.fail(ProcessDied(f"process died {crashes} times in the callback"), Cause.PROCESS)
    return item


def _keeps_key_order(item: Item, event: Envelope, consumer: Consumer) -> bool:
    if item.leased_retry and item.leased_retry.reason == KEY_BLOCKED:  # the handler's order may have changed since
        return True
    if item.handler:
        return item.handler.order is Order.KEY
    # Its future handler may have Order.KEY.
    return consumer.has_key_order and not consumer.handler_table.ignores(event.topic, event.type)


def _invalid(item: Item, reason: str, error: str, attempts: int | None = None) -> Item:
    error = storable(redact(error)[:MAX_ERROR_CHARACTERS])
    letter = DeadLetter(item.delivery, item.event, reason, error, item.delivery.count if attempts is None else attempts)
    if letter.cut:
        letter = replace(letter, error=f"{error}; only the beginning of its {size(item.delivery)} bytes is kept")
    item.advance(INVALID)
    item.dead_letter = letter
    return item
