"""Pydantic payloads are recorded as pydantic's JSON and arrive unchanged at a handler of the same type."""

import dataclasses
import json
import random
from collections import deque
from collections.abc import Sequence
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar

import msgspec
import pydantic
import pytest
from pydantic import (
    AliasChoices,
    AliasPath,
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    RootModel,
    SecretStr,
    TypeAdapter,
    computed_field,
    create_model,
)
from pydantic.alias_generators import to_camel
from pydantic.dataclasses import dataclass

from consumer.testing import envelope
from outbox import Event
from outbox.envelope import encode_json
from outbox.errors import InvalidEvent, PayloadMismatch

T = TypeVar("T")
CAMEL = ConfigDict(alias_generator=to_camel)
NAIVE = datetime(2026, 1, 2, 3, 4, 5)
Masked = Annotated[str, PlainSerializer(lambda text: "****" + text[-4:], when_used="json")]


def read(kind: Any, data: bytes) -> Any:
    return envelope(Event(topic="t", type="e", payload=data, content_type="application/json"), kind).payload


def round_trip(value: Any, kind: Any = None) -> Any:
    return envelope(Event(topic="t", type="e", payload=value), kind or type(value)).payload


def model(kind: Any, value: Any, **config: Any) -> Any:
    return create_model("Model", __config__=ConfigDict(**config), field=(kind, ...))(field=value)


@dataclass(config=CAMEL, frozen=True)
class Discount:
    discount_cents: int = 0


class Fee(BaseModel, frozen=True):
    cents: int = Field(0, serialization_alias="fee")


class Tip(BaseModel):
    cents: int = Field(0, serialization_alias="tip")


@dataclass(config=CAMEL)
class Box(Generic[T]):
    boxed_item: T


class Tree(BaseModel):
    cents: int = Field(0, serialization_alias="c")
    children: list["Tree"] | Fee = []


DISCOUNT, FEE = Discount(discountCents=500), Fee(cents=7)


def containers(value: Any) -> list[tuple[Any, Any]]:
    """Return (type, instance) for each kind of container around `value`."""
    kind = type(value)

    class Named(NamedTuple):
        item: kind

    class Typed(TypedDict):
        item: kind

    plain = dataclasses.make_dataclass("Plain", [("item", kind | None), ("more", dict[str, list[kind]])])
    union = dataclasses.make_dataclass("Union", [("item", kind | Box[int])])
    struct = msgspec.defstruct("Struct", [("the_item", kind)], rename="camel", tag=True, frozen=True)
    other = msgspec.defstruct("Other", [("theItem", int)], tag=True)
    array = msgspec.defstruct("Array", [("items", tuple[int, kind])], array_like=True, tag=True)
    instances = [
        value,
        plain(value, {"a": [value]}),
        union(value),
        array((1, value)),
        Named(value),
        RootModel[list[kind]]([value]),
        model(Named, Named(value)),
        model(Sequence[kind], [value]),
        model(deque[kind], [value]),
        model(tuple[int, kind], (1, value)),
    ]
    return [
        *((type(each), each) for each in instances),
        (other | struct, struct(value)),
        (Typed, {"item": value}),
        (dict[str, list[kind]], {"a": [value]}),
        (Box[kind], Box(boxedItem=value)),
    ]


@pytest.mark.parametrize(("kind", "value"), [*containers(DISCOUNT), *containers(FEE)])
def test_aliased_fields_round_trip_in_any_container(kind: Any, value: Any) -> None:
    assert b"cents" not in encode_json(value)
    assert round_trip(value, kind) == value


def test_json_serializers_apply_in_any_container_and_to_job_results() -> None:
    @dataclass
    class Card:
        number: Masked

    for _, value in [*containers(Card("12345678")), *containers(model(Masked, "12345678"))]:
        assert b'"****5678"' in encode_json(value)
        assert b"1234" not in encode_json(value, "result")


@pytest.mark.parametrize(
    "value",
    [
        model(frozenset[Fee], [FEE]),
        model(pydantic.Json[list[int]], "[1]"),
        Tree(children=[Tree(cents=2, children=FEE)]),
        model(bytes, b"\xff", ser_json_bytes="base64", val_json_bytes="base64"),
        model(Annotated[SecretStr, PlainSerializer(lambda s: s.get_secret_value(), when_used="json")], "key"),
    ],
)
def test_special_types_round_trip(value: Any) -> None:
    assert json.loads(encode_json(value)) == json.loads(value.model_dump_json(by_alias=True))
    assert round_trip(value) == value


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (model(float | None, float("nan")), "payload.field: is nan"),
        (model(Any, {"a": [float("inf")]}), r"payload.field.a\[0\]: is inf"),
        (model(Any, Decimal("NaN")), "payload.field: is NaN"),
        (model(set[datetime], [NAIVE]), r"payload.field\[0\]: is a naive datetime"),
        (model(dict[datetime, int], {NAIVE: 1}), "payload.field.<key>: is a naive datetime"),
        (Box(boxedItem=time(3)), "payload.boxedItem: is a naive time"),
        (model(SecretStr, "hunter2"), "payload.field: is a secret"),
        (model(dict[int, pydantic.SecretBytes], {1: b"hunter2"}), "is a secret"),
        (model(pydantic.Secret[int], 5), "is a secret"),
        (model(bytes, b"a", ser_json_bytes="base64"), "val_json_bytes"),
        (model(bytes, b"hunter2\xff"), "pydantic cannot serialize Model"),
        (model(Any, object()), "payload: "),
    ],
)
def test_lossy_values_are_rejected(value: Any, message: str) -> None:
    with pytest.raises(InvalidEvent, match=message) as caught:
        encode_json(value)
    assert "hunter2" not in str(caught.value)


@pytest.mark.skipif("ser_json_temporal" not in ConfigDict.__annotations__, reason="requires pydantic 2.12")
def test_millisecond_durations_are_rejected_and_nested_structs_are_encoded() -> None:
    with pytest.raises(InvalidEvent, match="ser_json_temporal"):
        encode_json(model(timedelta, 3, ser_json_temporal="milliseconds"))
    assert encode_json(model(Any, msgspec.defstruct("S", ["a"])(1))) == b'{"field":{"a":1}}'


def test_exclusions_and_model_dump_overrides_apply() -> None:
    class User(BaseModel):
        card: Masked = "12345678"
        token: SecretStr = Field(SecretStr("x"), exclude=True)
        password: str = "hunter2"

        def model_dump(self, **options: Any) -> Any:
            return super().model_dump(exclude={"password"}, **options)

    class FixedMode(User):
        def model_dump(self, **options: Any) -> Any:
            return super().model_dump(mode="json", **options)

    assert encode_json(User()) == encode_json(FixedMode()) == b'{"card":"****5678"}'


def test_stored_dataclasses_are_read_by_field_name() -> None:
    stored = b'{"discount_cents":500}'
    assert read(Discount, stored) == DISCOUNT
    assert read(Fee | Discount, stored) == DISCOUNT
    assert read(msgspec.defstruct("S", [("item", Discount)]), b'{"item":%s}' % stored).item == DISCOUNT


def test_an_alias_may_be_the_name_of_another_field() -> None:
    @dataclass
    class Swapped:
        debit: int = Field(0, alias="credit")
        credit: int = Field(0, alias="debit")

    class Price(BaseModel):
        gross: int = Field(0, serialization_alias="amount")
        amount: int = Field(0, serialization_alias="net")

    stored = read(Swapped, b'{"debit":1,"credit":2}')
    assert (stored.debit, stored.credit) == (1, 2)
    assert round_trip(stored) == stored
    price = Price(gross=115, amount=100)
    assert round_trip(price) == read(Price, b'{"gross":115,"amount":100}') == price
    assert read(Price, b'{"amount":115,"net":100,"added":1}') == price


def test_validation_aliases_take_precedence_in_external_json() -> None:
    class Charge(BaseModel):
        id: int = Field(validation_alias="charge_id")
        amount: Decimal = Field(validation_alias=AliasPath("amount", "value"))

    charge = read(Charge, b'{"id":1,"charge_id":2,"amount":{"value":1.5}}')
    assert (charge.id, charge.amount) == (2, Decimal("1.5"))
    assert round_trip(charge) == charge


def test_conflicting_aliases_are_reported() -> None:
    kind = create_model("M", a=(int, Field(0, validation_alias="x")), b=(int, Field(0, validation_alias="x")))
    with pytest.raises(PayloadMismatch, match="conflicts"):
        read(kind, b'{"a":1,"b":2}')


def test_a_union_yields_the_recorded_member_or_an_error() -> None:
    class TaggedFee(Fee):
        kind: Literal["fee"] = Field("fee", serialization_alias="k")

    class TaggedTip(Tip):
        kind: Literal["tip"] = Field("tip", serialization_alias="k")

    for kind in (TaggedFee | TaggedTip, Annotated[TaggedFee | TaggedTip, Field(discriminator="kind")]):
        assert round_trip(TaggedTip(cents=3), kind) == TaggedTip(cents=3)
    assert round_trip([FEE], list[Discount] | list[Fee]) == [FEE]
    with pytest.raises(PayloadMismatch, match="discriminator"):
        round_trip(Tip(cents=3), Fee | Tip)


class Add(Fee):
    kind: Literal["add"] = "add"
    previous: "Annotated[Add | Subtract, Field(discriminator='kind')] | None" = None


class Subtract(Add):
    kind: Literal["subtract"] = "subtract"


def test_a_deep_tagged_union_does_not_take_exponential_time() -> None:
    value = None
    for cents in range(30):
        value = (Add, Subtract)[cents % 2](cents=cents, previous=value)
    assert round_trip(value) == value


def test_decimal_numbers_are_exact_and_plain_dataclasses_stay_strict() -> None:
    digits = b"1234567890.1234567890123"
    plain = dataclasses.make_dataclass("Plain", [("field", Decimal), ("fee", Fee | None, None), ("count", int, 0)])
    for kind in (type(model(Decimal, 1)), plain):
        assert read(kind, b'{"field":%s}' % digits).field == Decimal(digits.decode())
    with pytest.raises(PayloadMismatch, match="payload.count: Expected `int`"):
        read(plain, b'{"field":"1","count":"5"}')
    with pytest.raises(PayloadMismatch, match="payload.fee.cents: int_parsing"):
        read(plain, b'{"field":"1","fee":{"fee":"x"}}')


def test_sqlmodel_rows_are_loaded_and_validated() -> None:
    sqlmodel = pytest.importorskip("sqlmodel")
    from sqlalchemy.orm import registry

    class Base(sqlmodel.SQLModel, registry=registry()):
        pass

    class Invoice(Base, table=True):
        id: int = sqlmodel.Field(default=None, primary_key=True)
        total: Decimal = sqlmodel.Field(Decimal(0), alias="Total")
        lines: int

    engine = sqlmodel.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    row = Invoice(Total=Decimal("1.5"), lines=2)
    assert round_trip(row).total == Decimal("1.5")
    with sqlmodel.Session(engine) as session:
        session.add(row)
        session.commit()  # expires the row
        (received,) = round_trip(model(list[Invoice], [row])).field
        assert received.model_dump() == {"id": 1, "total": Decimal("1.5"), "lines": 2}
        session.commit()
    engine.dispose()
    with pytest.raises(InvalidEvent, match="Invoice.id is not loaded"):
        encode_json(row)
    with pytest.raises(PayloadMismatch, match="payload.lines: missing"):
        read(Invoice, b"{}")


LEAVES = [
    (int, 2**70),
    (float, 0.1),
    (str, "é"),
    (Decimal, "1234567890.1234567890"),
    (datetime, NAIVE.replace(tzinfo=UTC).isoformat()),
    (timedelta, "PT30S"),
    (set[int], [1]),
    (dict[int, int], {"1": 2}),
    (pydantic.HttpUrl, "https://shop.example/a"),
]


def random_class(pick: random.Random, depth: int) -> tuple[Any, dict[str, Any]]:
    """Return a random pydantic class and valid JSON input. Every field has a default, which a lost value would take."""
    namespace: dict[str, Any] = {"__annotations__": {}, "__module__": __name__}
    data: dict[str, Any] = {}
    for n in range(pick.randint(1, 4)):
        kind, value = random_class(pick, depth - 1) if depth and pick.random() < 0.5 else pick.choice(LEAVES)
        kind, value = pick.choice(
            [(kind, value), (list[kind], [value]), (dict[str, kind], {"k": value}), (kind | bool, value)]
        )
        name, alias = f"field_{n}", f"in{n}"
        options, given = pick.choice(
            [
                ({}, {name: value}),
                ({"alias": alias}, {alias: value}),
                ({"validation_alias": alias}, {alias: value}),
                ({"validation_alias": AliasChoices(f"first{n}", alias)}, {alias: value}),
                ({"validation_alias": AliasPath(alias, 1, "x")}, {alias: [0, {"x": value}]}),
            ]
        )
        if pick.random() < 0.4:
            options["serialization_alias"] = f"out{n}"
        namespace["__annotations__"][name], namespace[name] = kind | None, Field(None, **options)
        data |= given
    if pick.random() < 0.4:
        namespace["total"] = computed_field(property(lambda self: 1), return_type=int, alias="Total")
    config = ConfigDict(
        extra=pick.choice(["ignore", "forbid", "allow"]),
        strict=pick.random() < 0.3,
        populate_by_name=pick.random() < 0.3,
    )
    if pick.random() < 0.5:
        return dataclass(type("Data", (), namespace), config=config), data
    return type("Model", (BaseModel,), namespace | {"model_config": config}), data


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(50), pytest.param(range(50, 200), marks=pytest.mark.extended)], ids=str)
def test_random_types_round_trip(seeds: range) -> None:
    for seed in seeds:
        kind, data = random_class(random.Random(seed), depth=2)
        adapter, external = TypeAdapter(kind), json.dumps(data).encode()
        value = adapter.validate_json(external)
        assert encode_json(value) == adapter.dump_json(value, by_alias=True), seed
        assert round_trip(value) == value, seed
        assert read(kind, external) == value, seed
