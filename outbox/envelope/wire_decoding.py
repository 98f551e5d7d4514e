"""Conversion of stream entries to envelopes."""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import repeat
from operator import attrgetter
from typing import Any, Final

import msgspec

from outbox.envelope.events import Envelope
from outbox.envelope.payload import FAST_DECODER, decode_json
from outbox.envelope.validation import JOB_HEADERS, JSON, MAX_NAME, MAX_VERSION, RUN_AT, is_json, is_queue
from outbox.envelope.wire_encoding import WIRE_FIELDS
from outbox.errors import UndecodableEntry

#: The formats that queue_publish.lua can parse. It treats any other value as due immediately.
_RUN_AT = re.compile(r"\d{4}-\d\d-\d\d[Tt ]\d\d:\d\d:\d\d(\.\d+)?([Zz]|[+-]\d\d(:?\d\d)?)", re.ASCII)


def decode(topic: str, fields: Mapping[bytes, bytes], delivery_count: int = 1, outbox: str | None = None) -> Envelope:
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
        event_id = parse_uuid(raw_id)
    except ValueError:
        raise UndecodableEntry("id", "is not a UUID") from None
    version = None
    raw_version = texts.pop("version", None)
    if raw_version is not None:
        is_number = raw_version.isascii() and raw_version.isdigit() and len(raw_version) <= 19
        if not is_number or (version := int(raw_version)) > MAX_VERSION:
            raise UndecodableEntry("version", "is not an integer from 0 to 2**63-1")
    content_type = texts.pop("datacontenttype", None) or JSON
    payload: Any = data
    if content_type is JSON or is_json(content_type):
        try:
            payload = decode_json(data)
        except (json.JSONDecodeError, UnicodeDecodeError, RecursionError):
            raise UndecodableEntry("data", f"is not {content_type}") from None
        except ValueError as error:  # a number that Python cannot represent; the message does not quote it
            raise UndecodableEntry("data", f"cannot be read as {content_type}: {error}") from None
    when = _time(texts, "time") or _uuid7_time(event_id)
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
        event_id,
        topic,
        kind,
        data,
        payload,
        key,
        version,
        content_type,
        when,
        source,
        texts,
        delivery_count,
        run_at,
        outbox,
    )


def decode_uniform(
    topic: str, entries: Sequence[Mapping[bytes, bytes]], outbox: str | None = None
) -> list[Envelope] | None:
    """Decode first deliveries that have the same fields in the same order.

    Decoding by column is three times as fast as `decode`. Returns None if the caller must fall back to `decode`.
    """
    names = tuple(entries[0])
    if b"datacontenttype" in names or b"time" in names:
        return None
    if is_queue(topic) and not _JOB_OPTIONS.isdisjoint(names):
        return None
    columns = dict(zip(names, zip(*[entry.values() for entry in entries], strict=True), strict=True))
    try:
        data, versions = columns.pop(b"data"), columns.pop(b"version", None)
        texts = {name: _column(columns.pop(name), MAX_NAME) for name in _NAMES if name in columns}
        headers = {name.decode(): _column(column) for name, column in columns.items() if name not in _SKIPPED_FIELDS}
        ids = msgspec.convert(texts[b"id"], list[uuid.UUID])
        if not all(texts[b"type"]):
            return None
        events = map(
            Envelope,
            ids,
            repeat(topic),
            texts[b"type"],
            data,
            map(FAST_DECODER.decode, data),
            texts.get(b"subject", repeat(None)),
            repeat(None) if versions is None else _versions(versions),
            repeat(JSON),
            _uuid7_times(ids),
            texts.get(b"source", repeat(None)),
            _rows(headers),
            repeat(1),
            repeat(None),
            repeat(outbox),
        )
        return list(events)
    except (KeyError, ValueError, msgspec.MsgspecError, RecursionError):
        return None


_NAMES: Final = (b"id", b"type", b"subject", b"source")
_JOB_OPTIONS: Final = frozenset(name.encode() for name in JOB_HEADERS)


def _column(raw: Sequence[bytes], longest: int | None = None) -> list[str]:
    """Decode a column of text values.

    Raises:
        ValueError: A value is not UTF-8, contains NUL or exceeds `longest` characters.
    """
    texts = b"\0".join(raw).decode().split("\0")
    if len(texts) != len(raw) or (longest is not None and len(max(texts, key=len)) > longest):
        raise ValueError("the column cannot be decoded in bulk")
    return texts


def _versions(raw: Sequence[bytes]) -> list[int]:
    """Parse a column of versions. Raise ValueError if one is malformed or might be too large."""
    if not all(map(bytes.isdigit, raw)) or len(max(raw, key=len)) > 18:
        raise ValueError("the column cannot be decoded in bulk")
    return list(map(int, raw))


def _rows(columns: Mapping[str, Sequence[str]]) -> Iterator[dict[str, str]]:
    """Iterate over each entry's headers, or endlessly over new empty dictionaries if there are none."""
    if not columns:
        return iter(dict, None)
    return (dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True))


def parse_uuid(text: str) -> uuid.UUID:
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
_SKIPPED_FIELDS: Final = frozenset([b"data", b"batch", b"specversion"])


def _texts(fields: Mapping[bytes, bytes]) -> dict[str, str]:
    """Decode the text fields. They are validated in bulk first, because most entries are valid.

    Raises:
        UndecodableEntry: A field is invalid.
    """
    try:
        texts = {name.decode(): raw.decode() for name, raw in fields.items() if name not in _SKIPPED_FIELDS}
    except UnicodeDecodeError:
        pass
    else:
        together = "".join(texts.values())
        if "\x00" not in together and (len(together) <= MAX_NAME or len(max(texts.values(), key=len)) <= MAX_NAME):
            return texts
    texts = {}
    for name, raw in sorted(fields.items(), key=_attributes_first):
        if name in _SKIPPED_FIELDS:
            continue
        shown = name.decode(errors="replace")
        try:
            text = texts[name.decode()] = raw.decode()
        except UnicodeDecodeError:
            raise UndecodableEntry(shown, "is not UTF-8") from None
        if shown in WIRE_FIELDS:
            if "\x00" in text:
                raise UndecodableEntry(shown, "has a NUL character, which PostgreSQL cannot hold")
            if len(text) > MAX_NAME:
                raise UndecodableEntry(shown, f"has more than {MAX_NAME} characters")
    return texts


def _attributes_first(field: tuple[bytes, bytes]) -> int:
    name = field[0].decode(errors="replace")
    return WIRE_FIELDS.index(name) if name in WIRE_FIELDS else len(WIRE_FIELDS)


def _uuid7_times(ids: Sequence[uuid.UUID]) -> Sequence[datetime | None]:
    """Apply `_uuid7_time` in bulk. May raise a msgspec error or ValueError for a timestamp after the year 9999."""
    seconds = [(bits >> 80) / 1000 for bits in map(_BITS, ids) if bits >> 76 & 15 == 7 and bits >> 62 & 3 == 2]
    if len(seconds) < len(ids):
        return list(map(_uuid7_time, ids))
    return msgspec.convert(seconds, list[datetime], strict=False)


_BITS: Final = attrgetter("int")


def _uuid7_time(event_id: uuid.UUID) -> datetime | None:
    """The millisecond in a UUIDv7 (RFC 9562, section 5.7), or None for other versions."""
    bits = event_id.int
    if bits >> 76 & 15 != 7 or bits >> 62 & 3 != 2:  # the version and variant bits
        return None
    try:
        return datetime.fromtimestamp((bits >> 80) / 1000, UTC)
    except (OverflowError, ValueError, OSError):
        return None
