"""Declarations of every kind of payload, a value of each, and consumers with every kind of handler."""

import dataclasses
import enum
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar

import msgspec
import pydantic

from consumer import Consumer, Envelope
from outbox import EventType

T = TypeVar("T")
NOW = datetime(2026, 1, 1, tzinfo=UTC)


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Point(NamedTuple):
    x: int
    y: int


@dataclasses.dataclass
class Order:
    """A customer has placed an order."""

    total: Decimal
    at: datetime | None
    place: Point
    pair: tuple[int, str]
    color: Color = Color.RED
    limit: float = float("inf")


class Tree(msgspec.Struct, rename="camel"):
    leaf_count: int
    children: list["Tree"] = []
    tags: frozenset[str] = frozenset(["a", "b", "c", "d"])


class Page(msgspec.Struct, Generic[T]):
    items: list[T]


class Opened(msgspec.Struct, tag=True):
    owner: str


class Closed(msgspec.Struct, tag=True):
    reason: Literal["fraud", "request", "age"]


class Keywords(TypedDict):
    """Its fields are named like keywords of JSON Schema."""

    default: list[int]
    discriminator: dict[str, int]
    prefixItems: int


class Card(pydantic.BaseModel):
    """A payment by card."""

    kind: Literal["card"] = "card"
    last_digits: int = pydantic.Field(serialization_alias="lastDigits")
    previous: "Card | None" = None

    @pydantic.field_serializer("last_digits")
    def as_text(self, value: int) -> str:
        return str(value)


class Cash(pydantic.BaseModel):
    kind: Literal["cash"] = "cash"


@pydantic.dataclasses.dataclass
class Address:
    zip_code: str = pydantic.Field(serialization_alias="zip")


class Delivery(msgspec.Struct):
    address: Address
    card: Card


@dataclasses.dataclass
class Sale:
    payment: Card | Cash


class Forest(pydantic.BaseModel, arbitrary_types_allowed=True):
    tree: Annotated[Tree, pydantic.BeforeValidator(lambda value: msgspec.convert(value, Tree))]


FirstItem = dataclasses.make_dataclass("Item", [("number", int)])
SecondItem = pydantic.create_model("Item", name=str)
ThirdItem = msgspec.defstruct("Item", [("ready", bool)])
Items = msgspec.defstruct("Items", [("first", FirstItem), ("second", Page[SecondItem]), ("third", ThirdItem)])
Payment = Annotated[Card | Cash, pydantic.Field(discriminator="kind")]

CARD = Card(last_digits=42, previous=Card(last_digits=7))
#: By type: the payload type, a value, and the replacement of some of its JSON that makes it invalid.
CASES: dict[str, tuple[Any, Any, tuple[str, str]]] = {
    "dataclass": (Order, Order(Decimal("1.50"), NOW, Point(1, 2), (3, "a"), limit=9), ('[3,"a"]', '["a",3]')),
    "recursive": (Tree, Tree(1, [Tree(2, tags=frozenset())], frozenset()), (":2", ':"2"')),
    "generic": (Page[Page[int]], Page([Page([5])]), ("5", "null")),
    "tagged": (Opened | Closed, Closed("age"), ("Closed", "Opened")),
    "keywords": (Keywords, {"default": [1], "discriminator": {}, "prefixItems": 2}, ("[1]", "1")),
    "model": (Card, CARD, ('"7"', "7")),
    "models": (list[Payment], [CARD, Cash()], ("cash", "gold")),
    "models in a struct": (Delivery, Delivery(Address("N1"), CARD), ("zip", "zip_code")),
    "union in a dataclass": (Sale, Sale(CARD), ("lastDigits", "last_digits")),
    "struct in a model": (Forest, Forest(tree=Tree(1, tags=frozenset())), ("leafCount", "leaf_count")),
    "one name/~%é": (Items, Items(FirstItem(1), Page([SecondItem(name="a")]), ThirdItem(True)), ("name", "number")),
}
DECLARATIONS = {type: EventType("shop/all", type, kind) for type, (kind, _, _) in CASES.items()}
globals().update({f"DECLARED_{number}": each for number, each in enumerate(DECLARATIONS.values())})

PLACED = EventType("orders", "placed", Order)
SCANNED = EventType("orders", "scanned", bytes)
NOTED = EventType("orders", "noted", Any)

loyalty = Consumer("loyalty", topics=["orders", "payments"])
loyalty.ignore(SCANNED)
loyalty.keep_copy("prices", topic="payments", type="price")
audit = Consumer("audit", topics=["orders"])
audit.ignore("noted")
mail = Consumer("mail", queues=["mail"])


@loyalty.on(PLACED)
def credit(event: Envelope[Order]) -> None: ...


@loyalty.on("paid")
@audit.on("paid")
def count(event: Envelope[Card]) -> None: ...


@audit.on("*")
def store(event: Envelope) -> None: ...


@mail.task(type="send")
def send(to: str) -> None: ...
