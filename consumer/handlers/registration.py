"""Add a handler, a kept copy or the ``on_dead`` callback to a consumer. `Consumer` documents the arguments."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from consumer.copies.definition import KeptCopy
from consumer.handlers.arguments import Arguments
from consumer.handlers.dead_callback import DeadCallback
from consumer.handlers.decorator_types import Callback, F
from consumer.handlers.definition import Definition
from consumer.handlers.options import Order, Retry
from consumer.handlers.subscriptions import check_handled, check_topic_is_known, unread_topic_remedy
from consumer.handlers.table import CATCH_ALL, Registered
from consumer.handlers.validation import (
    check_called,
    check_method,
    check_order,
    check_retry,
    check_sources,
    check_timeout,
    check_type,
    warn_of_pattern,
)
from outbox.envelope.event_type import EventType
from outbox.errors import SettingsError


def handler_decorator(
    consumer: Definition,
    method: str,
    type: str | EventType,
    retry: Retry | None,
    timeout_seconds: float | None,
    *,
    order: Order | None = None,
    across_types: bool | None = None,
    external_versions: bool = False,
    raw: bool = False,
    transaction: bool | None = True,
    payload: Arguments | None = None,
) -> Callable[[F], F]:
    """Check the options of the decorator named `method`, and return the function that registers its handler."""
    check_called(consumer.name, method, type)
    check_handled(consumer, type)
    check_method(consumer.name, method, has_queues=consumer.has_queues)
    check_topic_is_known(consumer, type)
    # Jobs have no order, and a catch-all handler cannot know which types it will receive.
    needs_order = order is None and not consumer.has_queues and type != CATCH_ALL
    order = Order.ANY if order is None else order
    check_order(consumer.name, order, across_types, external_versions)
    if timeout_seconds is not None:
        check_timeout(consumer.name, timeout_seconds)
    warn_of_pattern(consumer.name, type)
    retry = check_retry(consumer.name, retry) or consumer.retry

    def register(function: F) -> F:
        handler = Registered(
            function,
            order=order,
            needs_order=needs_order,
            across_types=across_types,
            external_versions=external_versions,
            raw=raw,
            batch=method == "on_batch",
            retry=retry,
            timeout_seconds=timeout_seconds,
            payload=payload,
        )
        consumer.handler_table.add(
            type,
            handler,
            consumer.wrapper,
            transaction=transaction,
            has_database=consumer.database is not None,
        )
        return function

    return register


def dead_callback_decorator(
    consumer: Definition, *, raw: bool, timeout_seconds: float
) -> Callable[[Callback], Callback]:
    check_timeout(consumer.name, timeout_seconds)  # without a limit, a hanging callback would hold up the dead letter

    def register(function: Callback) -> Callback:
        if consumer.dead_callback:
            raise SettingsError(f"consumer {consumer.name}: already has an on_dead callback")
        try:
            callback = DeadCallback(function, raw=raw, timeout_seconds=timeout_seconds)
        except SettingsError as error:
            raise SettingsError(f"consumer {consumer.name}: the on_dead callback {error}") from None
        consumer.dead_callback, callback.around = callback, consumer.wrapper
        return function

    return register


def add_copy(
    consumer: Definition,
    method: Callable[..., object],
    table: object,
    topic: str,
    type: str,
    columns: Iterable[str] | None,
) -> None:
    """Bind a copy to its events. It has no function of the application's, so `method` stands in for one."""
    with _explaining_copy(consumer):
        copy = KeptCopy.of(table, topic, type, columns, consumer.copies)
        if remedy := unread_topic_remedy(consumer, topic):
            raise SettingsError(f"the consumer does not read topic {topic!r}; {remedy}")
        if topic not in consumer.topics:
            check_sources(consumer.name, [topic], None)
        copy.check_beside(consumer.copies)
    for each in copy.types:
        check_type(consumer.name, each)
    handler = Registered(method, batch=True, retry=consumer.retry, copy=copy)
    with _explaining_copy(consumer):
        consumer.handler_table.bind(topic, copy.types, handler)
    consumer.copies.append(copy)


@contextmanager
def _explaining_copy(consumer: Definition) -> Iterator[None]:
    try:
        yield
    except SettingsError as error:
        raise SettingsError(f"consumer {consumer.name}: keep_copy: {error}") from None
