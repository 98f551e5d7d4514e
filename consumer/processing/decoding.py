"""Decode a delivery into an item, and check that its handler can take it."""

from __future__ import annotations

from dataclasses import replace

import msgspec

from consumer.handlers import Consumer, Order
from consumer.ledger import (
    KEY_BLOCKED,
    DeadLetter,
    Entity,
    size,
)
from consumer.ledger.versions import SEQUENCE, SHARED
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
        event = item.event = delivery.event()
    except UndecodableEntry as error:
        return _invalid(item, "undecodable", str(error))
    if delivery.precedes_start:
        item.outcome = IGNORED
        return item
    if item.leased_retry:
        event = item.event = msgspec.structs.replace(event, attempt=item.leased_retry.attempts + 1)
    handler = item.handler = consumer.handler(event.type)
    if event.key is not None and _keeps_key_order(item, event, consumer):
        item.ordering_key = event.topic, event.key
    order = handler.order if handler else consumer.handler_table.order(event.type)
    if order in _VERSIONED and event.key is not None:
        scope = event.type
        if order is Order.NEXT:
            scope = SEQUENCE
        elif handler and handler.across_types:
            scope = SHARED
            item.sharing_types = consumer.handler_table.sharing_types
        item.entity = Entity(event.topic, scope, event.key)
    starts = item.leased_retry.starts if item.leased_retry else delivery.count
    crashes = starts - 1
    if item.leased_retry and (letter := item.pending_dead_letter):
        item.advance(INVALID)
        item.dead_letter = letter
        item.on_dead = consumer.dead_callback
        if crashes >= MAX_CALLBACK_STARTS:
            item.fail(ProcessDied(f"process died {crashes} times in the callback"), Cause.PROCESS)
        return item
    if crashes >= limits.max_deliveries:
        text = f"process died: delivering this event crashed the worker {crashes} times (CONSUMER_MAX_DELIVERIES)"
        return _invalid(item, "process_died", text, crashes)
    if order is not Order.ANY and event.key is None:
        return _invalid(item, "no_key", f"a handler with {order} needs events with a key")
    if order in _VERSIONED:
        if event.version is None:
            return _invalid(item, "no_version", f"a handler with {order} needs events with a version")
        if order is Order.NEXT and event.version < 1:
            return _invalid(item, "no_version", f"a handler with {order} needs versions starting at 1")
    if handler is None:
        if consumer.ignores(event.type) and not item.leased_retry and not item.entity:
            item.outcome = IGNORED  # needs no transaction
        return item
    try:
        item.event = handler.typed(event)
    except PayloadMismatch as error:
        return _invalid(item, "payload", str(error))
    return item


def _keeps_key_order(item: Item, event: Envelope, consumer: Consumer) -> bool:
    if item.leased_retry and item.leased_retry.reason == KEY_BLOCKED:  # the handler's order may have changed since
        return True
    if item.handler:
        return item.handler.order is Order.KEY
    return consumer.has_key_order and not consumer.ignores(event.type)  # its future handler may have Order.KEY


def _invalid(item: Item, reason: str, error: str, attempts: int | None = None) -> Item:
    error = storable(redact(error)[:MAX_ERROR_CHARACTERS])
    letter = DeadLetter(item.delivery, item.event, reason, error, item.delivery.count if attempts is None else attempts)
    if letter.cut:
        letter = replace(letter, error=f"{error}; only the beginning of its {size(item.delivery)} bytes is kept")
    item.advance(INVALID)
    item.dead_letter = letter
    return item
