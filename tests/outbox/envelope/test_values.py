"""A declared payload or a task's argument arrives equal, or the call names the field that would not."""

import collections
import dataclasses
import enum
import json
import uuid
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, NamedTuple, NewType, TypedDict, TypeVar
from unittest.mock import Mock

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field

from outbox import Event, EventType, InvalidEvent
from outbox.envelope import comparison
from tests.support.generated_values import (
    Color,
    Credit,
    Debit,
    Doubled,
    Escaped,
    outcomes,
    through_event,
    through_task,
)

ID = uuid.UUID(int=7)
AT = datetime(2030, 1, 2, tzinfo=UTC)
T = TypeVar("T")
BOTH_WAYS = pytest.mark.parametrize(("send", "root"), [(through_event, "payload"), (through_task, "payload.value")])


@dataclass
class Customer:
    id: int


@dataclass
class StoredCustomer(Customer):
    password_hash: str


@dataclass
class Order:
    customer: Customer


@dataclass
class Shipment:
    """Its own ``==`` hides a difference."""

    customer: Customer

    def __eq__(self, other):
        return isinstance(other, Shipment)

    __hash__ = None


class Profile(TypedDict):
    id: int
    details: Any


class StoredCredit(Credit):
    card: str = "secret"


class Entry(BaseModel):
    change: Credit | Debit


class Buyer(enum.Enum):
    ANN = "ann"


class Seller(enum.Enum):
    ANN = "ann"


class Review(BaseModel):
    author: Buyer | Seller


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("seeds", [range(60), pytest.param(range(60, 3000), marks=pytest.mark.extended)])
def test_generated_value_arrives_equal_or_is_refused_for_a_hazard(seeds):
    found = collections.Counter()
    for seed in seeds:
        has_hazard, results = outcomes(seed)
        assert set(results) <= ({"equal", "refused"} if has_hazard else {"equal"}), seed
        found.update(results)
    assert found.keys() == {"equal", "refused"}


@BOTH_WAYS
@pytest.mark.parametrize(("kind", "value", "path"), [
    (Order, Order(StoredCustomer(1, "secret")), ".customer"),
    (Shipment, Shipment(StoredCustomer(1, "secret")), ".customer"),
    (list[Customer], [Customer(1), StoredCustomer(1, "secret")], "[1]"),
    (dict[str, Customer], {"a": StoredCustomer(1, "secret")}, ".a"),
    (Profile, {"id": 1, "details": None, "password_hash": "secret"}, ".password_hash"),
    (Entry, Entry(change=StoredCredit()), ".change"),
    (Entry, Entry(change=Debit(cents=5)), ".change"),
    (Review, Review(author=Seller.ANN), ".author"),
    (Escaped, Escaped("secret & more"), ".text"),
    (list[Doubled], [Doubled(count=1)], "[0].count"),
    (Customer, {"id": 1}, ""),
    (list[str], [ID], "[0]"),
])  # fmt: skip
def test_value_that_would_leak_or_change_is_refused(send, root, kind, value, path):
    with pytest.raises(InvalidEvent) as raised:
        send(kind, value)
    assert raised.value.field == root + path
    assert "secret" not in str(raised.value)


@BOTH_WAYS
@pytest.mark.parametrize("define", [dataclasses.make_dataclass, msgspec.defstruct])
@pytest.mark.parametrize(("kind", "value"), [
    (dict[int, int], {7: 2}), (dict[uuid.UUID, int], {ID: 2}), (dict[date, int], {AT.date(): 2}),
    (dict[Color, int], {Color.RED: 2}), (dict[float, int], {1.5: 2}), (dict[datetime, int], {AT: 2}),
    (set[str], {"gift"}), (frozenset[uuid.UUID], frozenset([ID])), (timedelta, timedelta(minutes=5)),
    (bytes, b"\xff"), (bytearray, bytearray(b"\xff")), (int | msgspec.UnsetType, 1),
])  # fmt: skip
def test_field_of_any_decodable_type_arrives(send, root, define, kind, value):
    cls = define("Stock", [("field", kind)])
    assert send(cls, cls(value)) == cls(value)


@dataclass
class Change:
    name: str | msgspec.UnsetType = msgspec.UNSET


@dataclass
class Upload:
    """Pydantic reads it, because of the union."""

    change: Credit | Entry
    path: Path
    origin: IPv4Address
    url: pydantic.HttpUrl


@pytest.mark.parametrize("value", [
    Change(), Upload(Credit(), Path("a/b"), IPv4Address("192.0.2.7"), pydantic.HttpUrl("https://shop.example/")),
])  # fmt: skip
def test_other_decodable_payload_arrives(value):
    assert through_event(type(value), value) == value


def test_raw_json_arrives():
    cls = msgspec.defstruct("Forwarded", [("body", msgspec.Raw)])
    assert through_event(cls, cls(msgspec.Raw(b'{"a":1}'))) == cls(msgspec.Raw(b'{"a":1}'))


def test_untyped_set_is_compared_in_linear_time(monkeypatch):
    cls = msgspec.defstruct("Selected", [("ids", set)])
    ids = {uuid.UUID(int=n) for n in range(100)}
    monkeypatch.setattr(comparison, "to_json", to_json := Mock(wraps=comparison.to_json))
    assert through_event(cls, cls(ids)) == cls(set(map(str, ids)))
    assert to_json.call_count == len(ids)


class Login(BaseModel):
    name: str
    password: pydantic.SecretStr | None = Field(default=None, exclude=True)
    _visits: int = 0


@dataclass
class Stamped:
    id: int
    made: int = dataclasses.field(init=False, compare=False)

    def __post_init__(self):
        self.made = uuid.uuid4().int


@BOTH_WAYS
def test_excluded_field_and_private_attribute_are_not_compared(send, root):
    login = Login(name="ann", password="secret")
    login._visits = 3
    assert send(Login, login) == Login(name="ann")
    assert send(Stamped, Stamped(1)) == Stamped(1)


@BOTH_WAYS
def test_error_about_an_unconverted_default_names_its_remedy(send, root):
    class Paint(BaseModel, use_enum_values=True):
        color: Color = Field(default_factory=lambda: Color.RED)

    class ValidatedPaint(Paint, validate_default=True):
        color: Color = Field(default_factory=lambda: Color.RED)

    with pytest.raises(InvalidEvent, match="validate_default=True"):
        send(Paint, Paint())
    with pytest.raises(InvalidEvent, match=r"exact type$"):
        send(Paint, Paint.model_construct(color=Color.RED))
    assert send(ValidatedPaint, ValidatedPaint()) == ValidatedPaint()


@BOTH_WAYS
@pytest.mark.filterwarnings("error")
def test_deprecated_field_causes_no_warning(send, root):
    import sqlmodel  # noqa: F401 - once it is loaded, models are searched for its rows

    class Account(BaseModel):
        last: Credit = Field(Credit(), deprecated=True)

    assert send(Account, Account()) == Account()


@dataclass
class Box(Generic[T]):
    item: T


class Pair(NamedTuple):
    name: str
    value: Any


class Open(BaseModel, extra="allow", ser_json_timedelta="float"):
    details: Any = None


@pytest.mark.parametrize(("kind", "value", "received"), [
    (dict, {"id": ID, "at": [AT]}, {"id": str(ID), "at": [AT.isoformat()]}),
    (dict[str, Any], {"customer": Customer(1)}, {"customer": {"id": 1}}),
    (NewType("Details", dict[str, Any]), {"total": Decimal("1.50")}, {"total": "1.50"}),
    (Profile, {"id": 1, "details": Color.RED}, {"id": 1, "details": "red"}),
    (Box, Box(Credit()), Box({"cents": 0, "note": None})),
    (Pair, Pair("id", ID), Pair("id", str(ID))),
    (Open, Open(details={1: timedelta(seconds=2)}, more={ID}), Open(details={"1": 2.0}, more=[str(ID)])),
])  # fmt: skip
def test_untyped_part_of_an_event_is_compared_as_json(kind, value, received):
    assert through_event(kind, value) == received


@pytest.mark.parametrize("value", [{7: 2}, {7}, b"a", timedelta(1)])
def test_untyped_part_cannot_have_what_only_a_type_restores(value):
    with pytest.raises(InvalidEvent) as raised:
        through_event(Box, Box(value))
    assert raised.value.field == "payload.item"
    with pytest.raises(InvalidEvent):
        Event(topic="orders", type="changed", payload=Box(value))


def test_typed_dictionary_with_an_untyped_member_publishes_no_undeclared_field():
    stored = dataclasses.make_dataclass("Stored", ["id", "details", "password_hash"])
    with pytest.raises(InvalidEvent) as raised:
        through_event(Profile, stored(1, None, "secret"))
    assert raised.value.field == "payload.password_hash"


def test_serializer_that_undoes_a_validator_is_accepted():
    class Price(BaseModel):
        cents: Annotated[int, pydantic.AfterValidator(lambda n: 100 * n), pydantic.PlainSerializer(lambda n: n // 100)]

    assert through_event(Price, Price(cents=2)).cents == 200


def test_encoded_json_is_checked_as_its_value():
    changed = EventType("orders", "changed", Profile)
    data = b'{"id": 1, "details": null}'
    assert changed(data, content_type="application/json").data == data
    with pytest.raises(InvalidEvent, match="payload.more"):
        changed(json.dumps({"id": 1, "details": None, "more": 2}).encode(), content_type="application/json")


@pytest.mark.parametrize("kind", [Customer | Order, list[Customer | Profile], Box[Customer | Order]])
def test_union_of_dataclasses_names_what_works(kind):
    with pytest.raises(InvalidEvent, match="pydantic dataclasses.*tag=True"):
        EventType("orders", "changed", kind)


def test_unions_that_the_error_names_work():
    class Card(msgspec.Struct, tag=True):
        cents: int

    class Cash(msgspec.Struct, tag=True):
        cents: int

    @pydantic.dataclasses.dataclass
    class Voucher:
        code: str

    assert through_event(Card | Cash, Cash(1)) == Cash(1)
    assert through_event(Voucher | Customer, Customer(1)) == Customer(1)
