"""A partial update stays partial."""

import json
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Literal

import msgspec
import psycopg
import pydantic
import pytest
import sqlalchemy.orm
from pydantic import BaseModel, ConfigDict, Field, RootModel
from pydantic.alias_generators import to_camel

from consumer import Consumer, Retry
from consumer.testing import Rehearsal, envelope
from outbox import Event, EventType, InvalidEvent, Job, Writer, record
from tests.support.generated_values import described, through_event, through_task
from tests.support.waiting import eventually


class Address(BaseModel):
    city: str | None = None
    street: str | None = None


class Patch(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True, extra="forbid")

    full_name: str | None = None
    email: str | None = None
    address: Address | None = None
    seen: datetime | None = None
    rooms: dict[int, Address] = {}
    tags: set[int] = set()


class Renamed(BaseModel):
    kind: Literal["renamed"] = "renamed"
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    address: Address = Address(city="Riyadh")


class Closed(BaseModel):
    kind: Literal["closed"] = "closed"


class Step(BaseModel):
    change: Closed | Renamed = Field(discriminator="kind")


@dataclass
class Batch:
    patches: tuple[Patch, ...]
    data: bytes = b"\xff"  # a task needs tags for it


class Request(msgspec.Struct, rename="camel"):
    new_address: Address


PATCHED = EventType("people", "patched", Patch)
NAME = Patch(full_name="Ann")


def recipe(model):
    return model.model_dump(mode="json", by_alias=True, exclude_unset=True)


def through_plain_event(kind, value):
    return envelope(Event(topic="people", type="patched", payload=value), kind).payload


@pytest.mark.parametrize("send", [through_event, through_task, through_plain_event])
@pytest.mark.parametrize(("kind", "value"), [
    (Patch, NAME), (Patch, Patch()), (Patch, Patch(email=None)), (Patch, Patch(full_name='":\t', tags={1})),
    (Patch, Patch(address=Address(city=None), rooms={1: Address(), 2: Address(street="A")})),
    (Step, Step(change=Renamed())), (list[Patch], [NAME, Patch(email="a"), NAME]),
    (RootModel[list[Patch]], RootModel[list[Patch]]([NAME])), (Request, Request(Address(city="Riyadh"))),
])  # fmt: skip
def test_unset_fields_arrive_unset_with_the_producers_values(send, kind, value):
    assert described(send(kind, value)) == described(value)


@pytest.mark.parametrize("send", [through_event, through_task])
@pytest.mark.parametrize(("kind", "value"), [(Batch, Batch((NAME, Patch()))), (dict[int, Patch], {7: NAME})])
def test_unset_fields_arrive_within_converted_containers(send, kind, value):
    assert described(send(kind, value)) == described(value)


def test_stored_format():
    data = EventType("people", "moved", Address)(Address(city="Riyadh")).data
    assert data == b'{"city":"Riyadh","street":\tnull}\t'
    assert Event(topic="people", type="moved", payload=Address(city="A", street=None)).data.count(b"\t") == 0


def test_other_readers_see_every_field():
    event = PATCHED(NAME)
    assert envelope(event).payload == json.loads(event.data) == NAME.model_dump(mode="json", by_alias=True)
    assert Patch.model_validate_json(event.data) == NAME


def test_another_producers_indentation_marks_nothing():
    event = Event(topic="people", type="moved", payload=b'{\n\t"city":\t"Riyadh"\n}\n', content_type="application/json")
    assert envelope(event, Address).payload.model_fields_set == {"city"}


def test_consumer_with_another_class_sees_the_same_unset_fields():
    class Person(BaseModel, extra="allow"):
        name: str | None = Field(None, validation_alias="fullName")
        mail: str | None = Field(None, validation_alias=pydantic.AliasChoices("mail", "email"))

    assert envelope(PATCHED(NAME), Person).payload.model_fields_set == {"name"}


@pytest.mark.long
def test_many_varied_models_keep_their_unset_fields():
    forms = [Address(), Address(city="A"), Address(street="B"), Address(city=None, street=None)]
    addresses = [forms[n * n % 7 % 4] for n in range(10_000)]
    received = through_event(list[Address], addresses)
    assert [each.model_fields_set for each in received] == [each.model_fields_set for each in addresses]


def test_marks_do_not_count_towards_the_limit(database_url):
    event = PATCHED(NAME)
    size = len(NAME.model_dump_json(by_alias=True))
    tabs = Event(topic="people", type="scanned", payload=b"\t" * (size + 1), content_type="text/plain")
    with psycopg.connect(database_url) as connection:
        Writer(max_payload_bytes=size).record(connection, event)
        for limit, refused in (size - 1, event), (size, tabs):
            with pytest.raises(InvalidEvent, match="limit"):
                Writer(max_payload_bytes=limit).record(connection, refused)


def test_sqlmodel_row_is_partial_until_it_is_saved():
    sqlmodel = pytest.importorskip("sqlmodel")

    class Base(sqlmodel.SQLModel, registry=sqlalchemy.orm.registry()):
        pass

    class Guest(Base, table=True):
        id: int | None = sqlmodel.Field(default=None, primary_key=True)
        name: str | None = None
        email: str | None = None

    for payload in Guest(name="Ann"), {"name": "Ann"}:
        assert recipe(through_event(Guest, payload)) == {"name": "Ann"}
    engine = sqlalchemy.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with sqlmodel.Session(engine) as session:
        session.execute(sqlalchemy.insert(Guest).values(id=1, name="Ann"))
        assert recipe(through_event(Guest, session.get(Guest, 1))) == {"id": 1, "name": "Ann", "email": None}
    engine.dispose()


class Wrapped(BaseModel):
    name: str | None = None

    @pydantic.model_serializer
    def write(self) -> Any:
        return {"data": {"name": self.name}}

    @pydantic.model_validator(mode="before")
    @classmethod
    def read(cls, data: Any) -> Any:
        return data.get("data", data)


class Money(BaseModel):
    amount: Decimal
    currency: str = "USD"

    @pydantic.model_serializer
    def write(self) -> str:
        return f"{self.amount} {self.currency}"

    @pydantic.model_validator(mode="before")
    @classmethod
    def read(cls, data: Any) -> Any:
        return dict(zip(("amount", "currency"), data.split(), strict=True)) if isinstance(data, str) else data


@pytest.mark.parametrize("send", [through_event, through_task])
def test_unset_field_that_a_serializer_moves_is_refused(send):
    with pytest.raises(InvalidEvent, match=r"\.name.*is not set"):
        send(Wrapped, Wrapped())
    assert send(Wrapped, Wrapped(name=None)) == Wrapped(name=None)
    assert send(Money, Money(amount=1)) == Money(amount=1)


@pytest.mark.parametrize("patch", [
    NAME, Patch(), Patch(email=None, seen=datetime(2030, 1, 2, tzinfo=UTC)),
    Patch(address=Address(city="Riyadh"), rooms={7: Address()}, tags={8, 0, 16}),
])  # fmt: skip
def test_declaration_accepts_the_dictionary_of_a_partial_update(patch):
    event = PATCHED(recipe(patch))
    assert json.loads(event.data) == recipe(patch)
    assert described(envelope(event, PATCHED).payload) == described(patch)


def test_dictionary_may_have_python_values_and_any_order_of_a_set():
    seen = datetime(2030, 1, 2, tzinfo=UTC)
    for tags in [1, 2], [2, 1]:
        assert through_event(Patch, {"seen": seen, "tags": tags}) == Patch(seen=seen, tags={1, 2})


@pytest.mark.parametrize(("payload", "field"), [
    ({"city": "A", "password": "secret"}, "payload.password"),
    ({"address": {"password": "secret"}}, "payload.address.password"),
    ({"rooms": {"7": {"password": "secret"}}}, "payload.rooms.7.password"),
    ({"tags": [1, 1]}, "payload.tags"),
])  # fmt: skip
def test_dictionary_that_would_leak_or_change_is_refused(payload, field):
    with pytest.raises(InvalidEvent) as raised:
        through_event(Address if "city" in payload else Patch, payload)
    assert raised.value.field == field
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("destination", [PATCHED, lambda patch: Job(queue="crm", type="patch", payload=patch)])
def test_unset_fields_survive_a_rehearsed_handler_that_passes_them_on(destination):
    app = Consumer("app", topics=["people"])

    @app.on(PATCHED)
    def forward(event, session):
        record(session, destination(event.payload))

    sessions = sqlalchemy.orm.sessionmaker(sqlalchemy.create_engine("sqlite://"))
    [forwarded] = Rehearsal(app, sessions).deliver(PATCHED(NAME)).recorded
    assert recipe(envelope(forwarded, Patch).payload) == {"fullName": "Ann"}


@pytest.mark.long
def test_unset_fields_survive_a_retry(database_url, outbox_run):
    app = Consumer("app", topics=["people"])
    received = []

    @app.on(PATCHED, retry=Retry(attempts=2, first_seconds=0.01))
    def apply(event, session):
        received.append(recipe(event.payload))
        if event.attempt == 1:
            raise ConnectionError

    with psycopg.connect(database_url) as connection:
        record(connection, PATCHED(NAME))
    eventually(lambda: outbox_run(app) and len(received) == 2)
    assert received == [{"fullName": "Ann"}] * 2
