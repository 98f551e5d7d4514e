"""A task's arguments arrive as they were sent, or the call fails with the path of the value that would not."""

import enum
import functools
import json
import pathlib
import typing
import uuid
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import msgspec
import psycopg
import pydantic
import pytest
from django.utils.functional import lazy
from hypothesis import given
from hypothesis import strategies as st

from consumer import Consumer
from consumer.handlers import arguments as arguments_module
from consumer.handlers.arguments import Arguments
from outbox import Envelope, Event, InvalidEvent, Writer
from outbox.envelope import DEFAULT_MAX_PAYLOAD_BYTES
from outbox.envelope.lower_bound import min_size
from outbox.errors import PayloadMismatch
from tests.support.properties import seeded

ID = uuid.UUID("0190a1b2-0000-7000-8000-000000000001")
NAIVE = datetime.fromisoformat("2030-01-02T03:04:05.000006")


class Color(enum.Enum):
    RED = "red"


@dataclass(frozen=True)
class Line:
    price: Decimal
    extra: Any = None


class Address(pydantic.BaseModel):
    city: str


class Slot(pydantic.BaseModel):
    starts: datetime
    breaks: dict[time, list[time]] = {}
    note: Any = None


@pydantic.dataclasses.dataclass
class Hours:
    opens: time


@dataclass
class Booking:
    slot: Slot
    made: datetime


class Shift(msgspec.Struct, omit_defaults=True):
    starts: datetime
    hours: Hours | None = None
    note: str = "none" * 100


class Repeated(pydantic.BaseModel):
    """Its JSON is much smaller than its content."""

    text: typing.Annotated[str, pydantic.PlainSerializer(len), pydantic.BeforeValidator(lambda count: "x" * count)]


class Context:
    def __init__(self, values):
        self.values = values


def taking(kind):
    def function(value: kind):
        return value

    return function


def job_of(function, *args, **kwargs):
    return Consumer("app", queues=["work"]).task(function).job(*args, **kwargs)


def run(function, data):
    """Decode a payload and call the function, as a worker does."""
    arguments = Arguments(function)
    job = Envelope(id=ID, topic="queue/work", type="task", data=data, payload=json.loads(data))
    return arguments.call(function, arguments.typed(job).payload)


def described(value):
    """Return a form that is equal only for the same types, digits and offsets at every depth."""
    if isinstance(value, dict):
        return [(described(key), described(item)) for key, item in value.items()]
    if isinstance(value, set | frozenset):
        return type(value), sorted(map(repr, value))
    return (list, list(map(described, value))) if isinstance(value, list | tuple) else repr(value)


ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=-3, minutes=-30)), timezone(timedelta(seconds=3208))])
TAG_NAMES = st.sampled_from(["$uuid", "$dict", "$set", "$tagged", "$other"])
SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(allow_nan=False, allow_infinity=False),
    st.text(),
    TAG_NAMES,
    st.uuids(),
    st.decimals(allow_nan=False, allow_infinity=False),
    st.datetimes(timezones=ZONES).map(lambda at: at.replace(fold=0)),
    st.times(timezones=ZONES).map(lambda at: at.replace(fold=0)),
    st.dates(),
    st.timedeltas(),
    st.binary(),
)
KEYS = SCALARS | st.tuples(SCALARS, SCALARS)
VALUES = st.recursive(
    SCALARS | st.sets(KEYS, max_size=3) | st.frozensets(KEYS, max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.tuples(inner) | st.dictionaries(TAG_NAMES | KEYS, inner, max_size=3),
    max_leaves=6,
)


@pytest.mark.long
@seeded(150)
@given(VALUES)
def test_unannotated_value_arrives_as_sent(value):
    def function(value):
        return value

    data = job_of(function, value).data
    assert described(run(function, data)) == described(value)
    assert min_size(value, len(data)) <= len(data) - len('{"value":}')


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (datetime, NAIVE),
        (time, time(1, 2)),
        (timedelta, timedelta.min),
        (bytes | None, b"\xff\x00"),
        (dict, {"order": {"token": ID}}),
        (dict[int, list[Line]], {1: [Line(Decimal("0.10"), {"at": NAIVE})]}),
        (dict[Color, int], {Color.RED: 1}),
        (dict[int, Address], {1: Address(city="Riyadh")}),
        (set[uuid.UUID], {ID}),
        (frozenset[Line], frozenset([Line(Decimal(1))])),
        (Iterable[int], [1, 2]),
        (Iterable[int] | None, {1, 2}),
        (Collection[Color], frozenset([Color.RED])),
        (typing.Iterable, [ID]),
        (Iterable[Address], [Address(city="Riyadh")]),
        (dict[str, Iterable[date]], {"a": [date(2030, 1, 2)]}),
        (uuid.UUID | str, ID),
        (uuid.UUID | str, str(ID)),
        (date | datetime | None, NAIVE),
        (Slot, Slot(starts=NAIVE, breaks={time(9): [time(10)]})),
        (list[Slot | Address], [Slot(starts=NAIVE), Address(city="Riyadh")]),
        (Hours, Hours(time(9))),
        (Booking, Booking(Slot(starts=NAIVE), NAIVE)),
        (Shift, Shift(NAIVE, Hours(time(9)))),
    ],
)
def test_annotated_value_arrives_as_sent(kind, value):
    assert described(run(taking(kind), job_of(taking(kind), value).data)) == described(value)


def cycle():
    items = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    ("kind", "value", "field"),
    [
        (Any, {"id": ID, "lines": [1, Context({})]}, "payload.value.lines[1]"),
        (Any, {1: [ID, Color.RED]}, "payload.value.1[1]"),
        (Any, [ID, Line(Decimal(1))], "payload.value[1]"),
        (Any, {"a": {Color.RED: 1}}, "payload.value.a"),
        (Any, [Decimal("NaN")], "payload.value[0]"),
        (Any, [ID, float("inf")], "payload.value[1]"),
        (Any, [time(1, tzinfo=ZoneInfo("Europe/Berlin"))], "payload.value[0]"),
        (Any, cycle(), "payload.value" + "[0]" * 21),
        (Any, functools.reduce(lambda inner, _: [inner] * 100, range(6), [ID]), "payload"),
        (Slot, Slot(starts=NAIVE, note=NAIVE), "payload.value.note"),
        (list[str], ["a", ID], "payload.value[1]"),
        (list[uuid.UUID], [ID, str(ID)], "payload.value[1]"),
        (list[Line], [Line(Decimal(1), [Color.RED])], "payload.value[0].extra[0]"),
        (list[int], {1}, "payload.value"),
        (dict[str, int], {1: 1}, "payload.value.<key>"),
        (dict[int, Address], {(1, 2): Address(city="Riyadh")}, "payload.value"),
        (Iterable[int], [1, "2"], "payload.value[1]"),
        (Iterable[int], iter([1]), "payload.value"),
    ],
)
def test_error_names_the_nested_value(kind, value, field):
    with pytest.raises(InvalidEvent) as caught:
        job_of(taking(kind), value)
    assert caught.value.field == field


@pytest.mark.parametrize(
    ("kind", "value", "data"),
    [
        (uuid.UUID, ID, b'{"value":"%s"}' % str(ID).encode()),
        (list[Line], [Line(Decimal("0.10"))], b'{"value":[{"price":"0.10","extra":null}]}'),
        (Any, {"$decimal": "1"}, b'{"value":{"$decimal":"1"}}'),
        (Any, {"$tagged": ["a"], "a": {"$set": []}}, b'{"value":{"$tagged":["a"],"a":{"$set":[]}}}'),
    ],
)
def test_plain_json_is_written_where_it_suffices_and_is_never_read_as_tags(kind, value, data):
    assert job_of(taking(kind), value).data == data
    assert described(run(taking(kind), data)) == described(value)


def test_stored_format():
    def function(plain, **rest):
        return plain, rest

    plain = {"$set": []}
    values = [ID, Decimal("1.50"), NAIVE, NAIVE.date(), time(1), timedelta(seconds=1), b"a", (1,), {1}, frozenset()]
    rest = {"values": values, "keys": {1: plain}}
    data = job_of(function, plain, **rest).data
    assert json.loads(data) == {
        "plain": {"$set": []},
        "rest": {
            "values": [
                {"$uuid": str(ID)},
                {"$decimal": "1.50"},
                {"$datetime": "2030-01-02T03:04:05.000006"},
                {"$date": "2030-01-02"},
                {"$time": "01:00:00"},
                {"$timedelta": "1000000"},
                {"$bytes": "YQ=="},
                {"$tuple": [1]},
                {"$set": [1]},
                {"$frozenset": []},
            ],
            "keys": {"$dict": [[1, {"$dict": [["$set", []]]}]]},
        },
        "$tagged": ["rest"],
    }
    assert run(function, data) == (plain, rest)


@pytest.mark.parametrize(
    "tag",
    [
        {"$os.getcwd": "secret"},
        {"$uuid": "secret"},
        {"$decimal": "secret"},
        {"$decimal": 1.5},
        {"$timedelta": "9" * 30},
        {"$bytes": "secret!"},
        {"$set": "secret"},
        {"$dict": ["ab"]},
        {"$dict": [[["secret"], 1]]},
    ],
)
def test_malformed_tag_is_a_mismatch_that_quotes_no_data(tag):
    with pytest.raises(PayloadMismatch) as caught:
        run(taking(Any), json.dumps({"value": {"secret": [tag]}, "$tagged": ["value"]}).encode())
    assert caught.value.field == "payload.value[...][0]"
    assert "secret" not in str(caught.value)


def test_malformed_list_of_tagged_arguments_is_a_mismatch():
    with pytest.raises(PayloadMismatch) as caught:
        run(taking(Any), b'{"value":1,"$tagged":"value"}')
    assert caught.value.field == "payload.$tagged"


def test_decorator_receives_what_the_caller_passed():
    def inner(count: int, *, context: Context, line: Line):
        return count, context.values, line

    @functools.wraps(inner)
    def function(*args, line, **kwargs):
        return inner(*args, context=Context(kwargs["context"]), line=Line(**line))

    kwargs = {"context": {"id": ID}, "line": {"price": Decimal(1)}}
    assert run(function, job_of(function, 1, **kwargs).data) == function(1, **kwargs)
    with pytest.raises(InvalidEvent) as caught:
        job_of(function, "1", **kwargs)
    assert caught.value.field == "payload.count"


@pytest.mark.long
def test_worker_passes_the_arguments_of_a_direct_call(database_url, outbox_run):
    app, calls = Consumer("app", queues=["work"]), []

    @app.task
    def ship(token, at: datetime, stock: dict[int, set[str]], ids: Iterable[int], *rest, lookalike, **extra):
        calls.append(repr((token, at, stock, ids, rest, lookalike, extra)))

    args = ID, NAIVE, {7: {"a"}}, [1, 2], timedelta(days=-1, microseconds=1), b"\x00\xff"
    kwargs = {"lookalike": {"$uuid": str(ID)}, "order": {"total": Decimal("1.50"), "due": [NAIVE.date(), time(9)]}}
    ship(*args, **kwargs)
    with psycopg.connect(database_url) as connection:
        ship.enqueue(connection, *args, **kwargs)
    assert outbox_run(app) == {"applied": 1}
    direct, queued = calls
    assert queued == direct


@pytest.mark.parametrize("kind", [str, "ImportedForTypeCheckers", Context])
@pytest.mark.parametrize("value", [7, ["a"], {"id": ID, "at": NAIVE}])
def test_unchecked_task_ignores_its_annotations(kind, value):
    def annotated(value: kind, *rest: kind, **extra: kind):
        return value, rest, extra

    def unannotated(value, *rest, **extra):
        return value, rest, extra

    app = Consumer("app", queues=["work"])
    data = app.task(check_arguments=False)(annotated).job(value, value, other=value).data
    assert data == job_of(unannotated, value, value, other=value).data
    job = Envelope(id=ID, topic="queue/work", type="annotated", data=data, payload=json.loads(data))
    handler = app.handler("annotated")
    assert handler.function(handler.payload.typed(job)) == (value, (value,), {"other": value})


def test_unchecked_task_refuses_a_call_that_could_not_run():
    task = Consumer("app", queues=["work"]).task(check_arguments=False)(taking(Line))
    with pytest.raises(TypeError):
        task.job(1, 2)
    with pytest.raises(InvalidEvent):
        task.job(Line(Decimal(1)))  # it would arrive as a dictionary


@pytest.mark.parametrize("payload", [Slot(starts=NAIVE), Hours(time(9)), Shift(NAIVE)])
def test_event_refuses_the_naive_times_that_a_task_takes(payload):
    assert run(taking(type(payload)), job_of(taking(type(payload)), payload).data) == payload
    with pytest.raises(InvalidEvent, match="naive"):
        Event(topic="shifts", type="planned", payload=payload)


URL = pydantic.HttpUrl("https://shop.example/hook")
AWARE = NAIVE.replace(tzinfo=UTC)
#: A type, a valid value and an invalid one.
PYDANTIC_SCALARS = [
    (pydantic.HttpUrl, URL, pydantic.AnyUrl("ftp://shop.example")),
    (pydantic.PostgresDsn, pydantic.PostgresDsn("postgresql://a.example,b.example/shop"), URL),
    (pydantic.EmailStr, "ann@example.com", "secret"),
    (pydantic.IPvAnyAddress, ip_address("192.0.2.7"), "secret"),
    (pydantic.IPvAnyNetwork, ip_network("2001:db8::/32"), "secret"),
    (pydantic.FilePath, Path(__file__), Path(__file__).parent),
    (pydantic.AwareDatetime, AWARE, NAIVE),
    (pydantic.NaiveDatetime, NAIVE, AWARE),
    (pydantic.PastDate, date.min, date.max),
    (pydantic.AwareDatetime | pydantic.PositiveInt, AWARE, 0),
    (pydantic.UUID4, uuid.UUID(int=1, version=4), ID),
    (pydantic.PositiveInt, 3, -3),
    (Annotated[int, pydantic.Field(gt=0)], 3, 0),
    (Annotated[Decimal, pydantic.Field(decimal_places=2)], Decimal("1.50"), Decimal("1.505")),
    (Annotated[str, pydantic.StringConstraints(to_lower=True, max_length=3)], "EUR", "secret"),
    (pydantic.conbytes(max_length=1), b"\xff", b"secret"),
    (typing.NewType("Quantity", pydantic.PositiveInt), 3, -3),
]
#: Each puts a type, and a value of it, in the same container.
NESTINGS = {
    "alone": (lambda kind: kind, lambda value: value),
    "optional": (lambda kind: kind | None, lambda value: value),
    "iterable": (lambda kind: Iterable[kind], lambda value: [value]),
    "values": (lambda kind: dict[str, list[kind]], lambda value: {"a": [value]}),
    "keys": (lambda kind: dict[kind, bytes], lambda value: {value: b"\xff"}),
}


@pytest.mark.parametrize("nesting", NESTINGS)
@pytest.mark.parametrize(("kind", "valid", "invalid"), PYDANTIC_SCALARS)
def test_pydantic_scalar_arrives_equal_or_is_refused_at_the_call(kind, valid, invalid, nesting):
    nest_type, nest = NESTINGS[nesting]
    function = taking(nest_type(kind))
    assert run(function, job_of(function, nest(valid)).data) == nest(valid)
    with pytest.raises(InvalidEvent) as caught:
        job_of(function, nest(invalid))
    assert caught.value.field.startswith("payload.value")
    assert "secret" not in caught.value.rule


@pytest.mark.parametrize("validator", [pydantic.BeforeValidator, pydantic.PlainValidator, pydantic.WrapValidator])
def test_validator_of_raw_input_does_not_get_an_argument(validator):
    function = taking(Annotated[list[str], validator(lambda text, *_: text.split(","))])
    assert run(function, job_of(function, ["a"]).data) == ["a"]


def test_pydantic_checks_variadic_parameters():
    def function(*counts: pydantic.PositiveInt, **hooks: pydantic.HttpUrl):
        return counts, hooks

    assert run(function, job_of(function, 1, paid=URL).data) == ((1,), {"paid": URL})
    with pytest.raises(InvalidEvent) as caught:
        job_of(function, 1, -1)
    assert caught.value.field == "payload.counts[1]"


@pytest.mark.parametrize(
    ("kind", "value"),
    [(Any, URL), (str, URL), (pydantic.HttpUrl, str(URL)), (pydantic.SecretStr, pydantic.SecretStr("secret"))],
)
def test_pydantic_scalar_that_would_change_is_refused(kind, value):
    with pytest.raises(InvalidEvent):
        job_of(taking(kind), value)


@pytest.mark.parametrize(
    ("kind", "data", "value"),
    [
        (pydantic.PositiveInt, b'{"value":-3}', -3),
        (pydantic.StrictBytes, b'{"value":{"$bytes":"/w=="},"$tagged":["value"]}', b"\xff"),
        (Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)], b'{"value":3}', 3),
        (pydantic.FutureDate, b'{"value":"0001-01-01"}', date.min),
    ],
)
def test_worker_does_not_apply_constraints_to_a_stored_job(kind, data, value):
    assert run(taking(kind), data) == value


def test_decorator_may_convert_text_to_a_pydantic_scalar():
    function = pydantic.validate_call(taking(pydantic.HttpUrl))
    assert job_of(function, str(URL)).data == b'{"value":"https://shop.example/hook"}'
    for value in URL, str(URL):
        assert run(function, job_of(function, value).data) == URL
    with pytest.raises(InvalidEvent):
        job_of(function, "no address")


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Annotated[Shift, pydantic.Field(description="A shift")], Shift(AWARE)),
        (Annotated[str, pydantic.Field(pattern="(?!a)b")], "b"),
        (pydantic.Json[list[int]], [1]),
        (pydantic.Base64Str, "hello"),
    ],
)
def test_metadata_that_pydantic_cannot_check_is_ignored(kind, value):
    assert run(taking(kind), job_of(taking(kind), value).data) == value


@pytest.mark.parametrize(
    ("kind", "nest"),
    [
        (str, lambda text: text),
        (Any, lambda text: text),
        (Any, lambda text: {text: 1}),
        (Any, lambda text: {"subject": [text], "id": ID}),
        (set[str], lambda text: {text}),
        (Line, lambda text: Line(Decimal(1), text)),
        (Shift, lambda text: Shift(AWARE, note=text)),
        (Slot, lambda text: Slot(starts=NAIVE, note=text)),
    ],
)
def test_lazy_translation_arrives_as_its_text_at_the_call(kind, nest):
    translations = ["Montag"]
    job = job_of(taking(kind), nest(lazy(lambda: translations[-1], str)()))
    translations.append("lundi")
    assert described(run(taking(kind), job.data)) == described(nest("Montag"))


def test_lazy_value_that_is_not_text_is_refused():
    with pytest.raises(InvalidEvent):
        Event(topic="shifts", type="planned", payload=lazy(lambda: 3, int)())


class CountedId(uuid.UUID):
    conversions = 0

    def __str__(self):
        CountedId.conversions += 1
        return super().__str__()


class Serialized(pydantic.BaseModel):
    id: typing.Annotated[Any, pydantic.PlainSerializer(str)]


OVERSIZED = {
    "list": lambda item: [item] * 100_000,
    "set": lambda item: [{item}] * 100_000,
    "shared rows": lambda item: [[item] * 900] * 900,
    "shared rows of None": lambda _: [[None] * 20] * 20,
    "dataclass": lambda item: {"lines": (Line(Decimal(1), [item] * 100_000),)},
    "model": lambda item: Slot(starts=NAIVE, note=[item] * 100_000),
    "models": lambda _: [pydantic.RootModel[Address](Address(city=""))] * 100,
    "models with a serializer": lambda item: [Serialized(id=item)] * 100,
    "Struct that omits defaults": lambda _: [Shift(NAIVE)] * 100,
    "string": lambda _: "x" * 100_000,
    "memoryview": lambda _: memoryview(bytes(100_000)),
}


@pytest.mark.parametrize("build", OVERSIZED.values(), ids=OVERSIZED)
def test_oversized_argument_is_refused_after_work_proportional_to_the_limit(build, monkeypatch):
    monkeypatch.setattr("outbox.envelope.size._FREE_UNITS", 20)
    monkeypatch.delattr(arguments_module, "Job")
    monkeypatch.setattr(CountedId, "conversions", 0)
    with pytest.raises(InvalidEvent, match="max_payload_bytes"):
        Arguments(taking(Any)).job({"value": build(CountedId(int=1))}, 1000, queue="work", type="task")
    assert CountedId.conversions <= 2 * 1000 // 36  # pydantic serializes a model in both of its modes


@pytest.fixture
def all_values_are_large(monkeypatch):
    monkeypatch.setattr("outbox.envelope.size._FREE_UNITS", 0)


@pytest.mark.usefixtures("all_values_are_large")
def test_argument_whose_tags_exceed_the_limit_is_not_tagged(monkeypatch):
    monkeypatch.delattr(arguments_module.Tagger, "tag")
    with pytest.raises(InvalidEvent, match="max_payload_bytes"):
        Arguments(taking(Any)).job({"value": [Decimal(0)] * 100}, 1000, queue="work", type="task")


def test_small_argument_is_not_measured(monkeypatch):
    monkeypatch.delattr("outbox.envelope.lower_bound.min_size")
    Arguments(taking(Any)).job({"value": [ID] * 100}, DEFAULT_MAX_PAYLOAD_BYTES, queue="work", type="task")


@pytest.mark.usefixtures("all_values_are_large")
def test_large_argument_reports_the_path_of_an_invalid_value():
    value = [Slot(starts=NAIVE), Repeated(text=1), pydantic.RootModel[float](float("nan"))]
    with pytest.raises(InvalidEvent) as caught:
        Arguments(taking(Any)).job({"value": value}, 1000, queue="work", type="task")
    assert caught.value.field == "payload.value[2]"


def test_job_converts_each_value_once_per_form(monkeypatch):
    monkeypatch.setattr(CountedId, "conversions", 0)
    job_of(taking(Any), [CountedId(int=number) for number in range(10)])
    assert CountedId.conversions == 2 * 10  # plain and tagged


@pytest.mark.usefixtures("all_values_are_large")
def test_job_converts_a_shared_value_once_per_form(monkeypatch):
    monkeypatch.setattr(CountedId, "conversions", 0)
    value = [[CountedId(int=1)] * 10] * 10
    job = job_of(taking(Any), value)
    assert CountedId.conversions == 2
    assert run(taking(Any), job.data) == value
    assert job.payload == json.loads(job.data)


def test_tagged_path_with_a_lone_surrogate_is_refused():
    with pytest.raises(InvalidEvent, match="surrogate"):
        job_of(taking(Any), [pathlib.PurePath("\udc80")])


@pytest.mark.parametrize("text", [str(ID), ID.hex, ID.urn, f"{{{ID}}}"])
def test_tag_takes_every_form_of_a_uuid(text):
    assert run(taking(Any), json.dumps({"value": {"$uuid": text}, "$tagged": ["value"]}).encode()) == ID


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Any, [ID, NAIVE, b"", None, 9, -1, 1.5, True, {1: {2}}, Decimal("1E+3")]),
        (list[datetime], [datetime(2030, 1, 2, tzinfo=UTC)] * 50),
        (list[pydantic.RootModel[int]], [pydantic.RootModel[int](9)] * 50),
        (list[Color], [Color.RED] * 50),
        (Any, [ID] * 50),
        (list[Slot], [Slot(starts=NAIVE, breaks={time(9): [time(10)] * 50})]),
        (Shift, Shift(NAIVE)),
        (Repeated, Repeated(text=1000)),
        (list[Repeated], [Repeated(text=1000)] * 50),
        (list[Line], [Line(Decimal(1))] * 50),
        (Any, [[], {}, "", 0, 0.0, False, None, timedelta(0)] * 50),
    ],
)
@pytest.mark.parametrize("free_units", [0, 20, 10_000])
def test_limit_is_exact(kind, value, free_units, monkeypatch):
    monkeypatch.setattr("outbox.envelope.size._FREE_UNITS", free_units)
    size = len(job_of(taking(kind), value).data.replace(b"\t", b""))  # the marks of unset fields do not count
    build = functools.partial(Arguments(taking(kind)).job, {"value": value}, queue="work", type="task")
    assert len(build(size).data.replace(b"\t", b"")) == size
    with pytest.raises(InvalidEvent, match="max_payload_bytes"):
        build(size - 1)


@pytest.mark.parametrize("size", [1, 2 * DEFAULT_MAX_PAYLOAD_BYTES])
def test_job_keeps_the_arguments_of_its_call(size):
    rows = ["a" * size]
    job = job_of(taking(list[str]), rows)
    rows[0] = "b"
    assert set(run(taking(list[str]), job.data)[0]) == {"a"}


def test_oversized_job_is_checked_at_the_call():
    with pytest.raises(InvalidEvent) as caught:
        job_of(taking(list[str]), ["x" * 2 * DEFAULT_MAX_PAYLOAD_BYTES, 1])
    assert caught.value.field == "payload.value[1]"


def test_oversized_job_is_refused_by_its_writer():
    job = job_of(taking(str), "x" * DEFAULT_MAX_PAYLOAD_BYTES)
    with pytest.raises(InvalidEvent, match="larger max_payload_bytes"):
        Writer().record(None, job)


def test_only_a_job_for_a_larger_writer_may_exceed_the_default_limit(database_url):
    task = Consumer("app", queues=["work"]).task(taking(bytes))
    value = b"x" * DEFAULT_MAX_PAYLOAD_BYTES
    with psycopg.connect(database_url) as connection:
        with pytest.raises(InvalidEvent, match="max_payload_bytes"):
            task.enqueue(connection, value)
        job = task.job(value)
        Writer(max_payload_bytes=2 * DEFAULT_MAX_PAYLOAD_BYTES).record(connection, job)
    assert run(taking(bytes), job.data) == value
