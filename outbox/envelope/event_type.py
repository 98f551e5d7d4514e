"""`EventType`, the declaration that producers and consumers share."""

from __future__ import annotations

import builtins
import inspect
import sys
import uuid
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Generic, overload

from outbox.envelope.events import Event, uuid7
from outbox.envelope.payload_types import Payload
from outbox.envelope.validation import JSON, check_text, check_topic, is_queue
from outbox.errors import InvalidEvent, PayloadMismatch

if sys.version_info >= (3, 13):
    from typing import TypeVar
else:
    from typing_extensions import TypeVar

T = TypeVar("T", default=Any)


class EventType(Generic[T]):
    """Declares an event's topic, type and payload class once, in a module that producers and consumers import.

    A producer calls it to create an `Event`. A consumer passes it to ``on``, ``on_batch`` or ``ignore``.

    Args:
        topic, type: As for `Event`.
        payload: Any type that a handler's ``Envelope[…]`` can have. Type checkers cannot infer a union or an
            ``Annotated`` type from this argument, so state it: ``EventType[A | B](topic, type, A | B)``.

    Raises:
        InvalidEvent: The topic or the type is invalid, or JSON cannot be decoded as `payload`.
    """

    @overload
    def __init__(self, topic: str, type: str, payload: builtins.type[T]) -> None: ...

    @overload
    def __init__(self, topic: str, type: str, payload: object) -> None: ...

    def __init__(self, topic: str, type: str, payload: Any) -> None:
        check_topic(topic)
        if is_queue(topic):
            raise InvalidEvent("topic", "is a queue; declare its work with Consumer.task instead")
        check_text("type", type)
        if type == "*":
            raise InvalidEvent("type", 'must not be "*", which a consumer uses for every other type')
        self.topic = topic
        self.type = type
        self.payload = payload
        self._decoder = _decoder_of(payload)

    def __call__(
        self,
        payload: T,
        *,
        key: str | int | uuid.UUID | None = None,
        version: int | None = None,
        id: uuid.UUID | None = None,
        time: datetime | None = None,
        source: str | None = None,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
    ) -> Event:
        """Return an `Event`, after decoding its payload as a consumer will. The arguments are those of `Event`.

        Raises:
            InvalidEvent: A field is invalid, or a consumer could not decode the payload. The error names the field.
        """
        event = Event(
            topic=self.topic,
            type=self.type,
            payload=payload,
            key=key,
            version=version,
            id=uuid7() if id is None else id,
            time=time,
            source=source,
            headers={} if headers is None else headers,
            content_type=content_type,
        )
        if self._decoder is not None:
            try:
                self._decoder.decode(event.data, content_type or JSON)
            except PayloadMismatch as error:
                raise InvalidEvent(error.field, f"{error.rule}; consumers of {self.type} would reject it") from None
        return event

    def __repr__(self) -> str:
        return f"EventType({self.topic!r}, {self.type!r}, {inspect.formatannotation(self.payload)})"


def _decoder_of(kind: Any) -> Payload | None:
    """Return the decoder of a payload type, or None if the type admits every payload."""
    if kind in (Any, object):
        return None
    try:
        return Payload(kind)
    except Exception as error:
        name = inspect.formatannotation(kind)
        raise InvalidEvent("payload", f"{name} cannot be the type of a payload: {error}") from error
