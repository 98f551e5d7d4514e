"""Encoding and decoding of stream entries."""

from __future__ import annotations

import dataclasses
import hashlib
import uuid
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outbox.envelope import (
    MAX_VERSION,
    Envelope,
    Event,
    decode,
    decode_json,
    decode_uniform,
    wire,
)
from outbox.errors import InvalidEvent, UndecodableEntry
from outbox.transport import Delivery, decode_ahead
from tests.outbox.envelope.envelopes import as_row, entry, event, received
from tests.support.properties import seeded


class _Zone(tzinfo):
    """Offsets that no zone has."""

    def utcoffset(self, _when: datetime | None) -> timedelta:
        return timedelta(hours=5, minutes=45, seconds=7)

    def dst(self, _when: datetime | None) -> timedelta:
        return timedelta(0)


_names = st.text(
    st.characters(exclude_categories=["Cs"], exclude_characters=[*map(chr, range(32)), "\x7f"]),
    min_size=1, max_size=50,
)  # fmt: skip
_texts = st.text(st.characters(exclude_categories=["Cs"]))
_json = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | _texts,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(_texts, inner, max_size=4),
    max_leaves=10,
)
_contents = st.fixed_dictionaries({"payload": _json}) | st.fixed_dictionaries(
    {"payload": st.binary(), "content_type": st.just("application/octet-stream")}
)
_events = st.builds(
    lambda content, fields: event(**content, **fields),
    _contents,
    st.fixed_dictionaries(
        {"type": _names, "topic": st.from_regex(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,20}", fullmatch=True)},
        optional={
            "key": _names,
            "version": st.integers(0, MAX_VERSION),
            "id": st.uuids(),
            "source": _names,
            "time": st.datetimes(
                min_value=datetime(2, 1, 1),
                timezones=st.sampled_from([UTC, timezone(timedelta(hours=-11)), _Zone()]),
            ),
            "headers": st.dictionaries(
                st.from_regex(r"x[a-z0-9]{0,10}", fullmatch=True),
                st.text(st.characters(exclude_categories=["Cs"], exclude_characters=[*map(chr, range(32)), "\x7f"])),
                max_size=3,
            ),
        },
    ),
)


@pytest.mark.long
@seeded(150)
@given(_events)
def test_events_survive_a_round_trip(recorded: Event) -> None:
    got = received(recorded)
    assert got.data == recorded.data
    assert got.payload == recorded.payload
    assert (got.id, got.topic, got.type, got.key, got.version, got.source, got.headers) == (
        recorded.id, recorded.topic, recorded.type, recorded.key, recorded.version, recorded.source, recorded.headers,
    )  # fmt: skip
    if recorded.time is not None:
        assert got.time == recorded.time
    assert got.content_type == recorded.content_type or recorded.content_type is None


def test_absent_fields_are_omitted() -> None:
    recorded = event()
    assert entry(recorded) == {
        b"data": b'{"a":1}', b"id": str(recorded.id).encode(), b"type": b"payment.received"
    }  # fmt: skip


@pytest.mark.long
@seeded(100)
@given(st.lists(_events, max_size=6), st.integers(1, 3))
def test_bulk_encoding_matches_single_encoding(events: list[Event], repeated: int) -> None:
    events = [recorded for recorded in events for _ in range(repeated)]
    runs = wire([(*as_row(recorded), 17, "further") for recorded in events])
    assert [fields for run in runs for fields in run.entries()] == [entry(recorded) for recorded in events]
    marked = [fields for run in wire([as_row(e) for e in events], "41:ab") for fields in run.entries()]
    assert [fields.pop(b"batch", None) for fields in marked] == [None] * (len(events) - 1) + [b"41:ab"] * bool(events)
    assert marked == [entry(recorded) for recorded in events]


def test_entries_with_the_same_fields_are_one_run() -> None:
    rows = [as_row(event(key=str(n), headers={"a": "1"} if n > 5 else {})) for n in range(10)]
    assert [len(run) for run in wire(rows)] == [6, 4]
    assert [len(run) for run in wire(rows, "1:ab")] == [6, 3, 1]


def test_time_defaults_to_the_uuid7_timestamp() -> None:
    before = datetime.now(UTC) - timedelta(milliseconds=1)
    got = received(event())
    assert got.time is not None
    assert before <= got.time <= datetime.now(UTC)
    assert received(event(id=uuid.uuid4())).time is None


def test_derived_id_is_deterministic_per_name() -> None:
    one = received(event(id=uuid.UUID("0198f000-0000-7000-8000-000000000001")))
    # An independent implementation: SHA-1 of the id's bytes and the name, with version and variant set.
    digest = bytearray(hashlib.sha1(one.id.bytes + "receipt é".encode()).digest()[:16])
    digest[6], digest[8] = digest[6] & 0x0F | 0x50, digest[8] & 0x3F | 0x80
    assert one.derived_id("receipt é") == uuid.UUID(bytes=bytes(digest))
    assert one.derived_id("receipt é").version == 5
    others = {one.derived_id("receipt"), one.derived_id("Receipt"), received(event()).derived_id("receipt é")}
    assert one.derived_id("receipt é") not in others
    assert len(others) == 3


@pytest.mark.parametrize("name", ["", "a\x00", "\ud800", "x" * 201, 7, None])
def test_derived_id_rejects_invalid_names(name: Any) -> None:
    with pytest.raises(InvalidEvent, match="^name: must ") as refused:
        received(event()).derived_id(name)
    assert refused.value.field == "name"


def test_ids_are_stable_and_unique() -> None:
    one, two = event(), event()
    assert one.id.version == 7
    assert one.id < two.id
    assert dataclasses.replace(one, key="k").id == one.id


def test_unknown_fields_are_headers_and_the_relays_own_are_not() -> None:
    fields = entry(event()) | {b"tracestate": b"x=1", b"batch": b"7", b"specversion": b"1.0", "ü".encode(): b""}
    assert decode("payments", fields, 3).headers == {"tracestate": "x=1", "ü": ""}
    assert decode("payments", fields, 3).delivery_count == 3


@pytest.mark.parametrize(
    ("field", "change"),
    [
        ("id", {b"id": None}),
        ("id", {b"id": b"not-a-uuid"}),
        ("id", {b"id": b"\xff"}),
        ("type", {b"type": None}),
        ("type", {b"type": b""}),
        ("type", {b"type": b"a\x00"}),
        ("type", {b"type": b"t" * 201}),
        ("data", {b"data": None}),
        ("data", {b"data": b"{"}),
        ("data", {b"data": b""}),
        ("data", {b"data": b"\xff\xfe\x00\x80"}),
        ("data", {b"data": b"NaN"}),
        ("data", {b"data": b"1e400"}),
        ("data", {b"data": b"[" * 100_000}),
        ("data", {b"data": b"1" * 5000}),
        ("version", {b"version": b"-1"}),
        ("version", {b"version": b"1.0"}),
        ("version", {b"version": b""}),
        ("version", {b"version": b" 1"}),
        ("version", {b"version": b"9223372036854775808"}),
        ("version", {b"version": "\u0661".encode()}),
        ("subject", {b"subject": b"\xff"}),
        ("subject", {b"subject": b"a\x00b"}),
        ("time", {b"time": b"yesterday"}),
        ("time", {b"time": b"2026-01-01T00:00:00"}),
        ("source", {b"source": b"\x80"}),
        ("x", {b"x": b"\xff"}),
        ("\ufffd", {b"\xff": b"x"}),
    ],
)
def test_a_malformed_field_is_named(field: str, change: dict[bytes, bytes | None]) -> None:
    fields = {name: value for name, value in (entry(event()) | change).items() if value is not None}
    with pytest.raises(UndecodableEntry) as refused:
        decode("payments", fields)
    assert refused.value.field == field
    assert not refused.value.retryable


def test_extra_unknown_fields_do_no_harm() -> None:
    assert decode("payments", entry(event()) | {b"whatever": b"1"}).payload == {"a": 1}


@pytest.mark.long
@seeded(100)
@given(st.dictionaries(st.sampled_from([b"id", b"type", b"data", b"version", b"time", b"subject", b"z"]), st.binary()))
def test_any_entry_is_decoded_or_refused_and_nothing_else(fields: dict[bytes, bytes]) -> None:
    with suppress(UndecodableEntry):
        assert isinstance(decode("payments", fields), Envelope)


def decode_or_error(
    fields: dict[bytes, bytes], ahead: Delivery | None = None, topic: str = "payments"
) -> Envelope | str:
    """Return the decoded event or the error, from `fields` or from the prefetched delivery `ahead`."""
    try:
        return decode(topic, fields) if ahead is None else ahead.event()
    except UndecodableEntry as error:
        return str(error)


def read_ahead(entries: list[dict[bytes, bytes]], topic: str = "payments") -> list[Envelope | str]:
    deliveries = [Delivery(topic, f"{n}-0", fields) for n, fields in enumerate(entries)]
    decode_ahead(deliveries)
    return [decode_or_error({}, delivery) for delivery in deliveries]


@pytest.mark.long
@seeded(100)
@given(st.lists(_events, max_size=6), st.integers(1, 3))
def test_bulk_decoding_matches_single_decoding(events: list[Event], repeated: int) -> None:
    entries = [entry(recorded) for recorded in events for _ in range(repeated)]
    assert read_ahead(entries) == [decode_or_error(fields) for fields in entries]


_usual = {
    b"data": b"[1, 2.5]",
    b"id": str(uuid.UUID(int=7 << 76 | 2 << 62)).encode(),
    b"type": b"a",
    b"subject": b"k",
    b"version": b"3",
    b"source": b"/s",
    b"traceparent": b"00",
}
_odd = [
    b"",
    b"\0",
    b"a\0b",
    b"\xff",
    "\u0663".encode(),
    b"+1",
    b"1_0",
    b" 1",
    b"9" * 18,
    b"9" * 19,
    b"x" * 200,
    b"x" * 201,
    b"{",
    b"NaN",
    b"1e400",
    str(uuid.UUID(int=(1 << 128) - 1)).encode(),
    b"{" + str(uuid.uuid4()).encode() + b"}",
    str(uuid.UUID(int=(1 << 128) - 1 & ~(15 << 76 | 3 << 62) | 7 << 76 | 2 << 62)).encode(),
]


@pytest.mark.parametrize("name", [*_usual, b"time", b"datacontenttype", b"specversion", b"batch", b"runat"])
@pytest.mark.parametrize("topic", ["payments", "queue/mail"])
def test_unusual_entry_decodes_identically_in_bulk(name: bytes, topic: str) -> None:
    usual = {name: b"2026-01-02T03:04:05Z"} | _usual
    for odd in _odd:
        entries = [usual, usual | {name: odd}, usual]
        assert read_ahead(entries, topic) == [decode_or_error(fields, topic=topic) for fields in entries]
    del usual[name]
    assert read_ahead([usual, usual], topic) == [decode_or_error(usual, topic=topic)] * 2


@pytest.mark.parametrize("more", [{}, {"key": "k", "version": 3}, {"source": "/s", "headers": {"traceparent": "00"}}])
def test_usual_events_are_read_column_by_column(more: dict[str, Any]) -> None:
    """Guards against a silent fallback to the slow path."""
    found = decode_uniform("payments", [entry(event(**more)), entry(event(**more))])
    assert found
    assert found[0].headers is not found[1].headers


def test_jobs_without_options_are_read_column_by_column() -> None:
    entries = [entry(event()), entry(event(payload={"other": 1}))]
    assert decode_uniform("queue/mail", entries) == [decode("queue/mail", fields) for fields in entries]


@pytest.mark.parametrize("option", [{b"priority": b"high"}, {b"lifo": b"1"}, {b"runat": b"2030-01-01T00:00:00Z"}])
def test_bulk_decoding_keeps_a_jobs_options_out_of_its_headers(option: dict[bytes, bytes]) -> None:
    deliveries = [Delivery("queue/mail", f"{n}-0", {**entry(event()), **option}) for n in range(2)]
    decode_ahead(deliveries)
    assert [each.event() for each in deliveries] == [decode("queue/mail", each.fields) for each in deliveries]


def test_bulk_decoding_distinguishes_field_names() -> None:
    entries = [entry(event(key="a")), entry(event(source="b")), entry(event(headers={"c": "d"}))]
    assert read_ahead(entries) == [decode_or_error(fields) for fields in entries]


def test_bulk_decoding_preserves_delivery_count() -> None:
    deliveries = [Delivery("payments", f"{n}-0", entry(event()), count) for n, count in enumerate((1, 1, 2, 2))]
    decode_ahead(deliveries)
    assert [delivery.event().delivery_count for delivery in deliveries] == [1, 1, 2, 2]


def test_decoding_is_strict() -> None:
    for data in (b"NaN", b"Infinity", b"-Infinity", b"{'a': 1}", b"\xef\xbb\xbf1", b"1 2", b""):
        with pytest.raises(ValueError):  # noqa: PT011 - JSONDecodeError, UnicodeDecodeError and our own: all of them
            decode_json(data)


def test_no_number_becomes_infinite_on_the_way() -> None:
    """Python's json parses overflow as inf, which would corrupt sums in a numeric column."""
    for data in (b"1e400", b'{"a": [-1e309]}', b"1" * 400 + b".5"):
        with pytest.raises(ValueError, match="too large for a float"):
            decode_json(data)
    assert decode_json(b"[1e308, 1e-400, -0.0, 1.5]") == [1e308, 0.0, 0.0, 1.5]
