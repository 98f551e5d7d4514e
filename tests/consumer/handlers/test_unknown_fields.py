"""A worker refuses a job whose argument has a field that it would drop, as it refuses an unknown parameter."""

import dataclasses
import uuid
from datetime import datetime
from typing import Annotated, Any, Literal, NamedTuple, NotRequired

import attrs
import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, RootModel, create_model
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from consumer import Consumer
from consumer.testing import envelope
from outbox import EventType, InvalidEvent, Job
from outbox.errors import PayloadMismatch
from tests.support.generated_values import through_task

NAIVE = datetime.fromisoformat("2030-01-02T03:04:05")
OLD = {"amount": int}
NEW = {"amount": int, "currency": str}


def task_of(kind):
    def refund(value): ...

    refund.__annotations__["value"] = kind
    return Consumer("app", queues=["work"]).task(refund)


def receive(kind, job):
    return task_of(kind).arguments.typed(envelope(job)).payload["value"]


def refused_field(kind, job):
    with pytest.raises(PayloadMismatch, match="is not a field") as raised:
        receive(kind, job)
    assert "secret" not in str(raised.value)
    return raised.value.field


def job_with(value):
    return Job(queue="work", type="refund", payload={"value": value})


def model(fields, **config):
    return create_model("Refund", __config__=config, **{name: (kind, ...) for name, kind in fields.items()})


def dataclass(fields):
    return dataclasses.make_dataclass("Refund", fields.items(), frozen=True)


def holder(define):
    def nest(kind):
        cls = define({"inner": kind})
        return cls, lambda value: cls(inner=value)

    return nest


CLASSES = {
    "dataclass": dataclass,
    "model": lambda fields: model(fields, frozen=True),
    "aliased model": lambda fields: model(fields, alias_generator=str.upper, populate_by_name=True),
    "pydantic dataclass": lambda fields: pydantic.dataclasses.dataclass(dataclass(fields), frozen=True),
    "attrs": lambda fields: attrs.make_class("Refund", {name: attrs.field(type=kind) for name, kind in fields.items()}),
    "struct": lambda fields: msgspec.defstruct("Refund", fields.items(), rename="upper", tag=True),
    "typed dict": lambda fields: TypedDict("Refund", fields),
}
NESTINGS = {
    "alone": lambda kind: (kind, lambda value: value),
    "union": lambda kind: (list[kind | None], lambda value: [None, value]),
    "dict": lambda kind: (dict[str, list[kind]], lambda value: {"secret": [value]}),
    "converted keys": lambda kind: (dict[uuid.UUID, kind], lambda value: {uuid.UUID(int=7): value}),
    "dataclass": holder(dataclass),
    "struct": holder(CLASSES["struct"]),
    "typed dict": holder(CLASSES["typed dict"]),
}
PYDANTIC_NESTINGS = {
    "model": holder(lambda fields: model(fields, alias_generator=str.upper, populate_by_name=True)),
    "root model": lambda kind: (RootModel[list[kind]], lambda value: RootModel[list[kind]]([value])),
    "tagged": lambda kind: (tuple[kind, datetime], lambda value: (value, NAIVE)),
}


def check_releases(define, nest):
    old, new = define(OLD), define(NEW)
    (old_kind, wrap_old), (new_kind, wrap_new) = nest(old), nest(new)
    value = wrap_new(new(amount=500, currency="secret"))
    job = task_of(new_kind).job(value)
    assert refused_field(old_kind, job).lower().endswith(".currency")
    assert receive(new_kind, job) == value
    assert through_task(old_kind, wrap_old(old(amount=500))) == wrap_old(old(amount=500))


@pytest.mark.parametrize("nesting", NESTINGS)
@pytest.mark.parametrize("form", CLASSES)
def test_new_field_is_refused_by_the_old_class_only(form, nesting):
    check_releases(CLASSES[form], NESTINGS[nesting])


@pytest.mark.parametrize("nesting", PYDANTIC_NESTINGS)
@pytest.mark.parametrize("form", ["dataclass", "model", "pydantic dataclass", "typed dict"])
def test_new_field_is_refused_within_a_model_or_tags(form, nesting):
    check_releases(CLASSES[form], PYDANTIC_NESTINGS[nesting])


@pytest.mark.parametrize("form", ["dataclass", "model"])
def test_new_field_is_refused_within_a_set(form):
    check_releases(CLASSES[form], lambda kind: (frozenset[kind], lambda value: frozenset([value])))


def test_new_field_of_a_struct_that_is_an_array_is_refused():
    old, new = (msgspec.defstruct("Refund", fields.items(), array_like=True, tag=True) for fields in (OLD, NEW))
    assert refused_field(old, task_of(new).job(new(500, "JPY"))) == "payload.value[2]"
    assert through_task(old, old(500)) == old(500)


class Card(BaseModel, frozen=True):
    kind: Literal["card"] = "card"
    currency: str = "EUR"


class Cash(BaseModel, frozen=True):
    kind: Literal["cash"] = "cash"


@pytest.mark.parametrize("container", [list, frozenset])
def test_field_of_another_member_of_a_union_is_unknown(container):
    job = job_with([{"kind": "card", "currency": "JPY"}, {"kind": "cash", "currency": "JPY"}])
    assert refused_field(container[Card | Cash], job).endswith("].currency")
    assert through_task(container[Card | Cash], container([Cash(), Card()])) == container([Cash(), Card()])


def test_field_that_has_moved_to_another_class_is_unknown():
    job = job_with({"inner": {"kind": "card"}, "currency": "JPY"})
    assert refused_field(model({"inner": Card}), job) == "payload.value.currency"


class Total(BaseModel, alias_generator=to_camel, populate_by_name=True):
    net_cents: int = 0

    @pydantic.computed_field
    def by_request(self) -> dict[str, int]:
        return {uuid.uuid4().hex: self.net_cents}


class StrictTotal(Total, extra="forbid"):
    pass


class Open(BaseModel, extra="allow"):
    card: Card | None = None


class Wrapped(BaseModel):
    amount: int

    @pydantic.model_serializer
    def write(self) -> Any:
        return {"schema": 1, "data": {"amount": self.amount}}

    @pydantic.model_validator(mode="before")
    @classmethod
    def read(cls, data: Any) -> Any:
        return data.get("data", data)


class Abbreviated(BaseModel):
    card: Annotated[
        Card,
        pydantic.PlainSerializer(lambda card: {"c": card.currency}),
        pydantic.BeforeValidator(lambda data: Card(currency=data["c"]) if isinstance(data, dict) else data),
    ]


@dataclasses.dataclass
class Cached:
    id: int
    cache: dict[str, int] = dataclasses.field(init=False, compare=False)

    def __post_init__(self):
        self.cache = {uuid.uuid4().hex: n for n in range(next(SIZES))}


class Pair(NamedTuple):
    card: Card
    details: dict[str, Any]


SIZES = iter(range(100, 0, -1))


@pytest.mark.parametrize("value", [
    Total(net_cents=1), StrictTotal(net_cents=1), Open(card=Card(), note={"a": [{"b": 1}]}), Wrapped(amount=1),
    Abbreviated(card=Card(currency="JPY")), Cached(1), Pair(Card(), {"any": {"key": 1}}),
], ids=lambda value: type(value).__name__)  # fmt: skip
def test_whatever_the_same_class_writes_is_known(value):
    assert through_task(type(value), value) == value
    assert through_task(dict[int, tuple[type(value), datetime]], {7: (value, NAIVE)}) == {7: (value, NAIVE)}


@pytest.mark.parametrize(("kind", "sent", "path"), [
    (Open, {"card": {"fee": 1}}, ".card.fee"),
    (Wrapped, {"schema": 1, "data": {"amount": 1, "currency": "JPY"}}, ".data.currency"),
    (Abbreviated, {"card": {"c": "JPY", "f": 1}}, ".card.f"),
    (create_model("Aliased", currency=(str, Field("EUR", alias="code"))), {"currency": "JPY"}, ".currency"),
])  # fmt: skip
def test_extras_serializers_and_aliases_hide_no_dropped_field(kind, sent, path):
    assert refused_field(kind, job_with(sent)) == "payload.value" + path


@pytest.mark.parametrize(("alias", "sent"), [
    (AliasChoices("currency", "code"), {"code": "JPY"}), (AliasPath("codes", 0), {"codes": ["JPY"]}),
])  # fmt: skip
def test_earlier_name_of_a_field_is_known_as_its_alias(alias, sent):
    renamed = create_model("Refund", currency=(str, Field(validation_alias=alias)))
    assert receive(renamed, job_with(sent)).currency == "JPY"


def test_member_that_a_worker_would_not_write_again_is_refused_at_the_call():
    class Noted(BaseModel):
        _notes: dict[str, str] = {}

        @pydantic.model_serializer(mode="wrap")
        def write(self, handler):
            return handler(self) | self._notes

    noted = Noted()
    assert through_task(Noted, noted) == noted
    noted._notes["author"] = "secret"
    with pytest.raises(InvalidEvent, match=r"payload\.value\.author"):
        task_of(Noted).job(noted)


def test_job_without_a_new_field_gets_its_default():
    assert receive(Card, job_with({"kind": "card"})) == Card()


class RetiringModel(BaseModel):
    at: datetime
    note: str = Field("", exclude=True)


@dataclasses.dataclass
class RetiringDataclass:
    at: datetime
    note: str | msgspec.UnsetType = msgspec.UNSET


class RetiringDict(TypedDict):
    at: datetime
    note: NotRequired[str]


@pytest.mark.parametrize("kind", [RetiringModel, RetiringDataclass, RetiringDict])
def test_field_that_is_being_removed_is_read_but_not_written(kind):
    before, after = dataclass({"at": datetime, "note": str}), dataclass({"at": datetime})
    assert receive(kind, task_of(before).job(before(NAIVE, "a"))) == kind(at=NAIVE, note="a")
    assert receive(after, task_of(kind).job(kind(at=NAIVE))) == after(NAIVE)


@pytest.mark.parametrize("form", CLASSES)
def test_handler_of_an_event_ignores_a_new_field(form):
    old, new = CLASSES[form](OLD), CLASSES[form](NEW)
    event = EventType("refunds", "made", new)(new(amount=500, currency="JPY"))
    assert envelope(event, old).payload == old(amount=500)
