"""A consumer's handlers by topic and event type."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

from consumer.copies.definition import KeptCopy
from consumer.handlers.options import Order, Retry
from consumer.handlers.parameter_order import check_parameter_order
from consumer.handlers.payload_digests import digest_key, payload_digests
from consumer.handlers.signatures import is_asynchronous, payload_of, session_class, takes_session
from outbox.envelope import Envelope
from outbox.envelope.event_type import EventType
from outbox.envelope.payload_types import Payload
from outbox.errors import SettingsError
from outbox.text.spelling import closest_name

Wrapper = Callable[[Any, Any], Iterator[object] | AbstractContextManager[object]]

#: Stands for every type that has no registration of its own, in a catch-all handler or in `Consumer.ignore`.
CATCH_ALL = "*"
#: Cached, because a whole backlog may have one unknown type.
_similar_type = lru_cache(maxsize=256)(closest_name)
#: As in ``order.placed.v2``. It affects only advice.
_VERSION_SUFFIX = re.compile(r"[._-]v\d+$")
#: Neither default is safe: one repeats a job's commits, and the other undoes its record of the mail that it has sent.
_STATE_TRANSACTION = (
    "takes only the job, and the consumer has a database, so job(…) must state whether it runs in a transaction. Pass "
    "transaction=True to commit its writes once, when it returns, or transaction=False to make each commit permanent "
    "at once, although a retry then repeats it"
)


@dataclass(frozen=True, slots=True)
class Registered:
    """A handler and its options.

    Attributes:
        payload: The payload type from its declaration or its annotation.
        session_class: The annotation of its session, if that is a class.
        transactional: False for a job handler that runs without a transaction.
        takes_session: False if the function takes only the event.
        around: The consumer's wrapper.
        across_types: See `Consumer.on`. None if it was not stated.
        external_versions: See `Consumer.on`.
        order_advice: A sentence, if the function's parameters seem to be in the wrong order.
        needs_order: `order` is only the default, so events with a version are parked.
        copy: The kept copy whose changes it applies. The worker then calls no code of the application.
    """

    function: Callable[..., object]
    order: Order = Order.ANY
    raw: bool = False
    batch: bool = False
    retry: Retry = field(default_factory=Retry)
    timeout_seconds: float | None = None
    asynchronous: bool = False
    payload: Payload | None = None
    session_class: type | None = None
    transactional: bool = True
    around: Wrapper | None = None
    takes_session: bool = True
    across_types: bool | None = None
    external_versions: bool = False
    order_advice: str | None = None
    needs_order: bool = False
    copy: KeptCopy | None = None

    def call(self, argument: object, session: object) -> object:
        """Call `function`. A worker uses `arguments` instead, which saves this frame."""
        return self.function(*self.arguments(argument, session))

    def arguments(self, event: object, session: object) -> tuple[object, ...]:
        """Return those of the two that `function` takes."""
        return (event, session) if self.takes_session else (event,)

    def typed(self, event: Envelope) -> Envelope:
        """Return the event with its payload converted to the annotated type.

        Raises:
            PayloadMismatch: The payload does not match that type.
        """
        return self.payload.typed(event) if self.payload else event


class HandlerTable:
    """The handled and ignored types of one consumer.

    A kept copy or an `EventType` binds a type to one topic. A type that is given as a string is unbound, and its topic
    is None. An event is handled or ignored as the binding of its topic and type says, or else as its unbound type is.
    Failing both, the catch-all handler receives it, or ``ignore("*")`` skips it.

    Attributes:
        topics: The topics that the consumer lists, or else those of the bindings so far.
        derives_topics: The consumer lists none.
        handlers: By type, and then by topic.
        entries: The same handlers by topic and type, for iteration. `find` is faster without a tuple.
        ignored: By topic and type, the order of ignored events. With `Order.NEXT`, each is a step in a sequence.
        declarations: By topic and type, those of the handled and the ignored types.
    """

    def __init__(self, consumer_name: str, topics: Sequence[str]) -> None:
        self._name = consumer_name
        self.topics = tuple(topics)
        self.derives_topics = not topics
        self.handlers: dict[str, dict[str | None, Registered]] = {}
        self.entries: dict[tuple[str | None, str], Registered] = {}
        self.ignored: dict[tuple[str | None, str], Order] = {}
        self.declarations: dict[tuple[str, str], EventType] = {}
        self._sequenced_topics: set[str | None] = set()  # those of the registrations with `Order.NEXT`
        self._sharing_types: dict[str, list[str]] = {}
        self._digests: dict[str, str] = {}

    def add(
        self,
        handled: str | EventType,
        handler: Registered,
        wrapper: Wrapper | None,
        *,
        transaction: bool | None,
        has_database: bool = False,
    ) -> None:
        """Store a handler, completed with the options that its function's signature determines.

        Args:
            transaction: Whether it runs in a transaction. If None, it does if it takes a session.
            has_database: The consumer has ``database``, so a function without a session must state `transaction`.

        Raises:
            SettingsError: The type is already handled or ignored, or the signature is invalid.
        """
        topic, type = topic_and_type(handled)
        declaration = handled if isinstance(handled, EventType) else None
        self._check_unhandled(topic, type, "call both from one function, or register one on a second Consumer")
        if (topic, type) in self.ignored:
            raise SettingsError(f"consumer {self._name}: {type!r} is ignored; to handle it, remove it from ignore(…)")
        function = handler.function
        subject = f"the handler of {type!r}, {_name_of(function)},"
        try:
            has_session = takes_session(function, optional=transaction is False)
            transactional = has_session if transaction is None else transaction
            if has_session and not transactional:
                raise SettingsError("takes a session, but has transaction=False: take only the job")
            if handler.raw and not has_session:
                raise SettingsError("takes only the event or job, so raw=True has no effect: take a connection too")
            if has_database and transaction is None and not has_session:
                raise SettingsError(_STATE_TRANSACTION)
            asynchronous = is_asynchronous(function, handler.raw, transactional)
            order_problem = check_parameter_order(function, ["event"], has_session=has_session)
            payload = handler.payload or payload_of(function, handler.batch, has_session, declaration)
        except SettingsError as error:
            raise SettingsError(f"consumer {self._name}: {subject} {error}") from error.__cause__
        completed = replace(
            handler,
            asynchronous=asynchronous,
            payload=payload,
            session_class=session_class(function),
            transactional=transactional,
            takes_session=has_session,
            around=wrapper,
            order_advice=order_problem and f"{subject} {order_problem}",
        )
        self._store(topic, type, completed)
        self._declare(handled)

    def bind(self, topic: str, types: Sequence[str], handler: Registered) -> None:
        """Store a kept copy's handler.

        Raises:
            SettingsError: A type is declared for that topic, or it is unbound and no other topic would remain for it.
        """
        for type in types:
            is_displaced = type in self.unbound_types() and self._is_bound_everywhere(type, topic)
            if is_displaced or (topic, type) in self.declarations:
                raise SettingsError(
                    f"{type!r} already has a handler or is ignored; remove it, or use a second consumer"
                )
        for type in types:
            self._store(topic, type, handler)

    def _store(self, topic: str | None, type: str, handler: Registered) -> None:
        self.handlers.setdefault(type, {})[topic] = handler
        self.entries[topic, type] = handler
        self._subscribe(topic, handler.order)
        self._digests = {}
        self._sharing_types = {}

    def _subscribe(self, topic: str | None, order: Order) -> None:
        if topic is not None and topic not in self.topics:
            self.topics = tuple(sorted((*self.topics, topic)))  # the same whatever the order of imports
        if order is Order.NEXT:
            self._sequenced_topics.add(topic)

    def _declare(self, handled: str | EventType) -> None:
        if isinstance(handled, EventType):
            self.declarations[handled.topic, handled.type] = handled

    def _is_bound_everywhere(self, type: str, new_topic: str | None = None) -> bool:
        """Return whether no topic remains for the unbound type. A later registration may add a derived topic."""
        bound = {new_topic, *self.handlers.get(type, ())}
        return not self.derives_topics and bound.issuperset(self.topics)

    def _check_unhandled(self, topic: str | None, type: str, remedy: str) -> None:
        """Raise SettingsError if another registration would take the events of a new one, or lose its own to it."""
        existing = self.entries.get((topic, type))
        if existing and not existing.copy:
            owner = _name_of(existing.function)
            raise SettingsError(f"consumer {self._name}: {type!r} already has a handler, {owner}; {remedy}")
        if topic is None:
            is_mixed = bool(self._declared_topics(type))
        else:
            is_mixed = type in self.unbound_types()
        if is_mixed:
            raise SettingsError(
                f"consumer {self._name}: {type!r} is registered both as a string, which matches every topic, and as an "
                "EventType; keep one of them, or use an EventType for each topic"
            )
        if existing or self._is_bound_everywhere(type):
            raise SettingsError(
                f"consumer {self._name}: {type!r} already has a handler, a kept copy; use a second Consumer"
            )

    def _declared_topics(self, type: str) -> list[str]:
        return [topic for topic, declared in self.declarations if declared == type]

    def ignore(self, ignored: str | EventType, order: Order) -> None:
        """Mark a type as ignored. Raises SettingsError if it has a handler."""
        key = topic_and_type(ignored)
        self._check_unhandled(*key, "remove that handler, or do not ignore the type")
        if self.ignored.get(key) is not Order.NEXT:
            self.ignored[key] = order
        self._subscribe(key[0], order)
        self._declare(ignored)

    def wrap(self, wrapper: Wrapper) -> None:
        """Apply a wrapper to the handlers that are already stored."""
        for (topic, type), handler in self.entries.items():
            self._store(topic, type, replace(handler, around=wrapper))

    def unbound_types(self) -> list[str]:
        """Return the types that are handled or ignored whatever their topic, because they were given as strings."""
        return [type for topic, type in (*self.entries, *self.ignored) if topic is None]

    def bound_types(self) -> list[tuple[str, str]]:
        """Return the topic and type of each binding, whether it is handled or ignored."""
        return [(topic, type) for topic, type in (*self.entries, *self.ignored) if topic is not None]

    def ignored_types(self) -> set[str]:
        """Return the ignored types, except those that a handler of the application receives in another topic."""
        types = {type for _, type in self.ignored}
        found = [(type, self.find(topic, type)) for type in types for topic in self.topics]
        return types - {type for type, handler in found if handler and not handler.copy}

    def sharing_types(self, topic: str) -> list[str]:
        """Return the types whose handlers in a topic have ``across_types``."""
        if topic not in self._sharing_types:
            handlers = self._handlers_in(topic)
            self._sharing_types[topic] = [type for type, handler in handlers.items() if handler.across_types]
        return self._sharing_types[topic]

    def _handlers_in(self, topic: str) -> dict[str, Registered]:
        """Return, by type, the application's handlers that are unbound or are bound to a topic."""
        return {
            type: handler
            for (its_topic, type), handler in self.entries.items()
            if its_topic in (None, topic) and not handler.copy
        }

    def find(self, topic: str | None, type: str) -> Registered | None:
        """Return the handler of an event. Without a topic, only unbound handlers match."""
        by_topic = self.handlers.get(type)
        if by_topic is not None:
            if topic in by_topic:
                return by_topic[topic]
            if None in by_topic:
                return by_topic[None]
        if CATCH_ALL not in self.handlers or self._ignored_order(topic, type) is not None:
            return None
        return self.handlers[CATCH_ALL][None]

    def ignores(self, topic: str, type: str) -> bool:
        return self._ignored_order(topic, type) is not None and topic not in self.handlers.get(type, ())

    def is_step(self, topic: str | None, type: str) -> bool:
        """Return whether a type is ignored with `Order.NEXT`."""
        return self._ignored_order(topic, type) is Order.NEXT

    def _ignored_order(self, topic: str | None, type: str) -> Order | None:
        if not self.ignores_as_other(topic, type):
            return self.ignored.get((topic, type), self.ignored.get((None, type)))
        # A key has one sequence, which would stop at the first version that is skipped without being counted.
        return Order.ANY if self._sequenced_topics.isdisjoint((topic, None)) else Order.NEXT

    @property
    def ignores_others(self) -> bool:
        """Whether the consumer has ``ignore("*")``."""
        return (None, CATCH_ALL) in self.ignored

    def ignores_as_other(self, topic: str | None, type: str) -> bool:
        """Return whether ``ignore("*")`` is what skips a type.

        It covers only the consumer's topics. A retry from another topic may belong to a release that reads that topic.
        """
        if not self.ignores_others or topic not in self.topics:
            return False
        is_named = any(key in self.entries or key in self.ignored for key in ((topic, type), (None, type)))
        return type == CATCH_ALL or not is_named

    def types_with_unknown_sequence(self) -> list[str]:
        """Return the unbound `Order.NEXT` types, if ``ignore("*")`` cannot tell in which topic it must count steps."""
        if len(self.topics) < 2 or self.ignored.get((None, CATCH_ALL)) is not Order.ANY:
            return []
        orders = {key: handler.order for key, handler in self.entries.items()} | self.ignored
        return [type for (topic, type), order in orders.items() if topic is None and order is Order.NEXT]

    def leaves_ledger_row(self, topic: str, type: str) -> bool:
        """An ignored event has no ledger row, unless it is a step. An event that awaits a handler has one."""
        return self.is_step(topic, type) or not self.ignores(topic, type)

    def payload_digests(self) -> dict[str, str]:
        """Return each payload type's digest by `digest_key`. Annotations may be unresolved before a worker starts."""
        if not self._digests:
            payloads = [(digest_key(topic, type), handler.payload) for (topic, type), handler in self.entries.items()]
            self._digests = payload_digests(payloads)
        return self._digests

    def spelling_advice(self, type: str) -> str | None:
        """Return a clause that names a registration which resembles an unknown type, or None if there is none."""
        if topics := self._declared_topics(type):
            return f"check the topic, because the consumer's EventType for it has the topic {topics[0]!r}"
        if type in self.handlers:  # a kept copy has it in another topic
            return None
        similar = _similar_type(type, frozenset(self.types()))
        if similar and _VERSION_SUFFIX.sub("", similar) == _VERSION_SUFFIX.sub("", type):
            return f"it may be another version of {similar!r}"
        return similar and f"check the spelling, because the consumer has the similar type {similar!r}"

    def order(self, topic: str | None, type: str) -> Order:
        """Return the order to which events of a type are subject."""
        if handler := self.find(topic, type):
            return handler.order
        return Order.NEXT if self.is_step(topic, type) else Order.ANY

    def types(self) -> list[str]:
        """Return the types that have a handler or are ignored."""
        return list(dict.fromkeys(type for _, type in (*self.entries, *self.ignored)))

    def has_versions(self) -> bool:
        """Return whether the order of any type compares versions."""
        orders = {handler.order for handler in self.entries.values()} | set(self.ignored.values())
        return Order.LATEST in orders or Order.NEXT in orders

    def needs_order(self, topic: str, type: str) -> bool:
        """Return whether the events of a type are parked if they have a version."""
        handler = self.find(topic, type)
        return handler is not None and handler.needs_order

    def types_with_unstated_scope(self) -> list[str]:
        """Return the `Order.LATEST` types that omit ``across_types``, if a topic has several types that could share."""
        unstated = []
        for topic in sorted(self.topics):
            handlers = self._handlers_in(topic)
            latest = [type for type, handler in handlers.items() if handler.order is Order.LATEST]
            if len(latest) > 1 or CATCH_ALL in latest:
                unstated += [type for type in latest if handlers[type].across_types is None]
        return list(dict.fromkeys(unstated))


def topic_and_type(given: str | EventType) -> tuple[str | None, str]:
    """Return the key of a registration. A string has no topic."""
    if isinstance(given, EventType):
        return given.topic, given.type
    return None, given


def _name_of(function: object) -> object:
    return getattr(function, "__qualname__", function)
