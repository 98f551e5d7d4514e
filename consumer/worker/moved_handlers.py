"""Refuse a release from before a split or rename, which would apply the events that the clone applies too.

Two consumers may handle one type with different effects. A worker is therefore refused only if it has the function that
handled a type when the consumer was cloned, the clone handles that type, and one of these holds:

* The consumer's worker that started last had no handler for the type, so the type has moved.
* The worker has all the handlers from before the clone, so it predates the split.
* The clone has started with all of them, as after a rename.

An unfinished clone does not count. It cannot run, and its next attempt copies the consumer again.
"""

from __future__ import annotations

from consumer.handlers import Consumer, Registered
from consumer.handlers.table import CATCH_ALL
from consumer.ledger import Connection
from consumer.ledger.cloning import is_being_cloned, unfinished_clone
from consumer.ledger.pauses import Pauses, list_pauses
from consumer.ledger.splits import HandlerNames, Split, Splits
from outbox.errors import SettingsError


def check_moved_handlers(connection: Connection, consumer: Consumer, schema: str) -> None:
    """Call before `store_handlers`. Raises SettingsError if the consumer has a handler that has moved to its clone."""
    splits = Splits(consumer.name, schema).all(connection)
    for clone in sorted({split.clone for split in splits}):
        if unfinished_clone(clone, Pauses(clone, schema).current(connection)):
            continue
        of_topics = [split for split in splits if split.clone == clone]
        _refuse_moved(consumer, of_topics)
        _refuse_undivided(consumer, clone, of_topics)


def store_handlers(connection: Connection, consumer: Consumer, schema: str) -> None:
    """Call once, after the consumer is registered. A consumer of queues cannot be cloned."""
    if consumer.has_queues:
        return
    splits = Splits(consumer.name, schema)
    # Only a consumer that has a clone needs the privilege to read the pauses.
    if splits.all(connection) and is_being_cloned(consumer.name, list_pauses(connection, schema)):
        return  # the next attempt must copy the handlers from before the split
    handlers = {topic: _handler_names(consumer, topic) for topic in consumer.topics}
    splits.store_handlers(connection, handlers)


def _refuse_moved(consumer: Consumer, splits: list[Split]) -> None:
    for split in splits:
        if types := [type for type in _shared_types(consumer, split) if not _find(split.remaining, type)]:
            raise SettingsError(
                f"consumer {consumer.name}: this release still handles {', '.join(map(repr, types))}, which moved to "
                f"its clone {split.clone}, so both would apply each event. Deploy a release that ignores what has "
                f"moved. If a handler's effect differs from that in {split.clone}, rename its function"
            )


def _refuse_undivided(consumer: Consumer, clone: str, splits: list[Split]) -> None:
    worker_has_all = all(_has_all(_handler_names(consumer, split.topic), split.before) for split in splits)
    clone_has_all = all(split.has_clone_started and _has_all(split.of_clone, split.before) for split in splits)
    if (worker_has_all or clone_has_all) and any(_shared_types(consumer, split) for split in splits):
        raise SettingsError(
            f"consumer {consumer.name}: this release or its clone {clone} has every handler from before the clone, so "
            f"both would apply each event. After a rename, run only {clone}. After a split, deploy releases in which "
            "each consumer ignores the other's types. If a handler's effect has changed, rename its function"
        )


def _has_all(names: HandlerNames, before: HandlerNames) -> bool:
    """Return whether `names` has at most added to `before`. An exception to a catch-all handler is not an addition."""
    if not before.items() <= names.items():
        return False
    return all(_find(before, type) in (None, name) for type, name in names.items())


def _shared_types(consumer: Consumer, split: Split) -> list[str]:
    """Return the types that the clone handles, and for which the consumer still has its function from before."""
    own = _handler_names(consumer, split.topic)
    shared = []
    for type in sorted({*own, *split.of_clone}):
        name = _find(own, type)
        is_from_before = name is not None and name == _find(split.before, type)
        if is_from_before and _find(split.of_clone, type):
            shared.append(type)
    return shared


def _find(names: HandlerNames, type: str) -> str | None:
    return names.get(type, names.get(CATCH_ALL))


def _handler_names(consumer: Consumer, topic: str) -> HandlerNames:
    if topic not in consumer.topics:
        return {}
    table = consumer.handler_table
    types = {type for its_topic, type in (*table.entries, *table.ignored) if its_topic in (topic, None)}
    return {type: _name_of(table.find(topic, type)) for type in types}


def _name_of(handler: Registered | None) -> str | None:
    """A kept copy has none, because it runs no function of the application."""
    if handler is None or handler.copy:
        return None
    named = handler.function if hasattr(handler.function, "__qualname__") else type(handler.function)
    return f"{named.__module__}.{named.__qualname__}"
