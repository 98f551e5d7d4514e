"""Oversized input is refused before the work that its size would cause."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable
from typing import Any

import msgspec
import pydantic
import pytest

from consumer import Consumer
from consumer.processing.calls.wrapper import _encode_result
from outbox import Event, EventType, InvalidEvent, Job, Writer, context
from outbox.envelope import lower_bound
from tests.support.recording import event

#: Over a million digits. Converting it to text would take many seconds.
HUGE = 1 << 4_000_000
LIMIT = 1000

consumer = Consumer("importer", queues=["imports"])


@consumer.task
def import_rows(rows: Any) -> None: ...


@pytest.mark.parametrize(
    ("field", "call"),
    [
        ("key", lambda: event(key=HUGE)),
        ("key", lambda: event(key=-HUGE)),
        ("version", lambda: event(version=HUGE)),
        ("topic", lambda: event(topic=[HUGE])),
        ("headers", lambda: event(headers={HUGE: "a"})),
        ("priority", lambda: Job(queue="q", type="e", payload=None, priority=HUGE)),
        ("context.tenant", lambda: context.bind(tenant=HUGE)),
        ("unique", lambda: import_rows.using(unique=HUGE).enqueue(None, [])),
    ],
)
def test_huge_integer_is_not_converted_to_text(field: str, call: Callable[[], object]) -> None:
    with pytest.raises(InvalidEvent, match="more than 4,000 digits") as refused:
        call()
    assert refused.value.field == field


class Line(pydantic.BaseModel):
    sku: str


class SerializedLine(Line):
    @pydantic.field_serializer("sku")
    def upper(self, value: str) -> str:
        return value.upper()


class Order(pydantic.BaseModel):
    lines: list[Line]


class SerializedOrder(pydantic.BaseModel):
    lines: list[SerializedLine]


@dataclasses.dataclass
class PlainOrder:
    lines: list[str]


class StructOrder(msgspec.Struct):
    lines: list[str]


PAYLOADS: dict[str, Callable[[int], Any]] = {
    "list": lambda count: [{"sku": "a"}] * count,
    "model": lambda count: Order(lines=[Line(sku="a")] * count),
    "model with a serializer": lambda count: SerializedOrder(lines=[SerializedLine(sku="a")] * count),
    "dataclass": lambda count: PlainOrder(["a"] * count),
    "struct": lambda count: StructOrder(["a"] * count),
}
any_payload = pytest.mark.parametrize("build", PAYLOADS.values(), ids=PAYLOADS)


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.envelope.size._FREE_UNITS", 20)
    monkeypatch.setattr(lower_bound, "_BYTES_PER_VALUE", 50)
    monkeypatch.setattr(lower_bound, "_writer_limits", {LIMIT})


@any_payload
@pytest.mark.usefixtures("small_limits")
def test_payload_that_no_writer_accepts_is_refused_at_its_creation(build: Any) -> None:
    payload = build(1000)
    declared = EventType("orders", "placed", type(payload))
    for create in declared, import_rows.job, lambda payload: event(payload=payload):
        with pytest.raises(InvalidEvent, match=f"limit of {LIMIT} bytes.*first create a Writer"):
            create(payload)


@any_payload
@pytest.mark.usefixtures("small_limits")
def test_payload_that_exactly_fits_a_writer_is_accepted(build: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(lower_bound, "_writer_limits", {10**6})
        data = event(payload=build(1000)).data
    Writer(max_payload_bytes=len(data))
    Writer(max_payload_bytes=1)
    assert event(payload=build(1000)).data == data


@pytest.mark.usefixtures("small_limits")
def test_payload_with_few_values_can_precede_its_writer() -> None:
    document = {"text": "x" * 2 * LIMIT}
    assert json.loads(event(payload=document).data) == document


@pytest.mark.usefixtures("small_limits")
def test_values_that_are_not_written_do_not_count() -> None:
    class Summary(pydantic.BaseModel):
        lines: list[Line]
        cache: list[int] = pydantic.Field(exclude=True)

        @pydantic.field_serializer("lines")
        def count(self, value: list[Line]) -> int:
            return len(value)

    assert event(payload=Summary(lines=[Line(sku="a")] * 1000, cache=[1] * 1000)).data == b'{"lines":1000}'


def test_default_limit_applies_without_a_larger_writer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lower_bound, "_writer_limits", set())
    Writer()
    with pytest.raises(InvalidEvent, match="limit of 1048576 bytes"):
        Event(topic="t", type="e", payload=[0] * 2_000_000)


def test_cycle_is_not_counted_up_to_a_very_high_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lower_bound, "_writer_limits", {10**12})
    cycle: list[Any] = []
    cycle.append(cycle)
    with pytest.raises(InvalidEvent, match="nested deeper"):
        event(payload=cycle)


def test_oversized_result_of_a_job_is_not_encoded() -> None:
    assert _encode_result([0] * 100_000).note == "the result was not stored: it has more than 65,536 bytes of JSON"
