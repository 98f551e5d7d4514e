"""`EventType`, the declaration that producers and consumers share."""

from __future__ import annotations

import builtins
import inspect
import sys
import uuid
from collections.abc import Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Generic, Protocol, TypedDict, Unpack, overload

from outbox.envelope.comparison import check_equal
from outbox.envelope.events import Event, explaining_job_fields, uuid7, with_payload
from outbox.envelope.lower_bound import refuse_unrecordable
from outbox.envelope.payload import BYTES_TYPES, decode_json, encode_payload
from outbox.envelope.payload_types import decoder_of
from outbox.envelope.type_hints import contains_any
from outbox.envelope.unset_defaults import accepted_encoding
from outbox.envelope.validation import JSON, check_text, check_topic, is_queue
from outbox.errors import InvalidEvent, PayloadMismatch, SettingsError

if sys.version_info >= (3, 13):
    from typing import TypeVar
else:
    from typing_extensions import TypeVar

T = TypeVar("T", default=Any)


class _Model(Protocol):
    def model_dump(self) -> Any: ...


_M = TypeVar("_M", bound=_Model)


class _Fields(TypedDict, total=False):
    key: str | int | uuid.UUID | None
    version: int | None
    id: uuid.UUID | None
    time: datetime | None
    source: str | None
    headers: Mapping[str, str] | None
    content_type: str | None
    run_at: datetime | timedelta | None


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
        try:
            self._decoder = decoder_of(payload)
        except SettingsError as error:
            raise InvalidEvent("payload", str(error)) from error.__cause__
        self._is_untyped = contains_any(payload)

    @overload
    def __call__(self, payload: T, **fields: Unpack[_Fields]) -> Event: ...

    @overload
    def __call__(self: EventType[_M], payload: dict[str, Any], **fields: Unpack[_Fields]) -> Event: ...

    @explaining_job_fields
    def __call__(
        self,
        payload: T | dict[str, Any],
        *,
        key: str | int | uuid.UUID | None = None,
        version: int | None = None,
        id: uuid.UUID | None = None,
        time: datetime | None = None,
        source: str | None = None,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
        run_at: datetime | timedelta | None = None,
    ) -> Event:
        """Return an `Event`, after decoding its payload as a consumer will. The arguments are those of `Event`.

        In place of a pydantic model, the payload can be the model's
        ``model_dump(mode="json", by_alias=True, exclude_unset=True)``.

        Raises:
            InvalidEvent: A field is invalid, or a consumer would not receive an equal payload. The error names the
                field.
        """
        refuse_unrecordable(payload)
        is_typed = self._decoder is not None and not isinstance(payload, BYTES_TYPES)
        event = Event(
            topic=self.topic,
            type=self.type,
            payload=None if is_typed else payload,
            key=key,
            version=version,
            id=uuid7() if id is None else id,
            time=time,
            source=source,
            headers={} if headers is None else headers,
            content_type=content_type,
            run_at=run_at,
        )
        check = partial(self._check_payload, payload, event.content_type or JSON)
        if not is_typed:
            check(event.data)
            return event
        data = accepted_encoding(payload, encode_payload(payload, is_typed=True), check)
        return with_payload(event, payload, data)

    def _check_payload(self, given: Any, content_type: str, data: bytes) -> None:
        if self._decoder is None:
            return
        try:
            received = self._decoder.decode(data, content_type)
        except PayloadMismatch as error:
            raise InvalidEvent(error.field, f"{error.rule}; consumers of {self.type} would reject it") from None
        if isinstance(given, BYTES_TYPES):
            given = data if self.payload is bytes else decode_json(data)
        check_equal(given, received, "payload", is_event=True, is_untyped=self._is_untyped)

    def __repr__(self) -> str:
        return f"EventType({self.topic!r}, {self.type!r}, {inspect.formatannotation(self.payload)})"
