"""Field types whose generated schemas are easily too strict or invalid, each declared in every kind of class."""

import dataclasses
import enum
import re
import uuid
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import pydantic
from pydantic import BaseModel, Field, PlainSerializer, Tag

from outbox import EventType, InvalidEvent


class Right(enum.IntFlag):
    READ = 1
    WRITE = 2


class Day(enum.Flag):
    MONDAY = 1
    FRIDAY = 2


class Tier(enum.IntEnum):
    GOLD = 1
    PREMIUM = 1  # an alias


class Region(enum.StrEnum):
    """It accepts the values of later releases."""

    NORTH = "north"

    @classmethod
    def _missing_(cls, value: Any) -> "Region":
        member = str.__new__(cls, value)
        member._name_ = value
        member._value_ = value
        return cls._value2member_map_.setdefault(value, member)


class Color(enum.StrEnum):
    RED = "red"


class Nothing(enum.Enum):
    pass


class FieldAsText(BaseModel):
    number: int

    @pydantic.field_serializer("number")
    def as_text(self, value):
        return str(value)


class ModelAsText(BaseModel):
    number: int

    @pydantic.model_serializer
    def as_text(self):
        return {"number": str(self.number)}


class OwnDump(BaseModel):
    number: int

    def model_dump(self, **_):
        return {"number": str(self.number)}


class Binary(BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
    data: bytes = Field(max_length=3)


class Link(BaseModel, extra="forbid"):
    target: str = Field(alias="$ref")
    weight: float = Field(default=1, examples=[float("nan")])


class Short(BaseModel):
    x: int = 0


class Long(BaseModel):
    x: int = 0
    y: int = 0


def _length(value: Any) -> str:
    return "long" if "y" in dict(value) else "short"


Overlapping = Annotated[Annotated[Short, Tag("short")] | Annotated[Long, Tag("long")], pydantic.Discriminator(_length)]

#: A type, and a value of it.
FIELDS: dict[str, tuple[Any, Any]] = {
    "flags": (list[Right], [Right.READ | Right.WRITE, Right(0), Right(8)]),
    "plain flags": (Day | None, Day.MONDAY | Day.FRIDAY),
    "enum with an alias": (Tier, Tier.PREMIUM),
    "enum that grows": (Region, Region("south")),
    "enum without members": (Nothing | None, None),
    "enum keys": (dict[Tier, int], {Tier.GOLD: 1}),
    "text enum keys": (dict[Color, int], {Color.RED: 1}),
    "counter": (Counter[Tier], Counter([Tier.GOLD])),
    "literal keys": (dict[Literal["a", "b"], int], {"a": 1}),
    "date keys": (dict[date, int], {date(2030, 1, 2): 1}),
    "keys with a pattern": (dict[Annotated[str, Field(pattern=r"^\p{L}$")], int], {"é": 1}),
    "decimals": (list[Decimal], [Decimal("1E+3"), Decimal("0E-8"), Decimal("-1.50")]),
    "integer as a decimal": (Decimal, 0),
    "cents": (Annotated[float, Field(multiple_of=0.01)], 0.07),
    "duration": (timedelta, timedelta(seconds=-0.5)),
    "instant": (datetime, datetime(2030, 1, 2, tzinfo=UTC)),
    "UUID": (uuid.UUID, uuid.UUID(int=1)),
    "path": (Path, Path("a")),
    "deque": (deque[int], deque([1])),
    "empty tuple": (tuple[()], ()),
    "bytes": (Annotated[bytes, Field(min_length=2)], "é".encode()),
    "base64": (Binary, Binary(data=b"abc")),
    "pattern with flags": (Annotated[str, Field(pattern=re.compile("^abc$", re.IGNORECASE))], "ABC"),
    "pattern of Rust": (Annotated[str, Field(pattern=r"^\p{L}+$")], "é"),
    "pattern of Python": (Annotated[str, msgspec.Meta(pattern=r"(?i)^(?P<word>\w+)\Z")], "é"),
    "field serializer": (FieldAsText, FieldAsText(number=1)),
    "model serializer": (ModelAsText, ModelAsText(number=1)),
    "annotated serializer": (Annotated[Decimal, PlainSerializer(lambda value: float(value))], Decimal("1.5")),
    "own model_dump": (OwnDump, OwnDump(number=1)),
    "field named $ref": (Link, Link(**{"$ref": "a"})),
    "overlapping classes": (Overlapping, Long()),
}
CLASSES: dict[str, Callable[[Any], Any]] = {
    "dataclass": lambda kind: dataclasses.make_dataclass("Payload", [("value", kind)]),
    "struct": lambda kind: msgspec.defstruct("Payload", [("value", kind)]),
    "model": lambda kind: pydantic.create_model("Payload", value=(kind, ...)),
    "pydantic dataclass": lambda kind: pydantic.dataclasses.dataclass(CLASSES["dataclass"](kind)),
}


def declared(field: str) -> Iterator[tuple[EventType[Any], bytes]]:
    """Yield a declaration and an encoded payload for each kind of class that supports the field."""
    kind, value = FIELDS[field]
    for name, create_class in CLASSES.items():
        with suppress(InvalidEvent):
            cls = create_class(kind)
            declaration = EventType("fields", f"{field} in a {name}", cls)
            yield declaration, declaration(cls(value=value)).data
