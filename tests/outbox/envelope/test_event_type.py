"""`EventType` in the producer."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pytest

from consumer.testing import envelope
from outbox import Event, EventType, InvalidEvent


@dataclass
class Placed:
    points: int
    at: datetime | None = None


class Paid(msgspec.Struct, rename="camel"):
    net_amount: Decimal


class Deposit(pydantic.BaseModel):
    kind: Literal["deposit"] = "deposit"
    cents: int = pydantic.Field(gt=0, serialization_alias="amount")


class Refund(pydantic.BaseModel):
    kind: Literal["refund"] = "refund"


@dataclass
class Statement:
    deposits: list[Deposit]


T = TypeVar("T")


class Page(msgspec.Struct, Generic[T]):
    items: list[T]


class Named(TypedDict):
    name: str


PLACED = EventType("orders", "order.placed", Placed)


def test_call_returns_the_event_that_the_constructor_does():
    fields = {"key": 7, "version": 0, "id": UUID(int=0), "time": datetime.now(UTC), "source": "/shop"}
    fields |= {"headers": {"tenant": "acme"}, "content_type": "application/vnd.shop+json"}
    declared = PLACED(Placed(50), **fields)
    direct = Event(topic="orders", type="order.placed", payload=Placed(50), **fields)
    assert (type(declared), declared, declared.data) == (Event, direct, direct.data)


def test_each_call_has_its_own_id():
    first, second = PLACED(Placed(1)), PLACED(Placed(1))
    assert first.id != second.id
    assert first.id.version == 7


@pytest.mark.parametrize(("kind", "payload"), [
    (Placed, Placed(1, datetime.now(UTC))), (Paid, Paid(Decimal("1.50"))), (Deposit, Deposit(cents=5)),
    (Deposit | Refund, Refund()), (Statement, Statement([Deposit(cents=5)])), (list[Placed], [Placed(1)]),
    (Named, {"name": "a"}), (dict[str, int], {"a": 1}), (Annotated[int, msgspec.Meta(gt=0)], 1), (None, None),
    (Page[Deposit], Page([Deposit(cents=5)])), (Any, [1]), (object, "a"),
])  # fmt: skip
def test_consumer_receives_the_producers_payload(kind, payload):
    declaration = EventType("orders", "changed", kind)
    assert envelope(declaration(payload), declaration).payload == payload


def test_bytes_need_a_media_type_other_than_json():
    scanned = EventType("orders", "scanned", bytes)
    assert envelope(scanned(b"\0", content_type="image/png"), scanned).payload == b"\0"
    with pytest.raises(InvalidEvent, match="expects bytes"):
        scanned(b"{}", content_type="application/json")


@pytest.mark.parametrize(("kind", "payload", "field"), [
    (Placed, Placed("secret"), "payload.points"),
    (Placed, Placed(1, datetime(2030, 1, 1)), "payload.at"),
    (Placed, Placed(1, "2030-01-01T00:00:00"), "payload.at"),
    (Placed, Paid(Decimal(1)), "payload"),
    (list[Placed], [Placed(1), Placed(None)], "payload[1].points"),
    (Deposit, Deposit.model_construct(cents=-1), "payload.cents"),
    (Statement, Statement([{"cents": "secret"}]), "payload.deposits[0].cents"),
])  # fmt: skip
def test_payload_that_a_consumer_would_reject_is_refused(kind, payload, field):
    with pytest.raises(InvalidEvent) as raised:
        EventType("orders", "changed", kind)(payload)
    assert raised.value.field == field
    assert "secret" not in str(raised.value)


class StoredDeposit(Deposit):
    card: str = "secret"


@dataclass
class Awarded:
    points: int


@pytest.mark.parametrize(("kind", "payload"), [
    (Deposit | Refund, StoredDeposit(cents=1)), (Placed, Awarded(1)), (Placed, {"points": 1, "att": None}),
])  # fmt: skip
def test_payload_of_another_class_is_refused_although_it_decodes(kind, payload):
    with pytest.raises(InvalidEvent, match=f"of class {type(payload).__name__}"):
        EventType("orders", "changed", kind)(payload)


def test_generic_model_needs_no_arguments_in_the_call():
    class Box(pydantic.BaseModel, Generic[T]):
        item: T

    assert EventType("orders", "boxed", Box[int])(Box(item=1)).data == b'{"item":1}'


@pytest.mark.parametrize(("arguments", "field"), [
    (("my orders", "placed", Placed), "topic"), (("queue/mail", "placed", Placed), "topic"),
    (("orders", "", Placed), "type"), (("orders", "*", Placed), "type"),
    (("orders", "placed", complex), "payload"), (("orders", "placed", Placed(1)), "payload"),
])  # fmt: skip
def test_invalid_declaration_is_refused(arguments, field):
    with pytest.raises(InvalidEvent) as raised:
        EventType(*arguments)
    assert raised.value.field == field


@pytest.mark.parametrize(("topic", "type", "field"), [("returns", PLACED.type, "topic"), ("orders", "paid", "type")])
def test_envelope_refuses_an_event_of_another_declaration(topic, type, field):
    with pytest.raises(InvalidEvent) as raised:
        envelope(Event(topic=topic, type=type, payload=Placed(1)), PLACED)
    assert raised.value.field == field


def test_field_of_a_job_names_the_remedy():
    with pytest.raises(TypeError, match=r"priority.*outbox\.Job"):
        Event(topic="orders", type="placed", payload={}, priority="high")
    with pytest.raises(TypeError, match=r"priority.*outbox\.Job"):
        PLACED(Placed(1), priority="high")
    with pytest.raises(TypeError, match=r"'keys'[^:]*$"):
        Event(topic="orders", type="placed", payload={}, keys=1)


@pytest.mark.parametrize(("name", "similar"), [("tenant_id", "tenantid"), ("X-Request-ID", "xrequestid")])
def test_invalid_header_name_suggests_a_valid_one(name, similar):
    with pytest.raises(InvalidEvent, match=f"as in '{similar}'"):
        PLACED(Placed(1), headers={name: "a"})
