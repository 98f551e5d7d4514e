"""Event types and the wire format. Producers record an `Event` or `Job`; consumers receive an `Envelope`.

On the wire, an event is a flat list of fields named as in CloudEvents 1.0 (https://github.com/cloudevents/spec), so
other languages can read a stream without this library. Absent and default values are omitted:

| field | meaning | when absent |
|---|---|---|
| ``data`` | payload bytes, as the producer encoded them | (required) |
| ``id`` | event ID, a UUID in canonical form | (required) |
| ``type`` | event type | (required) |
| ``subject`` | key: the entity that the event concerns, and the unit of ordering | no key |
| ``version`` | version of the key's entity, a decimal integer | no version |
| ``datacontenttype`` | media type of ``data`` | ``application/json`` |
| ``time`` | time of occurrence, RFC 3339 | the timestamp in a UUIDv7 ID |
| ``source`` | the producer, a URI reference | no source |
| ``batch`` | batch number and token prefix, on the batch's last entry in a stream | not the last entry |
| (other) | headers: CloudEvents extension attributes | no headers |

On queues (topics that begin with ``queue/``), three headers are reserved for `Job`: ``runat`` (the scheduled time, RFC
3339 in UTC with microseconds; default: immediately), ``priority`` (``high`` or ``low``; default: normal) and ``lifo``
(``1``; default: first in, first out).

No I/O here, and no third-party types other than msgspec's.
"""

from __future__ import annotations

import dataclasses
import enum
import json
import math
import re
import sys
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from itertools import groupby, repeat
from operator import attrgetter, itemgetter
from typing import Any, Final, Generic, Literal, get_args

import msgspec

from outbox.envelope import pydantic_json
from outbox.errors import InvalidEvent, UndecodableEntry

if sys.version_info >= (3, 13):
    from typing import TypeVar
else:
    from typing_extensions import TypeVar
if sys.version_info >= (3, 14):
    from uuid import uuid7
else:
    from uuid_utils.compat import uuid7

JSON: Final = "application/json"
MAX_NAME: Final = 200  #: characters in a topic, type, key or source
MAX_HEADERS: Final = 32
MAX_HEADER_BYTES: Final = 1024
DEFAULT_MAX_PAYLOAD_BYTES: Final = 1_048_576
MAX_VERSION: Final = 2**63 - 1

#: One pattern for names that become part of a Redis key: no braces (hash tags), colons (lanes), spaces or controls.
TOPIC_PATTERN: Final = r"[A-Za-z0-9][A-Za-z0-9._/-]{0,199}"
#: Prefix of queue topics, whose jobs each run on one worker. The rest of the topic is the queue name.
QUEUE_PREFIX: Final = "queue/"
QUEUE_PATTERN: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}"
Priority = Literal["high", "normal", "low"]
#: Headers reserved on queues. On streams, they are ordinary headers.
RUN_AT, PRIORITY, LIFO = JOB_HEADERS = ("runat", "priority", "lifo")
#: CloudEvents 1.0, "Naming Conventions": lower-case letters and digits.
HEADER_PATTERN: Final = r"[a-z][a-z0-9]{0,39}"
#: Envelope attribute names, which cannot be used as headers.
RESERVED: Final = frozenset(
    [
        "id",
        "source",
        "specversion",
        "type",
        "subject",
        "time",
        "datacontenttype",
        "dataschema",
        "data",
        "database64",
        "version",
        "batch",
        "topic",
    ]
)
_TOPIC = re.compile(TOPIC_PATTERN)
_QUEUE = re.compile(QUEUE_PATTERN)
_HEADER = re.compile(HEADER_PATTERN)
#: The formats that queue_publish.lua can parse. It treats any other value as due immediately.
_RUN_AT = re.compile(r"\d{4}-\d\d-\d\d[Tt ]\d\d:\d\d:\d\d(\.\d+)?([Zz]|[+-]\d\d(:?\d\d)?)", re.ASCII)
_CONTROL = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")
#: A tuple, because building `a | b` for every event costs more than the `isinstance` call.
_BYTES = (bytes, bytearray, memoryview)
_CONTENT_TYPE = re.compile(r"[!-~][ -~]{0,199}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """A fact that a producer records in its business transaction.

    Args:
        topic: Destination topic. At most 200 letters, digits and ``._/-``.
        type: Event type, e.g. ``payment.received``. At most 200 characters, without control characters.
        payload: Any JSON value, dataclass, msgspec Struct, pydantic model or pydantic dataclass; or bytes with
            `content_type`. Pydantic serializes its own objects, in JSON mode and with aliases. The encoded bytes are
            stored and delivered unchanged. Integers are exact, as are Decimals, which become JSON strings.
        key: The entity concerned, such as an account. Events with the same key are published in commit order.
        version: The entity's version after the change, 0 to 2**63-1. Lets consumers skip stale events.
        id: Defaults to a UUIDv7 generated on construction, so retries with this object keep the ID. In a handler, use
            `Envelope.derived_id`.
        time: Time of occurrence, an aware datetime. Defaults to the timestamp in a UUIDv7 ID, or else the recording
            time.
        source: The producer (CloudEvents ``source``). At most 200 characters.
        headers: At most 32 values of up to 1,024 bytes. Names are lower-case letters and digits (CloudEvents extension
            attributes), e.g. ``traceparent``. On queues, the headers used by `Job` are rejected.
        content_type: Media type of a bytes payload.

    Raises:
        InvalidEvent: A field is invalid. The error names the field and the rule.
    """

    topic: str
    type: str
    payload: Any
    key: str | None = None
    version: int | None = None
    id: uuid.UUID = field(default_factory=uuid7)
    time: datetime | None = None
    source: str | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    content_type: str | None = None

    #: The payload as stored and published, encoded on construction.
    data: bytes = field(init=False, repr=False, compare=False, default=b"")

    def __post_init__(self) -> None:
        check_topic(self.topic)
        _check_text("type", self.type)
        if self.key is not None:
            _check_text("key", self.key)
        if self.source is not None:
            _check_text("source", self.source)
        if self.version is not None:
            if type(self.version) is not int:
                raise InvalidEvent("version", f"must be an integer, is {type(self.version).__name__}")
            if not 0 <= self.version <= MAX_VERSION:
                raise InvalidEvent("version", f"must lie between 0 and 2**63-1, is {self.version}")
        if not isinstance(self.id, uuid.UUID):
            raise InvalidEvent("id", f"must be a uuid.UUID, is {type(self.id).__name__}")
        if self.time is not None:
            if not isinstance(self.time, datetime):
                raise InvalidEvent("time", f"must be a datetime, is {type(self.time).__name__}")
            _in_utc("time", self.time)
        object.__setattr__(self, "headers", _checked_headers(self.headers, for_queue=is_queue(self.topic)))
        if isinstance(self.payload, _BYTES):
            if self.content_type is None:
                raise InvalidEvent("content_type", "must be given with a bytes payload, e.g. application/octet-stream")
            _check_content_type(self.content_type)
            data = bytes(self.payload)
            if is_json(self.content_type):
                try:
                    decode_json(data)
                except (ValueError, RecursionError) as error:
                    raise InvalidEvent("payload", f"is not the JSON that content_type says: {error}") from None
        else:
            if self.content_type is not None:
                _check_content_type(self.content_type)
                if not is_json(self.content_type):
                    raise InvalidEvent("content_type", "goes with a bytes payload; other payloads are JSON")
            data = encode_json(self.payload)
        object.__setattr__(self, "data", data)

    @property
    def all_headers(self) -> Mapping[str, str]:
        """The headers as they are recorded."""
        return self.headers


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
    run_at: datetime | timedelta | None = None
    priority: Priority = "normal"
    lifo: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "topic", QUEUE_PREFIX + check_queue(self.queue))
        Event.__post_init__(self)
        object.__setattr__(self, "run_at", _checked_run_at(self.run_at))
        if self.priority not in get_args(Priority):
            raise InvalidEvent("priority", f"must be high, normal or low, is {_shown(self.priority)}")
        if not isinstance(self.lifo, bool):
            raise InvalidEvent("lifo", f"must be True or False, is {_shown(self.lifo)}")

    @property
    def all_headers(self) -> Mapping[str, str]:
        own = {}
        if isinstance(self.run_at, datetime):
            own[RUN_AT] = rfc3339(self.run_at)
        if self.priority != "normal":
            own[PRIORITY] = self.priority
        if self.lifo:
            own[LIFO] = "1"
        return {**self.headers, **own}


#: The payload's type; ``Envelope`` alone is ``Envelope[Any]``.
P_co = TypeVar("P_co", covariant=True, default=Any)


class Envelope(msgspec.Struct, Generic[P_co], frozen=True):
    """An event as a consumer receives it. ``Envelope[Payment]`` has a `Payment` payload.

    Attributes:
        id, topic, type, key, version, time, source, headers: As recorded. `time` falls back to the timestamp in a
            UUIDv7 ID.
        data: The payload bytes, as recorded.
        content_type: Media type of `data`.
        payload: The decoded JSON value, or bytes for other media types. Integers are exact. Converted to the type in
            the handler's annotation, if any.
        delivery_count: Number of deliveries to this consumer, starting at 1.
        run_at: A job's scheduled time, or None if it was not delayed.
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

    def derived_id(self, name: str) -> uuid.UUID:
        """Return a deterministic ID for a follow-up event: the UUIDv5 (RFC 9562, section 5.5) of `id` and `name`.

        Args:
            name: Name of the follow-up (``receipt``, ``line-3``), 1 to 200 characters. It must be unique among this
                event's follow-ups across all consumers, because a repeated ID is treated as a duplicate.

        Raises:
            InvalidEvent: The name has an invalid length, control characters or lone surrogates.
        """
        _check_text("name", name)
        return uuid.uuid5(self.id, name)


# --- rules ---------------------------------------------------------------------------------------------------------


def check_topic(topic: str, name: str = "topic") -> str:
    """Validate and return a topic name.

    Raises:
        InvalidEvent: The name is invalid.
    """
    if not isinstance(topic, str) or not _TOPIC.fullmatch(topic):
        raise InvalidEvent(name, f"must match {TOPIC_PATTERN}, is {_shown(topic)}")
    if is_queue(topic) and not _QUEUE.fullmatch(topic, len(QUEUE_PREFIX)):
        raise InvalidEvent(
            name, f"of a queue must be {QUEUE_PREFIX} and a name that matches {QUEUE_PATTERN}, is {topic!r}"
        )
    return topic


def check_queue(queue: str) -> str:
    """Validate and return a queue name.

    Raises:
        InvalidEvent: The name is invalid.
    """
    if not isinstance(queue, str) or not _QUEUE.fullmatch(queue):
        raise InvalidEvent("queue", f"must match {QUEUE_PATTERN}, is {_shown(queue)}")
    return queue


def is_queue(topic: str) -> bool:
    """Whether a topic (or the stream of that name) is a queue."""
    return topic.startswith(QUEUE_PREFIX)


def rfc3339(instant: datetime) -> str:
    """Format an aware datetime as RFC 3339 in UTC with microseconds, so that the strings sort chronologically."""
    return instant.astimezone(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


def is_json(content_type: str) -> bool:
    """Whether a media type is JSON: ``application/json`` or a ``+json`` suffix (RFC 6839)."""
    base = content_type.split(";", 1)[0].strip().lower()
    return base == JSON or base.endswith("+json")


def _shown(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "..."


def _check_text(name: str, value: str) -> None:
    if not isinstance(value, str):
        raise InvalidEvent(name, f"must be a string, is {type(value).__name__}")
    if not 1 <= len(value) <= MAX_NAME:
        raise InvalidEvent(name, f"must have 1 to {MAX_NAME} characters, has {len(value)}")
    if _CONTROL.search(value):
        raise InvalidEvent(name, "must not contain control characters or lone surrogates")


def _check_content_type(value: str) -> None:
    if not isinstance(value, str) or not _CONTENT_TYPE.fullmatch(value):
        raise InvalidEvent("content_type", f"must be a media type of at most 200 ASCII characters, is {_shown(value)}")


def _in_utc(name: str, instant: datetime) -> datetime:
    """Convert to UTC, rejecting naive datetimes and those outside the range that consumers can parse."""
    if instant.tzinfo is None or instant.utcoffset() is None:
        raise InvalidEvent(name, "must carry a time zone; a naive datetime means a different instant elsewhere")
    try:
        return instant.astimezone(UTC)
    except OverflowError:
        raise InvalidEvent(name, _YEARS) from None


_YEARS = "must lie between the years 1 and 9999, in UTC"


def _checked_run_at(run_at: datetime | timedelta | None) -> datetime | None:
    if run_at is None:
        return None
    if isinstance(run_at, timedelta):
        if run_at < timedelta(0):
            raise InvalidEvent("run_at", "must not lie before now")
        try:
            return datetime.now(UTC) + run_at
        except OverflowError:
            raise InvalidEvent("run_at", _YEARS) from None
    if not isinstance(run_at, datetime):
        raise InvalidEvent("run_at", f"must be a datetime or a timedelta, is {type(run_at).__name__}")
    return _in_utc("run_at", run_at)


def _checked_headers(headers: Mapping[str, str], *, for_queue: bool) -> dict[str, str]:
    if not isinstance(headers, Mapping):
        raise InvalidEvent("headers", f"must be a mapping, is {type(headers).__name__}")
    if len(headers) > MAX_HEADERS:
        raise InvalidEvent("headers", f"must be at most {MAX_HEADERS}, are {len(headers)}")
    for name, value in headers.items():
        if not isinstance(name, str) or not _HEADER.fullmatch(name):
            raise InvalidEvent("headers", f"names must match {HEADER_PATTERN} (CloudEvents), one is {_shown(name)}")
        if name in RESERVED:
            raise InvalidEvent(f"headers.{name}", "is an attribute of the event itself")
        if for_queue and name in JOB_HEADERS:
            raise InvalidEvent(f"headers.{name}", "is a job's own in a queue; outbox.Job has a field for it")
        if not isinstance(value, str):
            raise InvalidEvent(f"headers.{name}", f"must be a string, is {type(value).__name__}")
        if _CONTROL.search(value):
            raise InvalidEvent(f"headers.{name}", "must not contain control characters or lone surrogates")
        if len(value.encode()) > MAX_HEADER_BYTES:
            raise InvalidEvent(f"headers.{name}", f"must be at most {MAX_HEADER_BYTES} bytes")
    return dict(headers)


# --- payloads ------------------------------------------------------------------------------------------------------


def encode_json(payload: Any, name: str = "payload") -> bytes:
    """Encode a value losslessly as compact UTF-8 JSON. `name` is the root of error paths.

    Raises:
        InvalidEvent: A value has no exact JSON form. The error names its path (``payload.items[2]``).
    """
    return _ENCODER.encode(_plain(payload, name, 0))


_ENCODER: Final = msgspec.json.Encoder()


def decode_json(data: bytes) -> Any:
    """Decode strict UTF-8 JSON, rejecting NaN, Infinity and float overflow (1e400). Integers are exact.

    Raises:
        ValueError: The data is not valid JSON.
    """
    try:
        return _FAST_JSON.decode(data)
    except (msgspec.MsgspecError, RecursionError):  # json accepts lone surrogates and explains other errors
        return _JSON.decode(data.decode())


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")


def _finite(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError("a number is too large for a float; write it as a string")
    return number


_FAST_JSON: Final = msgspec.json.Decoder()
_JSON: Final = json.JSONDecoder(parse_constant=_refuse_constant, parse_float=_finite)


_MAX_DEPTH = 64
_MAX_INTEGER_BITS = 13_288  #: 4,000 digits; Python's default limit for reading them is 4,300
#: Types that msgspec passes through, so that `_plain` validates them and reports their path.
_LEAVES = (Decimal, datetime, date, time, uuid.UUID, bytes, bytearray, memoryview)


def _plain(value: Any, path: str, depth: int) -> Any:
    """Convert to JSON types, or raise InvalidEvent with the path of a value that has no exact JSON form."""
    kind = type(value)
    if kind is str:
        if value.isascii():
            return value
        try:
            value.encode()
        except UnicodeEncodeError:
            raise InvalidEvent(path, "has a lone surrogate, which UTF-8 cannot hold") from None
        return value
    if kind is bool or value is None:
        return value
    if isinstance(value, int) and not isinstance(value, enum.Enum):
        if value.bit_length() > _MAX_INTEGER_BITS:
            raise InvalidEvent(path, "has more than 4,000 digits, which Python does not read back")
        return int(value)
    if kind is float:
        if not math.isfinite(value):
            raise InvalidEvent(path, f"is {value}, which JSON cannot hold")
        return value
    if depth > _MAX_DEPTH:
        raise InvalidEvent(path, f"is nested deeper than {_MAX_DEPTH}")
    if kind is not dict and kind is not list and pydantic_json.is_pydantic(kind):
        return _plain_pydantic(value, path, depth)
    if isinstance(value, Mapping):
        plain: dict[str, Any] = {}
        for key, item in value.items():
            if (
                type(key) is str
                and key.isascii()
                and ((type(item) is int and item.bit_length() < 64) or (type(item) is str and item.isascii()))
            ):
                plain[key] = item  # fast path: building the error path would dominate the cost
                continue
            if not isinstance(key, str):
                raise InvalidEvent(path, f"has the key {_shown(key)}; keys must be strings")
            name = _plain(str.__str__(key), f"{path}.<key>", depth)
            plain[name] = _plain(item, f"{path}.{key}", depth + 1)
        return plain
    if isinstance(value, list | tuple):
        return [_plain(item, f"{path}[{index}]", depth + 1) for index, item in enumerate(value)]
    if isinstance(value, enum.Enum):
        return _plain(value.value, path, depth + 1)
    if isinstance(value, str):
        return _plain(str.__str__(value), path, depth + 1)
    if isinstance(value, float):
        return _plain(float(value), path, depth + 1)
    if isinstance(value, Decimal):
        if not value.is_finite():
            raise InvalidEvent(path, f"is {value}, which JSON cannot hold")
        return str(value)
    if isinstance(value, datetime):
        if value.tzinfo is None or value.utcoffset() is None:
            raise InvalidEvent(path, "is a naive datetime; give it a time zone")
        return value.isoformat()
    if isinstance(value, time) and value.tzinfo is None:
        raise InvalidEvent(path, "is a naive time; give it a time zone")
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, uuid.UUID):
        return str(value)
    if isinstance(value, _BYTES):
        raise InvalidEvent(path, "is bytes, which JSON cannot hold; make the whole payload bytes with a content_type")
    if isinstance(value, msgspec.Struct):
        try:
            value = pydantic_json.dump_nested(value, path, partial(_plain_pydantic, depth=depth))
            fields = msgspec.to_builtins(value, builtin_types=_LEAVES)
        except InvalidEvent:
            raise
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidEvent(path, f"has no JSON form: {error}") from None
        return _plain(fields, path, depth + 1)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        fields = {f.name: getattr(value, f.name) for f in dataclasses.fields(value)}
        return _plain(fields, path, depth + 1)
    if hasattr(kind, "model_dump") and hasattr(kind, "model_fields"):  # imitates a pydantic model
        return _plain(value.model_dump(by_alias=True), path, depth + 1)
    raise InvalidEvent(path, f"is a {kind.__name__}, which has no JSON form here")


def _plain_pydantic(value: Any, path: str, depth: int) -> Any:
    plain = partial(_plain, path=path, depth=depth + 1)
    return plain(pydantic_json.dump(value, path, fallback=plain))


# --- the wire ------------------------------------------------------------------------------------------------------

#: A row of the outbox as the relay reads it, in this order. Versions are text, times RFC 3339, headers JSON text.
ROW: Final = ("data", "event_id", "type", "key", "version", "content_type", "time", "source", "headers")
_KEY, _HEADERS = ROW.index("key"), ROW.index("headers")  #: from the key on, a column may be absent
_COLUMNS: Final = [itemgetter(index) for index in range(len(ROW))]
_WIRE: Final = ("data", "id", "type", "subject", "version", "datacontenttype", "time", "source")


@dataclass(frozen=True, slots=True)
class Run:
    """Consecutive entries with the same fields, stored by column for speed. Most entries have the same fields.

    Attributes:
        names: Field names, ``data`` first.
        columns: The values of each field: bytes for ``data``, text for the others.
    """

    names: Sequence[str]
    columns: Sequence[Sequence[Any]]

    def __len__(self) -> int:
        return len(self.columns[0])

    def entries(self) -> Iterator[dict[bytes, bytes]]:
        """Each entry as a consumer will receive it."""
        names = [name.encode() for name in self.names]
        for data, *texts in zip(*self.columns, strict=True):
            yield dict(zip(names, (data, *(text.encode() for text in texts)), strict=True))


def wire(rows: Sequence[Sequence[Any]], batch: str | None = None) -> list[Run]:
    """Convert rows (see `ROW`; extra columns are ignored) to entries, preserving order.

    The last entry carries `batch` (see `outbox.transport.Marker.label`) to mark the end of the batch.
    """
    if not rows:
        return []
    columns = [list(map(column, rows)) for column in _COLUMNS]
    columns[_HEADERS] = _headers(columns[_HEADERS])
    headers = set(map(tuple, columns[_HEADERS])) if any(columns[_HEADERS]) else {()}
    alike = len(headers) == 1 and all(column.count(None) in (0, len(rows)) for column in columns[_KEY:_HEADERS])
    runs = (
        [_run(columns, *headers)]
        if alike
        else [
            _run(list(zip(*some, strict=True)), shape[-1])
            for shape, some in groupby(zip(*columns, strict=True), _shape)
        ]
    )
    if batch is not None:
        run = runs.pop()
        if len(run) > 1:
            runs.append(Run(run.names, [column[:-1] for column in run.columns]))
        runs.append(Run([*run.names, "batch"], [*(column[-1:] for column in run.columns), (batch,)]))
    return runs


def _headers(texts: list[str | None]) -> list[Mapping[str, Any]]:
    """Decode all headers in one call, because with tracing every event has them."""
    if not any(texts):
        return [{}] * len(texts)
    found: list[Mapping[str, Any]] = msgspec.json.decode(f"[{','.join(text or '{}' for text in texts)}]")
    return found


def _shape(row: Sequence[Any]) -> tuple[Any, ...]:
    """Return the key that groups rows into runs: the fields present and the header names."""
    return (*(value is None for value in row[_KEY:_HEADERS]), tuple(row[_HEADERS]))


def _run(columns: Sequence[Sequence[Any]], headers: Sequence[str]) -> Run:
    given = [(name, column) for name, column in zip(_WIRE, columns[:_HEADERS], strict=True) if column[0] is not None]
    given += [(name, list(map(itemgetter(name), columns[_HEADERS]))) for name in headers]
    return Run([name for name, _ in given], [column for _, column in given])


def decode(topic: str, fields: Mapping[bytes, bytes], delivery_count: int = 1) -> Envelope:
    """Decode a stream entry. Unknown fields become headers; the relay's ``batch`` field is ignored.

    Raises:
        UndecodableEntry: A field is missing or malformed. The error names it.
    """
    texts = _texts(fields)
    raw_id, kind, data = texts.pop("id", None), texts.pop("type", None), fields.get(b"data")
    if raw_id is None:
        raise UndecodableEntry("id", "is missing")
    if not kind:
        raise UndecodableEntry("type", "is missing")
    if data is None:
        raise UndecodableEntry("data", "is missing")
    try:
        event_id = _uuid(raw_id)
    except ValueError:
        raise UndecodableEntry("id", "is not a UUID") from None
    version = None
    raw_version = texts.pop("version", None)
    if raw_version is not None:
        if not (raw_version.isascii() and raw_version.isdigit()) or len(raw_version) > 19:
            raise UndecodableEntry("version", "is not an integer from 0 to 2**63-1")
        version = int(raw_version)
        if version > MAX_VERSION:
            raise UndecodableEntry("version", "is not an integer from 0 to 2**63-1")
    content_type = texts.pop("datacontenttype", None) or JSON
    payload: Any = data
    if content_type is JSON or is_json(content_type):
        try:
            payload = decode_json(data)
        except (ValueError, RecursionError):
            raise UndecodableEntry("data", f"is not {content_type}") from None
    when = _time(texts, "time") or _instant(event_id)
    run_at = None
    if is_queue(topic):
        written = texts.get(RUN_AT)
        run_at = _time(texts, RUN_AT)
        if written is not None and not _RUN_AT.fullmatch(written):
            raise UndecodableEntry(RUN_AT, "is not an RFC 3339 time")
        for name in JOB_HEADERS:
            texts.pop(name, None)
    key, source = texts.pop("subject", None), texts.pop("source", None)
    return Envelope(
        event_id, topic, kind, data, payload, key, version, content_type, when, source, texts, delivery_count, run_at
    )


def decode_alike(topic: str, entries: Sequence[Mapping[bytes, bytes]]) -> list[Envelope] | None:
    """Decode first deliveries that have the same fields in the same order.

    Decoding by column is three times as fast as `decode`. Returns None if the caller must fall back to `decode`.
    """
    names = tuple(entries[0])
    if is_queue(topic) or b"datacontenttype" in names or b"time" in names:
        return None
    columns = dict(zip(names, zip(*[entry.values() for entry in entries], strict=True), strict=True))
    try:
        data, versions = columns.pop(b"data"), columns.pop(b"version", None)
        texts = {name: _column(columns.pop(name), MAX_NAME) for name in _NAMES if name in columns}
        headers = {name.decode(): _column(column) for name, column in columns.items() if name not in _UNHEARD}
        ids = msgspec.convert(texts[b"id"], list[uuid.UUID])
        if not all(texts[b"type"]):
            return None
        events = map(
            Envelope, ids, repeat(topic), texts[b"type"], data, map(_FAST_JSON.decode, data),
            texts.get(b"subject", repeat(None)), repeat(None) if versions is None else _versions(versions), repeat(JSON),
            _instants(ids), texts.get(b"source", repeat(None)), _rows(headers),
        )  # fmt: skip
        return list(events)
    except (KeyError, ValueError, msgspec.MsgspecError, RecursionError):
        return None


_NAMES: Final = (b"id", b"type", b"subject", b"source")


def _column(raw: Sequence[bytes], longest: int | None = None) -> list[str]:
    """Decode a column of text values.

    Raises:
        ValueError: A value is not UTF-8, contains NUL or exceeds `longest` characters.
    """
    texts = b"\0".join(raw).decode().split("\0")
    if len(texts) != len(raw) or (longest is not None and len(max(texts, key=len)) > longest):
        raise ValueError("unusual")
    return texts


def _versions(raw: Sequence[bytes]) -> list[int]:
    """Parse a column of versions. Raise ValueError if one is malformed or might be too large."""
    if not all(map(bytes.isdigit, raw)) or len(max(raw, key=len)) > 18:
        raise ValueError("unusual")
    return list(map(int, raw))


def _rows(columns: Mapping[str, Sequence[str]]) -> Iterator[dict[str, str]]:
    """Iterate over each entry's headers, or endlessly over new empty dictionaries if there are none."""
    if not columns:
        return iter(dict, None)
    return (dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True))


def _uuid(text: str) -> uuid.UUID:
    """The same as ``uuid.UUID(text)``, three times as fast for the canonical form."""
    try:
        return msgspec.convert(text, uuid.UUID)
    except msgspec.ValidationError:
        return uuid.UUID(text)


def _time(texts: dict[str, str], name: str) -> datetime | None:
    """Remove and parse a timestamp field.

    Raises:
        UndecodableEntry: The value is malformed or has no time zone.
    """
    text = texts.pop(name, None)
    if text is None:
        return None
    try:
        found = datetime.fromisoformat(text)
    except ValueError:
        raise UndecodableEntry(name, "is not an RFC 3339 time") from None
    if found.tzinfo is None:
        raise UndecodableEntry(name, "has no time zone")
    return found


#: Fields that become neither headers nor text attributes.
_UNHEARD: Final = frozenset([b"data", b"batch", b"specversion"])


def _texts(fields: Mapping[bytes, bytes]) -> dict[str, str]:
    """Decode the text fields. They are validated in bulk first, because most entries are valid.

    Raises:
        UndecodableEntry: A field is invalid.
    """
    try:
        texts = {name.decode(): raw.decode() for name, raw in fields.items() if name not in _UNHEARD}
    except UnicodeDecodeError:
        pass
    else:
        together = "".join(texts.values())
        if "\x00" not in together and (len(together) <= MAX_NAME or len(max(texts.values(), key=len)) <= MAX_NAME):
            return texts
    texts = {}
    for name, raw in sorted(fields.items(), key=_attributes_first):
        if name in _UNHEARD:
            continue
        shown = name.decode(errors="replace")
        try:
            text = texts[name.decode()] = raw.decode()
        except UnicodeDecodeError:
            raise UndecodableEntry(shown, "is not UTF-8") from None
        if shown in _WIRE:
            if "\x00" in text:
                raise UndecodableEntry(shown, "has a NUL character, which PostgreSQL cannot hold")
            if len(text) > MAX_NAME:
                raise UndecodableEntry(shown, f"has more than {MAX_NAME} characters")
    return texts


def _attributes_first(field: tuple[bytes, bytes]) -> int:
    name = field[0].decode(errors="replace")
    return _WIRE.index(name) if name in _WIRE else len(_WIRE)


def _instants(ids: Sequence[uuid.UUID]) -> Sequence[datetime | None]:
    """Apply `_instant` in bulk. May raise a msgspec error or ValueError for a timestamp after the year 9999."""
    seconds = [(bits >> 80) / 1000 for bits in map(_BITS, ids) if bits >> 76 & 15 == 7 and bits >> 62 & 3 == 2]
    if len(seconds) < len(ids):
        return list(map(_instant, ids))
    return msgspec.convert(seconds, list[datetime], strict=False)


_BITS: Final = attrgetter("int")


def _instant(event_id: uuid.UUID) -> datetime | None:
    """The millisecond in a UUIDv7 (RFC 9562, section 5.7), or None for other versions."""
    bits = event_id.int
    if bits >> 76 & 15 != 7 or bits >> 62 & 3 != 2:  # the version and variant bits
        return None
    try:
        return datetime.fromtimestamp((bits >> 80) / 1000, UTC)
    except (OverflowError, ValueError, OSError):
        return None
