"""Limits and validation rules for event fields."""

from __future__ import annotations

import re
import reprlib
import uuid
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any, Final, Literal

from outbox.errors import InvalidEvent, InvalidKey

JSON: Final = "application/json"
MAX_NAME: Final = 200  #: characters in a topic, type, key or source
MAX_HEADERS: Final = 32
MAX_HEADER_BYTES: Final = 1024
DEFAULT_MAX_PAYLOAD_BYTES: Final = 1_048_576
MAX_VERSION: Final = 2**63 - 1
#: 4,000 digits. Converting an integer to text takes quadratic time, and Python refuses it above 4,300 digits.
MAX_INTEGER_BITS: Final = 13_288

#: One pattern for names that become part of a Redis key: no braces (hash tags), colons (lanes), spaces or controls.
TOPIC_PATTERN: Final = r"[A-Za-z0-9][A-Za-z0-9._/-]{0,199}"
#: Prefix of queue topics, whose jobs each run on one worker. The rest of the topic is the queue name.
QUEUE_PREFIX: Final = "queue/"
QUEUE_PATTERN: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}"
OUTBOX_NAME_PATTERN: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
Priority = Literal["high", "normal", "low"]
#: Headers reserved on queues. On streams, they are ordinary headers.
RUN_AT, PRIORITY, LIFO = JOB_HEADERS = ("runat", "priority", "lifo")
#: When a delayed event was due. It is not `RUN_AT`, so that a handler can copy an event's headers to a job.
DUE_HEADER: Final = "outboxrunat"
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

_CONTROL = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")

_CONTENT_TYPE = re.compile(r"[!-~][ -~]{0,199}")


def check_topic(topic: str, name: str = "topic") -> str:
    """Validate and return a topic name.

    Raises:
        InvalidEvent: The name is invalid.
    """
    if not isinstance(topic, str) or not _TOPIC.fullmatch(topic):
        raise InvalidEvent(name, f"must match {TOPIC_PATTERN}, got {short_repr(topic)}")
    if is_queue(topic) and not _QUEUE.fullmatch(topic, len(QUEUE_PREFIX)):
        raise InvalidEvent(
            name, f"of a queue must be {QUEUE_PREFIX} and a name that matches {QUEUE_PATTERN}, got {topic!r}"
        )
    return topic


def check_queue(queue: str) -> str:
    """Validate and return a queue name.

    Raises:
        InvalidEvent: The name is invalid.
    """
    if not isinstance(queue, str) or not _QUEUE.fullmatch(queue):
        raise InvalidEvent("queue", f"must match {QUEUE_PATTERN}, got {short_repr(queue)}")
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


class _ShortRepr(reprlib.Repr):
    """Reads only as much of a value as it shows."""

    def __init__(self) -> None:
        super().__init__()
        self.maxlevel = 2
        self.maxstring = 80
        self.maxother = 80

    def repr_int(self, x: int, level: int) -> str:
        if x.bit_length() > MAX_INTEGER_BITS:
            return "<an integer of more than 4,000 digits>"
        return super().repr_int(x, level)


def short_repr(value: object) -> str:
    text = _ShortRepr().repr(value)
    return text if len(text) <= 80 else text[:77] + "..."


def key_text(key: Any, field: str = "key", error: type[InvalidEvent | InvalidKey] = InvalidEvent) -> Any:
    """Return an integer or UUID key in its canonical text form, and any other value unchanged.

    Raises:
        error: The key is an integer that is far too long for any field.
    """
    if type(key) is str or isinstance(key, uuid.UUID):
        return str(key)
    if isinstance(key, int) and not isinstance(key, bool):
        if key.bit_length() > MAX_INTEGER_BITS:
            raise error(field, "is too long: it has more than 4,000 digits")
        return str(Decimal(key))  # str() would use an enum's name
    return key


def check_key(key: object) -> str:
    """Validate a key, and return it as text."""
    text = key if type(key) is str else key_text(key)
    if not isinstance(text, str):
        raise InvalidEvent("key", f"must be a string, integer or UUID, got {type(text).__name__}")
    check_text("key", text)
    return text


def check_text(name: str, value: str) -> None:
    if not isinstance(value, str):
        raise InvalidEvent(name, f"must be a string, got {type(value).__name__}")
    if not 1 <= len(value) <= MAX_NAME:
        raise InvalidEvent(name, f"must have 1 to {MAX_NAME} characters, got {len(value)}")
    if _CONTROL.search(value):
        raise InvalidEvent(name, "must not contain control characters or lone surrogates")


def check_content_type(value: str) -> None:
    if not isinstance(value, str) or not _CONTENT_TYPE.fullmatch(value):
        raise InvalidEvent(
            "content_type", f"must be a media type of at most 200 ASCII characters, got {short_repr(value)}"
        )


def to_utc(name: str, instant: datetime) -> datetime:
    """Convert to UTC, rejecting naive datetimes and those outside the range that consumers can parse."""
    if instant.tzinfo is None or instant.utcoffset() is None:
        raise InvalidEvent(name, "must have a time zone; a naive datetime is ambiguous")
    try:
        return instant.astimezone(UTC)
    except OverflowError:
        raise InvalidEvent(name, _YEAR_RULE) from None


LATEST_TIME = datetime.max.replace(tzinfo=UTC)
_YEAR_RULE = "must be between the years 1 and 9999, in UTC"


def check_run_at(run_at: datetime | timedelta | None) -> datetime | None:
    if run_at is None:
        return None
    if isinstance(run_at, timedelta):
        if run_at < timedelta(0):
            raise InvalidEvent("run_at", "must not be a negative delay")
        try:
            return datetime.now(UTC) + run_at
        except OverflowError:
            raise InvalidEvent("run_at", _YEAR_RULE) from None
    if not isinstance(run_at, datetime):
        raise InvalidEvent("run_at", f"must be a datetime or a timedelta, got {type(run_at).__name__}")
    return to_utc("run_at", run_at)


def check_headers(headers: Mapping[str, str], *, for_queue: bool) -> dict[str, str]:
    if not isinstance(headers, Mapping):
        raise InvalidEvent("headers", f"must be a mapping, got {type(headers).__name__}")
    if len(headers) > MAX_HEADERS:
        raise InvalidEvent("headers", f"must have at most {MAX_HEADERS} entries, got {len(headers)}")
    for name, value in headers.items():
        check_header("headers", name, value)
        if for_queue and name in JOB_HEADERS:
            raise InvalidEvent(f"headers.{name}", "is reserved on queues; use the corresponding outbox.Job field")
    return dict(headers)


def check_header(field: str, name: str, value: str) -> None:
    """Validate one header. An error's field begins with `field`."""
    if not isinstance(name, str) or not _HEADER.fullmatch(name):
        raise InvalidEvent(field, _header_name_rule(name))
    if name in RESERVED:
        raise InvalidEvent(f"{field}.{name}", "is reserved for an event attribute")
    if not isinstance(value, str):
        raise InvalidEvent(f"{field}.{name}", f"must be a string, got {type(value).__name__}")
    if len(value) > MAX_HEADER_BYTES or len(value.encode(errors="replace")) > MAX_HEADER_BYTES:
        raise InvalidEvent(f"{field}.{name}", f"must be at most {MAX_HEADER_BYTES} bytes")
    if _CONTROL.search(value):
        raise InvalidEvent(f"{field}.{name}", "must not contain control characters or lone surrogates")


def _header_name_rule(name: object) -> str:
    rule = f"names must match {HEADER_PATTERN} (CloudEvents), got {short_repr(name)}"
    similar = re.sub(r"[^a-z0-9]", "", name[:MAX_NAME].lower()) if isinstance(name, str) else ""
    if _HEADER.fullmatch(similar) and similar not in RESERVED:
        return f"{rule}; use only lowercase letters and digits, as in {similar!r}"
    return rule
