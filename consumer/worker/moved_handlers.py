"""Refuse a release from before a split, which would apply the events that the consumer's clone applies too.

Two consumers may handle one type with different effects. A handler therefore counts as moved only if all of these hold:

* The consumer had that function for the type when it was cloned.
* A worker of the consumer has since started without a handler for the type, and is the last that has started.
* The clone has a handler for the type.
"""

from __future__ import annotations

from consumer.handlers import Consumer, Registered
from consumer.handlers.table import CATCH_ALL
from consumer.ledger import Connection
from consumer.ledger.splits import HandlerNames, Split, Splits
from outbox.errors import SettingsError


def check_moved_handlers(connection: Connection, consumer: Consumer, schema: str) -> None:
    """Call before `store_handlers`. Raises SettingsError if the consumer has a handler that has moved to its clone."""
    for split in Splits(consumer.name, schema).all(connection):
        if split.topic not in consumer.topics:
            continue
        if types := _moved_types(split, _handler_names(consumer, split.topic)):
            raise SettingsError(
                f"consumer {consumer.name}: this release still handles {', '.join(map(repr, types))}, which moved to "
                f"its clone {split.clone}, so both would apply each event. Deploy a release that ignores what has "
                f"moved. If a handler's effect differs from that in {split.clone}, rename its function"
            )


def store_handlers(connection: Connection, consumer: Consumer, schema: str) -> None:
    """Call once, after the consumer is registered. A consumer of queues cannot be cloned."""
    if not consumer.has_queues:
        handlers = {topic: _handler_names(consumer, topic) for topic in consumer.topics}
        Splits(consumer.name, schema).store_handlers(connection, handlers)


def _moved_types(split: Split, own: HandlerNames) -> list[str]:
    moved = []
    for type in sorted({*own, *split.of_clone}):
        name = _find(own, type)
        is_from_before = name is not None and name == _find(split.before, type)
        if is_from_before and _find(split.of_clone, type) and not _find(split.remaining, type):
            moved.append(type)
    return moved


def _find(names: HandlerNames, type: str) -> str | None:
    return names.get(type, names.get(CATCH_ALL))


def _handler_names(consumer: Consumer, topic: str) -> HandlerNames:
    table = consumer.handler_table
    types = {type for its_topic, type in (*table.entries, *table.ignored) if its_topic in (topic, None)}
    return {type: _name_of(table.find(topic, type)) for type in types}


def _name_of(handler: Registered | None) -> str | None:
    """A kept copy has none, because it runs no function of the application."""
    if handler is None or handler.copy:
        return None
    named = handler.function if hasattr(handler.function, "__qualname__") else type(handler.function)
    return f"{named.__module__}.{named.__qualname__}"
