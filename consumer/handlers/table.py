"""A consumer's handlers by topic and event type."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

from consumer.copies.definition import KeptCopy
from consumer.handlers.options import Order, Retry
from consumer.handlers.parameter_order import check_parameter_order
from consumer.handlers.payload_digests import digest_key, payload_digests
from consumer.handlers.payloads import Payload
from consumer.handlers.session_config import SessionConfig
from consumer.handlers.signatures import is_asynchronous, payload_of, session_annotation, takes_session
from outbox.envelope import Envelope
from outbox.errors import SettingsError
from outbox.text.spelling import closest_name

Wrapper = Callable[[Any, Any], Iterator[object] | AbstractContextManager[object]]

#: The type under which a catch-all handler is registered.
CATCH_ALL = "*"
#: Cached, because a whole backlog may have one unknown type.
_similar_type = lru_cache(maxsize=256)(closest_name)


@dataclass(frozen=True, slots=True)
class Registered:
    """A handler and its options.

    Attributes:
        payload: The payload type from its annotation.
        transactional: False for a job handler that runs without a transaction.
        takes_session: False if the function takes only the event.
        around: The consumer's wrapper.
        across_types: See `Consumer.on`. None if it was not stated.
        order_advice: A sentence, if the function's parameters seem to be in the wrong order.
        is_order_stated: False if `order` is only the default.
        copy: The kept copy whose changes it applies. The engines then call no code of the application.
    """

    function: Callable[..., object]
    order: Order = Order.ANY
    raw: bool = False
    batch: bool = False
    retry: Retry = field(default_factory=Retry)
    timeout_seconds: float | None = None
    asynchronous: bool = False
    payload: Payload | None = None
    session: SessionConfig = field(default_factory=SessionConfig)
    transactional: bool = True
    around: Wrapper | None = None
    takes_session: bool = True
    across_types: bool | None = None
    order_advice: str | None = None
    is_order_stated: bool = True
    copy: KeptCopy | None = None

    def call(self, argument: object, session: object) -> object:
        """Call `function`. The engines use `arguments` instead, which saves this frame."""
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

    A handler is bound to one topic, or is unbound. An event goes to the handler that is bound to its topic and type.
    Without one, its type is either ignored or has an unbound handler, or else the catch-all handler receives it.

    Attributes:
        handlers: By type, and then by topic. The topic of an unbound handler is None.
        entries: The same handlers by topic and type, for iteration. `find` is faster without a tuple.
        steps: The ignored types that take a version of an `Order.NEXT` sequence.
        sharing_types: The types whose handlers have ``across_types``.
    """

    def __init__(self, consumer_name: str, topics: Sequence[str]) -> None:
        self._name = consumer_name
        self._topics = frozenset(topics)
        self.handlers: dict[str, dict[str | None, Registered]] = {}
        self.entries: dict[tuple[str | None, str], Registered] = {}
        self.ignored: set[str] = set()
        self.steps: set[str] = set()
        self.sharing_types: list[str] = []
        self._digests: dict[str, str] = {}

    def add(
        self,
        type: str,
        handler: Registered,
        config: SessionConfig,
        wrapper: Wrapper | None,
        *,
        transaction: bool | None,
    ) -> None:
        """Store an unbound handler, completed with the options that its function's signature determines.

        Args:
            transaction: Whether it runs in a transaction. If None, it does if it takes a session.

        Raises:
            SettingsError: The type is already handled or ignored, or the signature is invalid.
        """
        if self._is_handled_everywhere(type) or type in self.ignored:
            raise SettingsError(f"consumer {self._name}: {type!r} already has a handler or is ignored")
        function = handler.function
        subject = f"the handler of {type!r}, {getattr(function, '__qualname__', function)},"
        try:
            has_session = takes_session(function, optional=transaction is False)
            transactional = has_session if transaction is None else transaction
            if has_session and not transactional:
                raise SettingsError("takes a session, but has transaction=False: take only the job")
            if handler.raw and not has_session:
                raise SettingsError("takes only the event or job, so raw=True has no effect: take a connection too")
            asynchronous = is_asynchronous(function, handler.raw, transactional)
            order_problem = check_parameter_order(function, ["event"], has_session=has_session)
            payload = handler.payload or payload_of(function, handler.batch, has_session)
        except SettingsError as error:
            raise SettingsError(f"consumer {self._name}: {subject} {error}") from error.__cause__
        session = config.with_class(session_annotation(function))
        completed = replace(
            handler,
            asynchronous=asynchronous,
            payload=payload,
            session=session,
            transactional=transactional,
            takes_session=has_session,
            around=session.wrap(wrapper),
            order_advice=order_problem and f"{subject} {order_problem}",
        )
        self._store(None, type, completed)
        if handler.across_types:
            self.sharing_types.append(type)

    def bind(self, topic: str, types: Sequence[str], handler: Registered) -> None:
        """Store the handler of some types in one topic.

        Raises:
            SettingsError: A type is ignored or has an unbound handler, and no other topic would remain for that.
        """
        for type in types:
            if type in self.unbound_types() and self._unbound_topics(type) == {topic}:
                raise SettingsError(
                    f"{type!r} already has a handler or is ignored; remove it, or use a second consumer"
                )
        for type in types:
            self._store(topic, type, handler)

    def _store(self, topic: str | None, type: str, handler: Registered) -> None:
        self.handlers.setdefault(type, {})[topic] = handler
        self.entries[topic, type] = handler
        self._digests = {}

    def _unbound_topics(self, type: str) -> frozenset[str]:
        return self._topics.difference(self.handlers.get(type, ()))

    def _is_handled_everywhere(self, type: str) -> bool:
        return None in self.handlers.get(type, ()) or not self._unbound_topics(type)

    def ignore(self, type: str, *, is_step: bool) -> None:
        """Mark a type as ignored. Raises SettingsError if it has a handler in every topic."""
        if self._is_handled_everywhere(type):
            raise SettingsError(f"consumer {self._name}: {type!r} already has a handler")
        self.ignored.add(type)
        if is_step:
            self.steps.add(type)

    def configure(self, config: SessionConfig, wrapper: Wrapper | None) -> None:
        """Apply a session configuration and a wrapper to every handler."""
        for (topic, type), handler in self.entries.items():
            session = config.with_class(session_annotation(handler.function))
            self._store(topic, type, replace(handler, session=session, around=config.wrap(wrapper)))

    def unbound_types(self) -> list[str]:
        """Return the types that are ignored or have an unbound handler."""
        handled = [type for type, by_topic in self.handlers.items() if None in by_topic]
        return [*handled, *self.ignored]

    def bound_types(self) -> list[tuple[str, str]]:
        """Return the topic and type of each bound handler."""
        return [(topic, type) for topic, type in self.entries if topic is not None]

    def find(self, topic: str | None, type: str) -> Registered | None:
        """Return the handler of an event. Without a topic, only unbound handlers match."""
        by_topic = self.handlers.get(type)
        if by_topic is not None:
            if topic in by_topic:
                return by_topic[topic]
            if None in by_topic:
                return by_topic[None]
        if type in self.ignored or CATCH_ALL not in self.handlers:
            return None
        return self.handlers[CATCH_ALL][None]

    def ignores(self, topic: str, type: str) -> bool:
        return type in self.ignored and topic not in self.handlers.get(type, ())

    def leaves_ledger_row(self, topic: str, type: str) -> bool:
        """An ignored event has no ledger row, unless it is a step. An event that awaits a handler has one."""
        return type in self.steps or not self.ignores(topic, type)

    def payload_digests(self) -> dict[str, str]:
        """Return each payload type's digest by `digest_key`. Annotations may be unresolved before a worker starts."""
        if not self._digests:
            payloads = [(digest_key(topic, type), handler.payload) for (topic, type), handler in self.entries.items()]
            self._digests = payload_digests(payloads)
        return self._digests

    def spelling_advice(self, type: str) -> str | None:
        """Return a clause that names a registered type which resembles an unknown one, or None if there is none."""
        if type in self.handlers:  # it is spelled correctly, but bound to another topic
            return None
        similar = _similar_type(type, frozenset([*self.handlers, *self.ignored]))
        return similar and f"check the spelling, because the consumer has the similar type {similar!r}"

    def order(self, topic: str | None, type: str) -> Order:
        """Return the order to which events of a type are subject."""
        if handler := self.find(topic, type):
            return handler.order
        return Order.NEXT if type in self.steps else Order.ANY

    def unordered_types(self, topic: str, types: Iterable[str]) -> list[str]:
        """Return those of a recorded table's types whose handlers state no order, or one that its versions lack."""
        handlers = {type: handler for type in types if (handler := self.find(topic, type))}
        return [
            type for type, handler in handlers.items() if handler.order is Order.NEXT or not handler.is_order_stated
        ]

    def types_with_unstated_scope(self) -> list[str]:
        """Return the `Order.LATEST` types that omit ``across_types``, if there are several types that could share."""
        latest = {type: handler for (_, type), handler in self.entries.items() if handler.order is Order.LATEST}
        if len(latest) == 1 and CATCH_ALL not in latest:
            return []
        return [type for type, handler in latest.items() if handler.across_types is None]
