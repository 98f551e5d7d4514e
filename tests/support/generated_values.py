"""Generate payload types and values from a seed, and report how each arrives."""

from __future__ import annotations

import dataclasses
import enum
import functools
import random
import uuid
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pydantic
from pydantic.alias_generators import to_camel

from consumer import Consumer
from consumer.testing import envelope
from outbox import EventType, InvalidEvent
from outbox.errors import SettingsError


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Credit(pydantic.BaseModel, frozen=True):
    cents: int = 0
    note: str | None = None


class Debit(pydantic.BaseModel, frozen=True):
    cents: int = 0
    note: str | None = None


@dataclasses.dataclass
class Escaped:
    text: str

    def __post_init__(self) -> None:
        self.text = self.text.replace("&", "&amp;")


class Doubled(pydantic.BaseModel):
    count: Annotated[int, pydantic.AfterValidator(lambda count: 2 * count)]


_REPEATED_HOUR = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
#: Types that can be keys and members of sets, with their values.
_KEYS: list[tuple[Any, list[Any]]] = [
    (str, ["", "a", 'é":\t\0', "$set"]),
    (int, [0, -7, 2**62]),
    (uuid.UUID, [uuid.UUID(int=7), uuid.UUID(int=8)]),
    (date, [date(2030, 1, 2), date.min]),
    (Color, list(Color)),
    (Level, list(Level)),
    (Decimal, [Decimal("1.10"), Decimal("12345678901234567890.123")]),
]
_SCALARS: list[tuple[Any, list[Any]]] = [
    *_KEYS,
    (bool, [True, False]),
    (float, [0.1, -1e300, 3]),
    (datetime, [datetime(2030, 1, 2, 3, 4, 5, 6, UTC), _REPEATED_HOUR]),
    (time, [time(1, 2, tzinfo=UTC)]),
    (timedelta, [timedelta(minutes=5), timedelta(days=-1, microseconds=1)]),
    (Any, [None, {"a": [1, "b"]}, 1.5]),
    (frozenset[Credit], [frozenset([Credit(cents=1), Credit(note="a"), Credit()])]),
]
#: Values that are likely to change on their way.
_HAZARDS: list[tuple[Any, list[Any]]] = [
    (Credit | Debit, [Credit(cents=1), Debit(cents=1)]),
    (Escaped, [Escaped("a"), Escaped("a & b")]),
    (Doubled, [Doubled(count=0), Doubled(count=1)]),
    (str, [uuid.UUID(int=7), Color.RED, Decimal(1)]),
    (Decimal, [0.1, "1.5", 2]),
    (bytes, [b"a", b"\xff"]),
    (list[int], [(1, 2), {1}]),
    (dict[str, int], [{1: 2}]),
]


class Shape(NamedTuple):
    kind: Any
    make: Callable[[], Any]


class Generator:
    """Builds one type and its values.

    Attributes:
        has_hazard: The type or a value may be impossible to restore.
    """

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.has_hazard = False
        self._is_risky = seed % 2 == 1

    def shape(self, depth: int, in_model: bool = False) -> Shape:
        if depth == 0 or self.random.random() < 0.15:
            return self._choice(_HAZARDS if self._takes_risk() else _SCALARS)
        if self.random.random() < 0.55:
            return self._record(depth, in_model)
        item = self.shape(depth - 1, in_model)
        key = self._choice(_KEYS)
        return self.random.choice(
            [
                Shape(list[item.kind], lambda: self._several(item)),
                Shape(tuple[key.kind, item.kind], lambda: (key.make(), item.make())),
                Shape(dict[key.kind, item.kind], lambda: {key.make(): each for each in self._several(item)}),
                Shape(set[key.kind], lambda: set(self._several(key))),
                Shape(item.kind | None, lambda: self.random.choice([item.make(), None])),
            ]
        )

    def _takes_risk(self) -> bool:
        takes = self._is_risky and self.random.random() < 0.3
        self.has_hazard |= takes
        return takes

    def _choice(self, table: list[tuple[Any, list[Any]]]) -> Shape:
        kind, values = self.random.choice(table)
        return Shape(kind, lambda: self.random.choice(values))

    def _several(self, shape: Shape) -> list[Any]:
        return [shape.make() for _ in range(self.random.randrange(4))]

    def _record(self, depth: int, in_model: bool) -> Shape:
        # Pydantic has no Structs, and refuses typing's TypedDict before Python 3.12.
        form = self.random.choice(["model", "model", "dataclass", *(() if in_model else ("struct", "dict"))])
        in_model = in_model or form == "model"
        fields = {f"field_{n}": self.shape(depth - 1, in_model) for n in range(self.random.randint(1, 3))}
        kinds = {name: shape.kind for name, shape in fields.items()}
        secret = {"secret": "hash"} if self._takes_risk() else {}
        subclass: Any
        if form == "model":
            config = pydantic.ConfigDict(alias_generator=self.random.choice([None, to_camel]), populate_by_name=True)
            defaults = {name: (shape.kind, shape.make()) for name, shape in fields.items()}
            cls: Any = pydantic.create_model("Model", __config__=config, **defaults)
            subclass = pydantic.create_model("Stored", __base__=cls, secret=(str, ...)) if secret else cls
        elif form == "dataclass":
            cls = dataclasses.make_dataclass("Data", kinds.items())
            subclass = dataclasses.make_dataclass("Stored", [("secret", str)], bases=(cls,))
        elif form == "struct":
            options = self.random.choice([{}, {"rename": "camel"}, {"array_like": True, "tag": True}])
            cls = msgspec.defstruct("Struct", kinds.items(), **options)
            subclass = msgspec.defstruct("Stored", [("secret", str)], bases=(cls,))
        else:
            cls = subclass = TypedDict("Dictionary", kinds)

        def make() -> Any:
            values = {name: shape.make() for name, shape in fields.items()}
            build = subclass if secret else cls
            if form == "model":
                values = {name: value for name, value in values.items() if self.random.random() < 0.6}
                build = build.model_construct
            return build(**values, **secret)

        return Shape(cls, make)


def described(value: Any) -> Any:
    """Return a form that ``==`` compares by class, fields, instants and the fields that are set."""
    if isinstance(value, pydantic.BaseModel):
        return type(value), described(dict(value)), value.model_fields_set
    if isinstance(value, msgspec.Struct):
        return type(value), described(msgspec.structs.asdict(value))
    if dataclasses.is_dataclass(value):
        return type(value), described(vars(value))
    if isinstance(value, dict):
        return {key: described(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [described(item) for item in value]
    if isinstance(value, set | frozenset):
        return {member: described(member) for member in value}, set
    return value.astimezone(UTC) if isinstance(value, datetime) else value


def through_event(kind: Any, value: Any) -> Any:
    declaration = EventType("orders", "changed", kind)
    return envelope(declaration(value), declaration).payload


def through_task(kind: Any, value: Any) -> Any:
    def function(value: Any) -> None: ...

    function.__annotations__["value"] = kind
    task = Consumer("app", queues=["work"]).task(function)
    return task.arguments.typed(envelope(task.job(value))).payload["value"]


def outcomes(seed: int) -> tuple[bool, list[str]]:
    """Return whether a seed's value has a hazard, and ``equal``, ``changed`` or ``refused`` for an event and a task."""
    generator = Generator(seed)
    shape = generator.shape(depth=3)
    value = shape.make()
    sends = [functools.partial(through, shape.kind, value) for through in (through_event, through_task)]
    return generator.has_hazard, [_outcome(send, value) for send in sends]


def _outcome(send: Callable[[], Any], value: Any) -> str:
    try:
        return "equal" if described(send()) == described(value) else "changed"
    except (InvalidEvent, SettingsError):
        return "refused"
