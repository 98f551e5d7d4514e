"""The `Event`, `Job` and `Envelope` types."""

from __future__ import annotations

import functools
import sys
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Generic, cast, get_args

import msgspec

from outbox.envelope.lower_bound import refuse_unrecordable
from outbox.envelope.payload import BYTES_TYPES, decode_json, encode_payload
from outbox.envelope.size import MAX_BYTES
from outbox.envelope.unset_fields import MARK
from outbox.envelope.validation import (
    JSON,
    LIFO,
    MAX_VERSION,
    PRIORITY,
    QUEUE_PREFIX,
    RUN_AT,
    Priority,
    check_content_type,
    check_headers,
    check_key,
    check_queue,
    check_run_at,
    check_text,
    check_topic,
    is_json,
    is_queue,
    rfc3339,
    short_repr,
    to_utc,
)
from outbox.errors import InvalidEvent

if sys.version_info >= (3, 13):
    from typing import TypeVar
else:
    from typing_extensions import TypeVar
if sys.version_info >= (3, 14):
    from uuid import uuid7 as uuid7
else:
    from uuid_utils.compat import uuid7 as uuid7

if TYPE_CHECKING:

    class _Key:
        """Tells type checkers that the constructor accepts more types than the attribute has."""

        def __get__(self, instance: object, owner: object) -> str | None: ...

        def __set__(self, instance: object, value: str | int | uuid.UUID | None) -> None: ...


_VERSION_RULE = (
    "cannot be combined with version, because later events of the key overtake a delayed one; "
    "omit the version, and let the handler read the current state"
)


class _Recordable:
    """Gives an event a slot that is not a field, so that comparisons, copies and pickles ignore it."""

    __slots__ = ("_is_recorded",)


@dataclass(frozen=True, slots=True, kw_only=True)
class Event(_Recordable):
    """A fact that a producer records in its business transaction.

    Args:
        topic: Destination topic. At most 200 letters, digits and ``._/-``.
        type: Event type, e.g. ``payment.received``. At most 200 characters, without control characters.
        payload: Any JSON value, dataclass, msgspec Struct, pydantic model or pydantic dataclass; or bytes with
            `content_type`. Pydantic serializes its own objects, in JSON mode and with aliases. The encoded bytes are
            stored and delivered unchanged. Integers are exact, as are Decimals, which become JSON strings.
        key: The entity concerned, such as an account. Events with the same key are published in commit order. An
            integer or UUID is converted to a string.
        version: The entity's version after the change, 0 to 2**63-1. Lets consumers skip stale events.
        id: Defaults to a UUIDv7 generated on construction, so retries with this object keep the ID. In a handler, use
            `Envelope.derived_id`.
        time: Time of occurrence, an aware datetime. Defaults to the timestamp in a UUIDv7 ID, or else the recording
            time.
        source: The producer (CloudEvents ``source``). At most 200 characters.
        headers: At most 32 values of up to 1,024 bytes. Names are lower-case letters and digits (CloudEvents extension
            attributes), e.g. ``traceparent``. On queues, the headers used by `Job` are rejected.
        content_type: Media type of a bytes payload.
        run_at: Delays the event until an aware datetime, or by a timedelta added to the local clock. It waits in
            PostgreSQL, whose clock decides when it is due, and later events of its key overtake it. It therefore cannot
            have a `version`.

    Raises:
        InvalidEvent: A field is invalid. The error names the field and the rule.
    """

    topic: str
    type: str
    payload: Any
    if TYPE_CHECKING:
        key: _Key = _Key()
    else:
        key: str | int | uuid.UUID | None = None
    version: int | None = None
    id: uuid.UUID = field(default_factory=uuid7)
    time: datetime | None = None
    source: str | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    content_type: str | None = None
    run_at: datetime | timedelta | None = None

    #: The payload as stored and published, encoded on construction.
    data: bytes = field(init=False, repr=False, compare=False, default=b"")

    def __post_init__(self) -> None:
        check_topic(self.topic)
        check_text("type", self.type)
        if self.key is not None:
            key = check_key(self.key)
            if key is not self.key:
                object.__setattr__(self, "key", key)
        if self.source is not None:
            check_text("source", self.source)
        if self.version is not None:
            if type(self.version) is not int:
                raise InvalidEvent("version", f"must be an integer, got {type(self.version).__name__}")
            if not 0 <= self.version <= MAX_VERSION:
                raise InvalidEvent("version", f"must be between 0 and 2**63-1, got {short_repr(self.version)}")
        if not isinstance(self.id, uuid.UUID):
            raise InvalidEvent("id", f"must be a uuid.UUID, got {type(self.id).__name__}")
        if self.time is not None:
            if not isinstance(self.time, datetime):
                raise InvalidEvent("time", f"must be a datetime, got {type(self.time).__name__}")
            to_utc("time", self.time)
        if self.run_at is not None:
            object.__setattr__(self, "run_at", check_run_at(self.run_at))
            if self.version is not None and not is_queue(self.topic):
                raise InvalidEvent("run_at", _VERSION_RULE)
        headers = check_headers(self.headers, for_queue=is_queue(self.topic))
        object.__setattr__(self, "headers", headers)
        if self.content_type is not None:
            check_content_type(self.content_type)
        if isinstance(self.payload, BYTES_TYPES):
            data = _checked_bytes(self.payload, self.content_type)
        elif self.content_type is not None and not is_json(self.content_type):
            raise InvalidEvent("content_type", "must be a JSON media type unless the payload is bytes")
        else:
            refuse_unrecordable(self.payload)
            data = encode_payload(self.payload)
        object.__setattr__(self, "data", data)

    @property
    def all_headers(self) -> Mapping[str, str]:
        """The headers as they are recorded."""
        if isinstance(self.run_at, datetime) and is_queue(self.topic):
            return {**self.headers, RUN_AT: rfc3339(self.run_at)}
        return self.headers


def delayed_until(event: Event) -> datetime | None:
    """Return when a delayed event is due. A job has no such time, because it waits in its queue."""
    if isinstance(event.run_at, datetime) and not is_queue(event.topic):
        return event.run_at
    return None


_F = TypeVar("_F", bound=Callable[..., Any])


def explaining_job_fields(function: _F) -> _F:
    """Add the remedy to the TypeError that Python raises if an event is given a field of `Job`."""

    @functools.wraps(function)
    def explaining(*args: Any, **fields: Any) -> Any:
        try:
            return function(*args, **fields)
        except TypeError as error:
            if fields.keys().isdisjoint(("queue", "priority", "lifo")):
                raise
            remedy = "only a job has a queue or a priority; record an outbox.Job, or use a task's using(…)"
            raise TypeError(f"{error}: {remedy}") from None

    return cast(_F, explaining)


if not TYPE_CHECKING:
    Event.__init__ = explaining_job_fields(Event.__init__)


def mark_recorded(event: Event) -> None:
    """Note that the application has recorded or enqueued this object, whether or not that commits."""
    object.__setattr__(event, "_is_recorded", True)


def is_recorded(event: Event) -> bool:
    """Return whether `mark_recorded` was called with this object."""
    return hasattr(event, "_is_recorded")


def _checked_bytes(payload: bytes | bytearray | memoryview, content_type: str | None) -> bytes:
    if content_type is None:
        raise InvalidEvent("content_type", "must be given with a bytes payload, e.g. application/octet-stream")
    size = memoryview(payload).nbytes
    if size > MAX_BYTES:
        raise InvalidEvent("payload", f"has {size} bytes, more than the limit of {MAX_BYTES}")
    data = bytes(payload)
    if is_json(content_type):
        try:
            decode_json(data)
        except (ValueError, RecursionError) as error:
            raise InvalidEvent("payload", f"is not valid JSON, which content_type requires: {error}") from None
    return data


@dataclass(frozen=True, slots=True, kw_only=True)
class Job(Event):
    """An `Event` for a queue: work recorded in a business transaction and run by exactly one worker.

    Args:
        queue: Queue name. At most 100 letters, digits and ``._-``. The topic is ``queue/`` followed by this name.
        type: Job type, e.g. ``send_receipt``. Selects the `consumer.Consumer.job` handler.
        run_at: Earliest start, as an aware datetime or a timedelta added to the local clock. The Redis clock decides
            when the job is due. Default: immediately.
        priority: ``high``, ``normal`` or ``low``. Higher priorities run first, but lower ones are not starved.
        lifo: Run before the jobs that are already queued.
        id: Jobs with the same ID run only once.

    Raises:
        InvalidEvent: A field is invalid. The error names the field and the rule.
    """

    topic: str = field(init=False, repr=False, default="")
    queue: str
    priority: Priority = "normal"
    lifo: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "topic", QUEUE_PREFIX + check_queue(self.queue))
        Event.__post_init__(self)
        if self.priority not in get_args(Priority):
            raise InvalidEvent("priority", f"must be high, normal or low, got {short_repr(self.priority)}")
        if not isinstance(self.lifo, bool):
            raise InvalidEvent("lifo", f"must be True or False, got {short_repr(self.lifo)}")

    @property
    def all_headers(self) -> Mapping[str, str]:
        headers = dict(super(Job, self).all_headers)  # a dataclass with slots needs the arguments
        if self.priority != "normal":
            headers[PRIORITY] = self.priority
        if self.lifo:
            headers[LIFO] = "1"
        return headers


_E = TypeVar("_E", bound=Event)


def with_payload(event: _E, payload: Any, data: bytes) -> _E:
    """Give a new event a payload that the caller has already validated, and encoded as `data`."""
    object.__setattr__(event, "payload", payload)
    object.__setattr__(event, "data", data)
    return event


def payload_size(event: Event) -> int:
    """Return the bytes that count towards a writer's limit, which exclude the marks of unset fields."""
    if event.data.endswith(MARK) and not isinstance(event.payload, BYTES_TYPES):
        return len(event.data) - event.data.count(MARK)
    return len(event.data)


#: The payload's type; ``Envelope`` alone is ``Envelope[Any]``.
P_co = TypeVar("P_co", covariant=True, default=Any)


class Envelope(msgspec.Struct, Generic[P_co], frozen=True):
    """An event as a consumer receives it. ``Envelope[Payment]`` has a `Payment` payload.

    Attributes:
        id, topic, type, key, version, time, source, headers: As recorded. `time` falls back to the timestamp in a
            UUIDv7 ID.
        data: The payload bytes, as recorded. The repr omits them, because the payload's class may hide fields.
        content_type: Media type of `data`.
        payload: The decoded JSON value, or bytes for other media types. Integers are exact. Converted to the type in
            the handler's annotation, if any.
        delivery_count: Number of deliveries to this consumer, starting at 1.
        run_at: A job's scheduled time, or None if it was not delayed.
        outbox: The ``OUTBOX_NAME`` of the outbox that published it, or None if it came from an unnamed stream.
        attempt: One more than the failures that count towards `consumer.Retry`'s ``attempts``.
    """

    id: uuid.UUID
    topic: str
    type: str
    data: bytes
    payload: P_co
    key: str | None = None
    version: int | None = None
    content_type: str = JSON
    time: datetime | None = None
    source: str | None = None
    headers: Mapping[str, str] = msgspec.field(default_factory=dict)
    delivery_count: int = 1
    run_at: datetime | None = None
    outbox: str | None = None
    attempt: int = 1

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in self.__rich_repr__())
        return f"{type(self).__name__}({fields})"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """Return the fields to show. Pretty-printers call this instead of `repr`, and the inherited one has `data`."""
        return [(name, getattr(self, name)) for name in self.__struct_fields__ if name != "data"]

    def derived_id(self, name: str) -> uuid.UUID:
        """Return a deterministic ID for a follow-up event: the UUIDv5 (RFC 9562, section 5.5) of `id` and `name`.

        Args:
            name: Name of the follow-up (``receipt``, ``line-3``), 1 to 200 characters. It must be unique among this
                event's follow-ups across all consumers, because a repeated ID is treated as a duplicate.

        Raises:
            InvalidEvent: The name has an invalid length, control characters or lone surrogates.
        """
        check_text("name", name)
        return uuid.uuid5(self.id, name)
