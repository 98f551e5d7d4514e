"""Validate the arguments of `Consumer` and its decorators. Each `check_` function raises `SettingsError`."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from typing import Any

from consumer.handlers.options import DAY_SECONDS, Order, Retry
from consumer.handlers.signatures import check_context_function
from consumer.handlers.table import CATCH_ALL, HandlerTable
from outbox.envelope import MAX_NAME, QUEUE_PREFIX, check_topic, is_queue
from outbox.envelope.event_type import EventType
from outbox.errors import InvalidEvent, SettingsError
from outbox.loggers import Logger
from outbox.postgres.drivers import is_instance
from outbox.transport import CONSUMER_NAME

_log = Logger("consumer.handlers")

_DATABASE_CLASSES = (
    ("sqlalchemy", "Engine"),
    ("sqlalchemy.orm", "sessionmaker"),
    ("sqlalchemy.orm", "scoped_session"),
    ("sqlalchemy.ext.asyncio", "AsyncEngine"),
    ("sqlalchemy.ext.asyncio", "async_sessionmaker"),
    ("sqlalchemy.ext.asyncio", "async_scoped_session"),
    ("flask_sqlalchemy", "SQLAlchemy"),
)


def check_name(name: str) -> None:
    if not isinstance(name, str) or not CONSUMER_NAME.fullmatch(name):
        raise SettingsError(f"consumer name: must match {CONSUMER_NAME.pattern}, got {name!r}")


def check_sources(consumer: str, topics: Iterable[str] | None, queues: Iterable[str] | None) -> tuple[str, ...]:
    """Return the distinct topics, or the distinct queues with their prefix, or nothing if both are omitted."""
    if topics is None and queues is None:
        return ()
    for argument, given in (("topics", topics), ("queues", queues)):
        if isinstance(given, str):
            raise SettingsError(f"{argument}: must be a list of {argument}, not one string")
    topics = list(topics or ())
    queues = list(queues or ())
    if topics and queues:
        raise SettingsError(
            f"consumer {consumer}: has topics or queues, not both; create another Consumer for the queues"
        )
    try:
        given = [f"{QUEUE_PREFIX}{queue}" for queue in queues] or topics
        names = tuple(dict.fromkeys(check_topic(name) for name in given))
    except InvalidEvent as error:
        raise SettingsError(f"{'queues' if queues else 'topics'}: each name {error.rule}") from None
    if not names:
        raise SettingsError(f"consumer {consumer}: needs at least one topic or queue, but the list is empty")
    if not queues and any(map(is_queue, names)):
        raise SettingsError(f"topics: a name refers to a queue; use queues=[…] and omit the prefix {QUEUE_PREFIX}")
    return names


def check_start(start: str | None, *, has_queues: bool) -> None:
    if start not in (None, "earliest", "latest"):
        raise SettingsError(f'start: must be "earliest", "latest" or None, got {start!r}')
    if start and has_queues:
        raise SettingsError("start: applies only to topics; a queue keeps its jobs until a consumer runs them")


def check_method(consumer: str, method: str, *, has_queues: bool) -> None:
    """Require `on` or `on_batch` for a consumer of topics, and any other method for a consumer of queues."""
    if (method in ("on", "on_batch")) == has_queues:
        raise SettingsError(
            f"consumer {consumer}: {method} is for consumers of {'topics' if has_queues else 'queues'}"
            + ("; use job for queues" if has_queues else "; use on or on_batch for topics, or pass queues=[…]")
        )


def check_own_queue(consumer: str, queue: str | None, topics: tuple[str, ...]) -> str:
    """Return one of a consumer's queues, by default the first."""
    queues = [topic.removeprefix(QUEUE_PREFIX) for topic in topics]
    if queue is not None and queue not in queues:
        raise SettingsError(f"consumer {consumer}: queue must be one of {', '.join(queues)}, got {queue!r}")
    return queue or queues[0]


def check_job_type(consumer: str, method: str, function: object, type: str | None) -> str:
    """Return the job type of a task or periodic job, by default its function's name."""
    if hasattr(function, "enqueue") and not callable(function):
        raise SettingsError(
            f"consumer {consumer}: {method} cannot decorate a Django task: write a function that enqueues it"
        )
    if not callable(function):
        raise SettingsError(f"consumer {consumer}: {method} decorates a function; to name its job type, use type=…")
    name: str = getattr(function, "__name__", "") if type is None else type
    if name in ("", CATCH_ALL) or not str(name).isprintable():
        raise SettingsError(f"consumer {consumer}: {method} needs the name of one job type: pass type=…")
    return name


def check_order(consumer: str, order: Order, across_types: object, external_versions: object) -> None:
    if not isinstance(order, Order):
        raise SettingsError(
            f"consumer {consumer}: order must be Order.ANY, Order.KEY, Order.LATEST or Order.NEXT, got {order!r}"
        )
    if not isinstance(across_types, bool | None):
        raise SettingsError(f"consumer {consumer}: across_types must be True or False, got {across_types!r}")
    if across_types is not None and order is not Order.LATEST:
        raise SettingsError(f"consumer {consumer}: across_types needs order=Order.LATEST, got {order}")
    if not isinstance(external_versions, bool):
        raise SettingsError(f"consumer {consumer}: external_versions must be True or False, got {external_versions!r}")
    if external_versions and order is not Order.LATEST:
        raise SettingsError(f"consumer {consumer}: external_versions needs order=Order.LATEST, got {order}")


def check_version_scopes(consumer: str, table: HandlerTable) -> None:
    """Require ``across_types`` where it makes a difference. Call it once all handlers are registered."""
    if types := table.types_with_unstated_scope():
        raise SettingsError(
            f"consumer {consumer}: the Order.LATEST handlers of {', '.join(map(repr, types))} must state across_types, "
            "because a late update could undo a newer event of another type, such as a deletion. Pass "
            "across_types=True to share one version per key, or across_types=False if the types are independent"
        )


def check_ignored_order(consumer: str, order: Order, *, has_queues: bool) -> None:
    if order not in (Order.ANY, Order.NEXT):
        raise SettingsError(f"consumer {consumer}: the order of ignore must be Order.ANY or Order.NEXT, got {order}")
    if order is Order.NEXT and has_queues:
        raise SettingsError(f"consumer {consumer}: ignore cannot use Order.NEXT, because jobs have no order")


def check_called(consumer: str, method: str, type: object) -> None:
    """Refuse a payload's class, and a decorator without parentheses, which receives the function as the type."""
    if inspect.isclass(type) and method != "job":
        raise SettingsError(
            f"consumer {consumer}: {method} needs an event type, not the class {type.__name__}: declare "
            f'outbox.EventType("the-topic", "the.type", {type.__name__}), and pass that'
        )
    if inspect.isroutine(type):
        kind = "job" if method == "job" else "event"
        raise SettingsError(
            f"consumer {consumer}: {method} needs the {kind} type that {type.__name__} handles: "
            f'write .{method}("the.type") instead of .{method}'
        )


def check_type(consumer: str, type: str) -> None:
    if not isinstance(type, str) or not 1 <= len(type) <= MAX_NAME:
        raise SettingsError(f"consumer {consumer}: an event type has 1 to {MAX_NAME} characters, got {type!r}")


def check_timeout(consumer: str, seconds: object) -> None:
    if not (isinstance(seconds, int | float) and 0 < seconds <= DAY_SECONDS):
        raise SettingsError(
            f"consumer {consumer}: timeout_seconds must be more than 0 and at most a day (86,400), is {seconds!r}"
        )


def check_retry(consumer: str, retry: Retry | None) -> Retry | None:
    if retry is not None and not isinstance(retry, Retry):
        raise SettingsError(f"consumer {consumer}: retry must be a Retry, got {retry!r}")
    return retry


def check_hook(
    consumer: str, method: str, existing: object, function: Any, parameters: tuple[str, ...], *, allow_async: bool
) -> None:
    """Check the signature of an `around` or `lifespan` function, and that there is no `existing` one."""
    try:
        if existing is not None:
            raise SettingsError("is the second one; a consumer has only one, so combine them")
        check_context_function(function, parameters, allow_async=allow_async)
    except SettingsError as error:
        name = getattr(function, "__qualname__", function)
        raise SettingsError(f"consumer {consumer}: the {method} function, {name}, {error}") from None


def warn_of_pattern(consumer: str, type: str | EventType) -> None:
    """Warn instead of raising, because an asterisk is valid in an event type."""
    if isinstance(type, str) and "*" in type and type != CATCH_ALL:
        _log.warning(
            "consumer %s: %r is not a pattern and matches only events of exactly that type. Name each type, or "
            'handle or ignore "*", which stands for all other types',
            consumer, type, extra={"action": "type_pattern"},
        )  # fmt: skip


def is_database(value: object) -> bool:
    """Return whether it is one of the SQLAlchemy objects that ``Consumer(database=…)`` takes."""
    return any(is_instance(value, module, name) for module, name in _DATABASE_CLASSES)


def check_database_type(consumer: str, database: object) -> None:
    """Check only the type. `consumer.processing.lending` reads the value at startup."""
    if database is None:
        return
    is_alias = isinstance(database, str) and database and "://" not in database and "=" not in database
    if not (is_alias or is_database(database)):
        given = "a URL or an empty string" if isinstance(database, str) else type(database).__name__
        raise SettingsError(
            f"consumer {consumer}: database must be the application's SQLAlchemy engine, sessionmaker or scoped "
            f'session, Flask-SQLAlchemy\'s db, or a Django alias such as "default", not {given}'
        )


def check_transaction(consumer: str, transaction: object) -> None:
    if not isinstance(transaction, bool | None):
        raise SettingsError(f"consumer {consumer}: transaction must be True, False or None, got {transaction!r}")
