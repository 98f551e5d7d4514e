"""Event validation and payload encoding."""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import math
import uuid
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any

import msgspec
import pydantic
import pytest

from outbox.envelope import (
    JSON,
    MAX_VERSION,
    RESERVED,
    check_topic,
    encode_json,
    is_json,
)
from outbox.errors import InvalidEvent
from tests.outbox.envelope.envelopes import NAIVE, event, received

REFUSALS = [
    ("topic", {"topic": ""}, "must match"),
    ("topic", {"topic": "a:b"}, "must match"),
    ("topic", {"topic": "{a}"}, "must match"),
    ("topic", {"topic": "a b"}, "must match"),
    ("topic", {"topic": "a\n"}, "must match"),
    ("topic", {"topic": "t" * 201}, "must match"),
    ("topic", {"topic": None}, "must match"),
    ("type", {"type": ""}, "1 to 200"),
    ("type", {"type": "t" * 201}, "1 to 200"),
    ("type", {"type": "a\x00b"}, "control"),
    ("type", {"type": 7}, "string"),
    ("key", {"key": ""}, "1 to 200"),
    ("key", {"key": "k" * 201}, "1 to 200"),
    ("key", {"key": "a\x00b"}, "control"),
    ("key", {"key": "\ud800"}, "surrogate"),
    ("key", {"key": 1.5}, "string"),
    ("source", {"source": "a\tb"}, "control"),
    ("source", {"source": ""}, "1 to 200"),
    ("version", {"version": -1}, "between 0 and"),
    ("version", {"version": 2**63}, "between 0 and"),
    ("version", {"version": True}, "integer"),
    ("version", {"version": 1.0}, "integer"),
    ("version", {"version": "1"}, "integer"),
    ("id", {"id": str(uuid.uuid4())}, "uuid.UUID"),
    ("time", {"time": NAIVE}, "time zone"),
    ("time", {"time": "2026-01-01T00:00:00Z"}, "datetime"),
    ("time", {"time": datetime.max.replace(tzinfo=timezone(-timedelta(hours=1)))}, "years 1 and 9999"),
    ("headers", {"headers": [("a", "b")]}, "mapping"),
    ("headers", {"headers": {"A": "b"}}, "names must match"),
    ("headers", {"headers": {"trace-parent": "b"}}, "names must match"),
    ("headers", {"headers": {"1a": "b"}}, "names must match"),
    ("headers", {"headers": {"h" * 41: "b"}}, "names must match"),
    ("headers", {"headers": {1: "b"}}, "names must match"),
    ("headers", {"headers": {f"h{n}": "" for n in range(33)}}, "at most 32"),
    ("headers.a", {"headers": {"a": 1}}, "string"),
    ("headers.a", {"headers": {"a": "x" * 1025}}, "1024 bytes"),
    ("headers.a", {"headers": {"a": "é" * 513}}, "1024 bytes"),
    ("headers.a", {"headers": {"a": "x\ny"}}, "control"),
    ("headers.a", {"headers": {"a": "\udfff"}}, "surrogate"),
    ("content_type", {"payload": b"x"}, "with a bytes payload"),
    ("content_type", {"payload": b"x", "content_type": "a\nb"}, "media type"),
    ("content_type", {"payload": b"x", "content_type": ""}, "media type"),
    ("content_type", {"payload": b"x", "content_type": "é/x"}, "media type"),
    ("content_type", {"payload": {}, "content_type": "text/plain"}, "bytes"),
    ("content_type", {"payload": {}, "content_type": 1}, "media type"),
    ("payload", {"payload": b"{", "content_type": JSON}, "valid JSON"),
    ("payload", {"payload": b"\xff", "content_type": "application/vnd.x+json"}, "valid JSON"),
    ("payload", {"payload": b"NaN", "content_type": JSON}, "valid JSON"),
    ("payload", {"payload": b"[-1e400]", "content_type": JSON}, "a number is too large for a float"),
    ("payload", {"payload": b"[" * 100_000 + b"]" * 100_000, "content_type": JSON}, "valid JSON"),
    ("payload", {"payload": object()}, "JSON"),
    ("payload.a[1]", {"payload": {"a": [1, {2}]}}, "JSON"),
    ("payload.a", {"payload": {"a": b"x"}}, "bytes"),
    ("payload.a", {"payload": {"a": {1: 2}}}, "keys must be strings"),
    ("payload.a", {"payload": {"a": time(1, 2)}}, "naive time"),
    ("payload.a", {"payload": {"a": Decimal("NaN")}}, "JSON cannot represent"),
    ("payload.a", {"payload": {"a": 10**5000}}, "digits"),
]


@pytest.mark.parametrize(("field", "broken", "rule"), REFUSALS)
def test_validation_error_names_field_and_rule(field: str, broken: dict[str, Any], rule: str) -> None:
    with pytest.raises(InvalidEvent, match=rf"^{field.replace('[', '.').replace(']', '.')}: ") as refused:
        event(**broken)
    assert refused.value.field == field
    assert rule in refused.value.rule
    assert not refused.value.retryable


@pytest.mark.parametrize("name", sorted(RESERVED))
def test_attribute_names_are_rejected_as_headers(name: str) -> None:
    with pytest.raises(InvalidEvent, match=f"headers.{name}"):
        event(headers={name: "x"})


def test_limits_themselves_are_allowed() -> None:
    allowed = event(
        topic="T" * 200, type="t" * 200, key="é" * 200, source="s" * 200, version=MAX_VERSION,
        headers={f"h{n}": "x" * 1024 for n in range(32)},
    )  # fmt: skip
    assert received(allowed).key == "é" * 200
    assert event(version=0).version == 0


def test_nesting_is_bounded() -> None:
    endless: list[Any] = []
    endless.append(endless)
    with pytest.raises(InvalidEvent, match="nested deeper"):
        event(payload=endless)


def test_a_topic_is_checked_under_the_name_given() -> None:
    assert check_topic("a/b-c_d.e") == "a/b-c_d.e"
    with pytest.raises(InvalidEvent, match="topics"):
        check_topic("a b", "topics")


@pytest.mark.parametrize(
    "text", ["a\x00b", "emoji 😀", "שלום", "e\u0301", "𠜎", "\u2028", "\x7f", "\ufeff", "\\u0000", '"\\']
)
def test_any_text_in_a_payload_comes_back_equal(text: str) -> None:
    got = received(event(payload={"t": [text], text: 1}))
    assert got.payload == {"t": [text], text: 1}
    assert hashlib.sha256(got.data).digest() == hashlib.sha256(encode_json({"t": [text], text: 1})).digest()


@pytest.mark.parametrize(
    ("payload", "field"),
    [({"t": ["\ud800"]}, "payload.t[0]"), ({"t": {"\udfff": 1}}, "payload.t.<key>"), ("\ud83d", "payload")],
)
def test_a_lone_surrogate_is_refused_with_its_path(payload: Any, field: str) -> None:
    with pytest.raises(InvalidEvent, match="surrogate") as refused:
        event(payload=payload)
    assert refused.value.field == field


@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
def test_numbers_that_json_cannot_hold_are_refused_with_their_path(number: float) -> None:
    with pytest.raises(InvalidEvent, match="JSON cannot represent") as refused:
        event(payload={"a": [1, [number]]})
    assert refused.value.field == "payload.a[1][0]"


def test_a_naive_datetime_is_refused_and_an_aware_one_keeps_its_instant() -> None:
    with pytest.raises(InvalidEvent, match="naive datetime") as refused:
        event(payload={"at": NAIVE})
    assert refused.value.field == "payload.at"
    kolkata = NAIVE.replace(tzinfo=timezone(timedelta(hours=5, minutes=30)))
    got = received(event(payload={"at": kolkata}, time=kolkata))
    assert datetime.fromisoformat(got.payload["at"]) == kolkata
    assert got.time == kolkata


class Color(enum.Enum):
    RED = "red"


class Size(str, enum.Enum):  # noqa: UP042 - the older form, whose str() is not its value
    BIG = "big"


@dataclasses.dataclass
class Money:
    amount: Decimal
    of: Color = Color.RED


class Struct(msgspec.Struct):
    amount: Decimal
    at: datetime
    items: list[Money]


class Model(pydantic.BaseModel):
    amount: Decimal
    other: int = pydantic.Field(alias="Other")


AT = datetime(2026, 1, 2, tzinfo=UTC)


@pytest.mark.parametrize(
    ("payload", "value"),
    [
        (Money(Decimal("0.10")), {"amount": "0.10", "of": "red"}),
        (
            Struct(Decimal("1E+3"), AT, [Money(Decimal(1))]),
            {"amount": "1E+3", "at": "2026-01-02T00:00:00+00:00", "items": [{"amount": "1", "of": "red"}]},
        ),
        (Model(amount=Decimal("2.50"), Other=1), {"amount": "2.50", "Other": 1}),
        ([Model(amount=Decimal(1), Other=2)], [{"amount": "1", "Other": 2}]),
        ((1, "a", None, True), [1, "a", None, True]),
        ({"day": date(2026, 1, 2), "id": uuid.UUID(int=5)}, {"day": "2026-01-02", "id": str(uuid.UUID(int=5))}),
        ({Size.BIG: Size.BIG}, {"big": "big"}),
        ("text", "text"),
    ],
)
def test_kinds_of_payload(payload: Any, value: Any) -> None:
    got = received(event(payload=payload))
    assert got.payload == value
    assert got.content_type == JSON


@pytest.mark.parametrize(
    ("payload", "field"),
    [
        (Money(Decimal("Infinity")), "payload.amount"),
        (Struct(Decimal(1), NAIVE, []), "payload.at"),
        (Struct(Decimal(1), AT, [Money(Decimal("sNaN"))]), "payload.items[0].amount"),
        ([Model.model_construct(amount=math.nan)], "payload[0].amount"),
        (Struct(Decimal(1), AT, [object()]), "payload"),  # type: ignore[list-item]  # under test
    ],
)
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")  # the model is invalid on purpose
def test_inside_a_typed_payload_the_path_is_named_too(payload: Any, field: str) -> None:
    with pytest.raises(InvalidEvent) as refused:
        event(payload=payload)
    assert refused.value.field == field


@pytest.mark.parametrize("data", [b"", b"\xff\xfe\x00\x80", bytes(range(256))])
@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview])
def test_bytes_are_received_equal_as_bytes(data: bytes, kind: Any) -> None:
    got = received(event(payload=kind(data), content_type="application/octet-stream"))
    assert (got.data, got.payload, got.content_type) == (data, data, "application/octet-stream")


def test_json_given_as_bytes_is_kept_to_the_byte_and_decoded() -> None:
    data = b'{ "b": 1.10,\n "a": 9007199254740993 }'
    got = received(event(payload=data, content_type="application/vnd.bank+json; charset=utf-8"))
    assert got.data == data
    assert got.payload == {"b": 1.1, "a": 9007199254740993}


@pytest.mark.parametrize("number", [9007199254740993, 9223372036854775807, -1, 2**80, 0])
def test_integers_are_exact(number: int) -> None:
    got = received(event(payload={"n": number}, version=MAX_VERSION))
    assert (got.payload["n"], type(got.payload["n"])) == (number, int)
    assert got.version == MAX_VERSION


@pytest.mark.parametrize("text", ["1234567890.123456789", "1E+3", "0.10", "0.1234567890123456789", "-0"])
def test_decimals_are_exact_as_strings(text: str) -> None:
    got = received(event(payload={"d": Decimal(text)}))
    assert got.payload == {"d": text}
    assert str(Decimal(got.payload["d"])) == text
    assert sum(Decimal(received(event(payload=Decimal("0.10"))).payload) for _ in range(3)) == Decimal("0.30")


@pytest.mark.parametrize("payload", [None, {}, [], "", 0, False])
def test_an_empty_payload_is_that_value(payload: Any) -> None:
    got = received(event(payload=payload))
    assert got.payload == payload
    assert type(got.payload) is type(payload)


@pytest.mark.parametrize(
    ("content_type", "json_"),
    [(JSON, True), ("Application/JSON; charset=utf-8", True), ("application/x+json", True), ("text/json", False)],
)
def test_json_media_types_are_recognized(content_type: str, json_: bool) -> None:
    assert is_json(content_type) is json_
