"""A valid pydantic model is accepted with any value, unless a validator changes the value on each pass."""

import itertools
import json
import uuid
from dataclasses import dataclass
from datetime import datetime
from typing import Annotated, Literal

import attrs
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field

from outbox import EventType, InvalidEvent
from tests.support.generated_values import Color, Doubled, described, through_event, through_task

BOTH_WAYS = pytest.mark.parametrize("send", [through_event, through_task])
Distinct = Annotated[list[int], AfterValidator(lambda ids: list(set(ids)))]
#: They collide in a set, so their order there depends on the order of insertion.
COLLIDING = list(itertools.permutations([7, 15, 23]))


class Invited(BaseModel):
    ids: Distinct


class Limited(BaseModel):
    ids: Annotated[tuple[int, ...], Field(max_length=3), AfterValidator(lambda ids: tuple(set(ids)))]


@pydantic.dataclasses.dataclass
class Selected:
    ids: Distinct


class Merged(BaseModel):
    ids: list[int]

    @pydantic.model_validator(mode="after")
    def merge(self):
        self.ids = list(set(self.ids))
        return self


class Party(BaseModel):
    guests: dict[str, Invited]


@BOTH_WAYS
@pytest.mark.parametrize("kind", [Invited, Limited, Selected, Merged])
def test_list_that_passes_through_a_set_may_arrive_in_another_order(send, kind):
    values = [kind(ids=ids) for ids in COLLIDING]
    received = send(list[kind], values)
    assert [sorted(each.ids) for each in received] == [[7, 15, 23]] * len(values)
    assert received != values


def test_reordered_list_may_be_nested_or_in_the_dictionary_of_a_model():
    party = Party(guests={str(ids): Invited(ids=ids) for ids in COLLIDING})
    for payload in party, party.model_dump(mode="json"):
        assert {frozenset(each.ids) for each in through_event(Party, payload).guests.values()} == {
            frozenset(COLLIDING[0])
        }


@BOTH_WAYS
@pytest.mark.parametrize("change", [
    lambda ids: ids[::-1], lambda ids: ids[1:] + ids[:1], lambda ids: list({n + 1 for n in ids}), lambda ids: ids[1:],
], ids=["reversed", "rotated", "incremented", "shortened"])  # fmt: skip
def test_list_that_changes_on_each_pass_is_refused(send, change):
    class Route(BaseModel):
        guests: Distinct
        stops: Annotated[list[int], AfterValidator(change)]

    with pytest.raises(InvalidEvent, match="would arrive"):
        send(Route, Route(guests=COLLIDING[0], stops=[1, 2, 3]))


class Tagged(BaseModel):
    tags: Annotated[list[str] | None, BeforeValidator(lambda tags: tags or [])] = None


class Painted(BaseModel, use_enum_values=True):
    color: Color = Color.RED
    others: list[Color] = [Color.BLUE]


class Contact(BaseModel):
    kind: Literal["contact"] = "contact"
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    email: str | None = Field(None, alias="eMail")
    language: str = "en"
    note: str | None = None

    @pydantic.field_validator("email")
    @classmethod
    def lower(cls, email):
        return email.lower()


class Constrained(BaseModel):
    kind: Literal["constrained"] = "constrained"
    name: str = None
    count: int = Field(0, gt=0)
    lines: list[int] = Field(default_factory=list, min_length=1)


class Either(BaseModel):
    email: str | None = None
    phone: str | None = None

    @pydantic.model_validator(mode="after")
    def has_one(self):
        if len(self.model_fields_set) != 1:
            raise ValueError("give one of them")
        return self


class Form(BaseModel):
    parts: list[Annotated[Contact | Constrained, Field(discriminator="kind")]]
    tagged: Tagged = Tagged()
    parent: "Form | None" = None


@dataclass
class Submission:
    contact: Contact


@attrs.define
class Draft:
    contact: Contact


@BOTH_WAYS
@pytest.mark.parametrize("value", [
    Tagged(), Tagged(tags=None), Painted(), Painted(color="red"), Contact(), Contact(eMail="A"), Constrained(),
    Either(phone="1"), Form(parts=[Contact(), Constrained()], parent=Form(parts=[])), Submission(Contact()),
], ids=lambda value: type(value).__name__)  # fmt: skip
def test_unset_field_arrives_with_its_unvalidated_default(send, value):
    assert described(send(type(value), value)) == described(value)


@pytest.mark.parametrize(("kind", "value"), [
    (tuple[Contact, datetime], (Contact(), datetime.fromisoformat("2030-01-02T03:04:05"))), (Draft, Draft(Contact())),
])  # fmt: skip
def test_unvalidated_default_arrives_in_any_form_of_an_argument(kind, value):
    assert described(through_task(kind, value)) == described(value)


def test_other_readers_miss_only_the_default_that_validation_would_change():
    contact = Contact()
    data = EventType("people", "added", Contact)(contact).data
    assert json.loads(data) == {"kind": "contact", "id": str(contact.id), "language": "en", "note": None}


@BOTH_WAYS
def test_default_that_was_changed_in_place_arrives(send):
    value = Constrained()
    value.lines.append(1)
    assert described(send(Constrained, value)) == described(value)


@BOTH_WAYS
def test_omitted_default_hides_no_other_change(send):
    class Mixed(Tagged):
        doubled: Doubled

    with pytest.raises(InvalidEvent, match=r"doubled\.count"):
        send(Mixed, Mixed(doubled=Doubled(count=1)))


@BOTH_WAYS
def test_validator_that_fails_on_its_own_result_is_an_invalid_event(send):
    class Listed(BaseModel):
        names: Annotated[list[str], BeforeValidator(lambda text: text.split(","))]

    with pytest.raises(InvalidEvent, match="failed validation: AttributeError"):
        send(Listed, Listed(names="a,b"))
