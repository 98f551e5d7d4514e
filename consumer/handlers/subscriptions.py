"""Check that a consumer reads the topics of what it handles and ignores. Each `check_` raises `SettingsError`.

A consumer either lists its topics, or derives them from its declarations and kept copies (`HandlerTable.topics`).
Derived topics cannot change once a worker has started, because it would never read the new one.
"""

from __future__ import annotations

from consumer.handlers.definition import Definition
from consumer.handlers.table import CATCH_ALL
from consumer.handlers.validation import check_called, check_type
from outbox.envelope.event_type import EventType
from outbox.errors import SettingsError


def check_handled(definition: Definition, handled: str | EventType) -> None:
    """Check what is given to a decorator or to `ignore`."""
    consumer = definition.name
    if isinstance(handled, str):
        check_type(consumer, handled)
    elif not isinstance(handled, EventType):
        raise SettingsError(
            f"consumer {consumer}: an event type is one string or one outbox.EventType, not {type(handled).__name__}; "
            "to handle several types with one function, decorate it once for each"
        )
    elif definition.has_queues:
        raise SettingsError(f"consumer {consumer}: reads queues, but an EventType belongs to a topic; use task or job")
    elif remedy := unread_topic_remedy(definition, handled.topic):
        raise SettingsError(
            f"consumer {consumer}: does not read {handled.topic!r}, the topic of {handled.type!r}; {remedy}"
        )


def unread_topic_remedy(consumer: Definition, topic: str) -> str | None:
    """Return what to do if a consumer neither reads a topic nor can subscribe to it, and otherwise None."""
    if topic in consumer.topics:
        return None
    if not consumer.handler_table.derives_topics:
        return "add it to topics=[…]"
    if consumer.has_started:
        return "a worker has already started without it, so import this module earlier, or pass topics=[…]"
    return None


def check_topic_is_known(consumer: Definition, handled: str | EventType) -> None:
    """Refuse a handler whose topic the consumer cannot derive, because its events might never be read."""
    if isinstance(handled, str) and consumer.handler_table.derives_topics:
        raise SettingsError(
            f"consumer {consumer.name}: the handler of {handled!r} names no topic; pass topics=[…] to the Consumer, "
            "or register the handler with an outbox.EventType"
        )


def check_ignored(consumer: Definition, ignored: str | EventType) -> None:
    check_called(consumer.name, "ignore", ignored)
    check_handled(consumer, ignored)
    if ignored == CATCH_ALL and consumer.has_queues:
        raise SettingsError(
            f'consumer {consumer.name}: ignore("*") applies only to topics, because it would discard the jobs of a '
            "task or schedule that a newer release adds; name each job type to ignore"
        )


def check_subscriptions(consumer: Definition) -> None:
    """Call it once all handlers are registered."""
    if not consumer.topics:
        raise SettingsError(
            f"consumer {consumer.name}: reads nothing, because it has no topics, no queues and no handler of an "
            "EventType. Import the modules that define its handlers, or pass topics=[…] or queues=[…]"
        )
    if consumer.handler_table.ignores_others:
        _check_has_handler(consumer)
        _check_no_pattern(consumer)
    if types := consumer.handler_table.types_with_unknown_sequence():
        raise SettingsError(
            f'consumer {consumer.name}: ignore("*") must count the versions that it skips in a topic with Order.NEXT, '
            f"but {', '.join(map(repr, types))} could belong to any of its topics. Register each with an EventType, or "
            'write ignore("*", order=Order.NEXT) if the versions of every topic are consecutive'
        )


def _check_has_handler(consumer: Definition) -> None:
    if not consumer.handler_table.entries:
        raise SettingsError(
            f'consumer {consumer.name}: has no handlers, so ignore("*") would skip every event. Import the modules '
            "that define its handlers. If it is meant to skip everything, name each type to ignore"
        )


def _check_no_pattern(consumer: Definition) -> None:
    """Without ``ignore("*")``, the events that a pattern was meant to match are parked, so a warning is enough."""
    for topic, type in consumer.handler_table.entries:
        if topic is None and "*" in type:
            raise SettingsError(
                f'consumer {consumer.name}: {type!r} is not a pattern, so ignore("*") would skip the events that it '
                "seems to match. Register each type. If a type really has this name, declare it as an EventType"
            )
