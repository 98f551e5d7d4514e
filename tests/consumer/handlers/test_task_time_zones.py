"""A task's datetimes arrive in their time zones, as in a direct call."""

import io
import json
import struct
from collections import deque
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from types import MappingProxyType
from typing import Annotated, Any, NamedTuple
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from dateutil import tz
from hypothesis import given
from hypothesis import strategies as st
from typing_extensions import TypedDict

from consumer import Consumer
from consumer.testing import Rehearsal
from outbox import Event, Job
from outbox.errors import PayloadMismatch
from tests.consumer.handlers.test_task_arguments import job_of, run, taking
from tests.support.properties import seeded

BERLIN = ZoneInfo("Europe/Berlin")
MONDAY = datetime(2031, 3, 24, 9, tzinfo=BERLIN)  # the clocks change on the next Sunday
SKIPPED = datetime(2031, 3, 30, 2, 30, tzinfo=BERLIN)
REPEATED = datetime(2031, 10, 26, 2, 30, tzinfo=BERLIN)
#: These are written as MONDAY is.
IN_LAGOS = MONDAY.replace(tzinfo=ZoneInfo("Africa/Lagos"))
WITH_OFFSET = MONDAY.replace(tzinfo=timezone(timedelta(hours=1)))


@dataclass(frozen=True, slots=True)
class Visit:
    at: datetime
    room: int = 0


class Slot(pydantic.BaseModel, frozen=True):
    starts: datetime = pydantic.Field(alias="startsAt")
    note: str | None = None


class Stamped(pydantic.BaseModel):
    at: Annotated[datetime, pydantic.PlainSerializer(datetime.timestamp)]


@pydantic.dataclasses.dataclass(frozen=True)
class Booking:
    slot: Slot
    at: datetime


class Shift(msgspec.Struct, frozen=True, rename="camel"):
    starts_at: datetime


class Rota(msgspec.Struct):
    staff: dict[datetime, int]


@attrs.frozen
class Alarm:
    at: datetime


class Span(NamedTuple):
    starts: datetime
    ends: datetime


class Trip(TypedDict):
    leaves: datetime
    arrives: datetime


Times = pydantic.RootModel[list[datetime]]
Days = pydantic.RootModel[set[datetime]]
Seats = pydantic.RootModel[dict[datetime, int]]
SHAPES = {
    "annotated": (datetime, lambda at: at),
    "unannotated": (Any, lambda at: at),
    "constrained": (pydantic.AwareDatetime, lambda at: at),
    "list": (list[datetime], lambda at: [WITH_OFFSET, at, IN_LAGOS]),
    "nested": (Any, lambda at: {"b": [(at, 1)], "a": {2: IN_LAGOS, 1: {at}}}),
    "keys": (dict[datetime, datetime], lambda at: {at: IN_LAGOS}),
    "frozenset": (frozenset[datetime], lambda at: frozenset([at])),
    "named tuple": (Span, lambda at: Span(at, IN_LAGOS)),
    "typed dict": (Trip, lambda at: {"leaves": at, "arrives": IN_LAGOS}),
    "dataclass": (list[Visit], lambda at: [Visit(at), Visit(WITH_OFFSET)]),
    "set of dataclasses": (set[Visit], lambda at: {Visit(at)}),
    "model": (Slot, lambda at: Slot(startsAt=at)),
    "root model": (Times, lambda at: Times([at, IN_LAGOS])),
    "keys in a model": (Seats, lambda at: Seats({at: 1})),
    "keys in a struct": (Rota, lambda at: Rota({at: 1})),
    "set in a model": (Days, lambda at: Days({at})),
    "pydantic dataclass": (Booking, lambda at: Booking(Slot(startsAt=at), IN_LAGOS)),
    "struct": (Shift, Shift),
    "attrs": (Alarm, Alarm),
}


def arriving(kind, value):
    function = taking(kind)
    return run(function, job_of(function, value).data)


@pytest.mark.parametrize("shape", SHAPES)
def test_zone_and_fold_arrive(shape):
    kind, build = SHAPES[shape]
    for at in (MONDAY, SKIPPED, SKIPPED.replace(fold=1), REPEATED, REPEATED.replace(fold=1), MONDAY.replace(fold=1)):
        value = build(at)
        before = repr(value)
        received = arriving(kind, value)
        assert repr(received) == repr(value) == before
        assert received == value


def test_task_computes_what_a_direct_call_does():
    app = Consumer("app", queues=["work"])
    planned = []

    @app.task
    def plan_next(*times: datetime, **named: datetime):
        planned.append([(at + timedelta(days=7)).isoformat() for at in (*times, *named.values())])

    plan_next(MONDAY, IN_LAGOS, last=MONDAY)
    Rehearsal(app).deliver(plan_next.job(MONDAY, IN_LAGOS, last=MONDAY))
    assert planned[0][0] == "2031-03-31T09:00:00+02:00"
    assert planned[1] == planned[0]


@pytest.mark.long
@seeded(30)
@given(st.dictionaries(st.integers(0, 99), st.sampled_from([MONDAY, IN_LAGOS, WITH_OFFSET]), min_size=1))
def test_equal_times_in_a_set_keep_their_own_zones(times):
    received = arriving(set[Visit], {Visit(at, room) for room, at in times.items()})
    assert {visit.room: repr(visit.at) for visit in received} == {room: repr(at) for room, at in times.items()}


def test_keys_that_the_annotation_converts_or_reorders_keep_their_zones():
    received = arriving(dict[float, datetime], {10: MONDAY, 1: IN_LAGOS})
    assert repr(received) == repr({10.0: MONDAY, 1.0: IN_LAGOS})

    class Journey(pydantic.BaseModel):
        trip: Trip
        stops: deque[datetime]

    journey = Journey(trip={"arrives": IN_LAGOS, "leaves": MONDAY}, stops=[MONDAY])
    assert repr(arriving(Journey, journey)) == repr(journey)


@pytest.mark.parametrize("kind", [Any, None])
@pytest.mark.parametrize(
    "value", [REPEATED.replace(tzinfo=None, fold=1), time(2, 30, fold=1), time(9, tzinfo=ZoneInfo("Etc/GMT+3"))]
)
def test_naive_fold_and_times(kind, value):
    assert repr(arriving(kind or type(value), value)) == repr(value)


def test_read_only_members():
    @dataclass
    class Plan:
        times: dict[str, datetime]

        def __post_init__(self):
            self.times = MappingProxyType(self.times)

    class Old(pydantic.BaseModel):
        at: datetime = pydantic.Field(deprecated=True)

    assert arriving(Plan, Plan({"first": MONDAY})).times["first"].tzinfo is BERLIN
    assert arriving(Old, Old(at=MONDAY)).model_dump()["at"].tzinfo is BERLIN


def test_model_keeps_its_unset_fields():
    assert arriving(Slot, Slot(startsAt=MONDAY)).model_fields_set == {"starts"}


def test_zone_survives_a_serializer_that_writes_a_number():
    assert repr(arriving(Stamped, Stamped(at=MONDAY))) == repr(Stamped(at=MONDAY))


def test_stored_format():
    """Queued jobs have this form, and workers of the previous release read it."""
    assert job_of(taking(list[Visit]), [Visit(MONDAY)] * 2).data == (
        b'{"value":[{"at":"2031-03-24T09:00:00+01:00","room":0},{"at":"2031-03-24T09:00:00+01:00","room":0}],'
        b'"$tagged":["value[].at=Europe/Berlin"]}'
    )
    payload = json.loads(job_of(taking(Any), [WITH_OFFSET, REPEATED.replace(fold=1)]).data)
    assert payload["$tagged"] == ["value", "value[]=,Europe/Berlin;fold"]


def test_values_without_a_named_zone_add_nothing():
    tzif = struct.pack(">4s16x6ll2B4s", b"TZif", 0, 0, 0, 0, 1, 4, 3600, 0, 0, b"CET")  # a single offset (RFC 8536)
    unnamed = ZoneInfo.from_file(io.BytesIO(tzif))
    for at in (WITH_OFFSET, MONDAY.replace(tzinfo=unnamed), MONDAY.replace(tzinfo=tz.tzoffset(None, 3600))):
        data = job_of(taking(datetime), at).data
        assert data == b'{"value":"2031-03-24T09:00:00+01:00"}'
        assert repr(run(taking(datetime), data)) == repr(WITH_OFFSET)


def test_event_has_only_the_offset():
    assert Event(topic="visits", type="planned", payload=[MONDAY]).data == b'["2031-03-24T09:00:00+01:00"]'


def test_dateutil_zone_arrives_as_zoneinfo():
    zone = tz.gettz("Europe/Berlin")
    assert repr(arriving(datetime, MONDAY.replace(tzinfo=zone))) == repr(MONDAY)


def test_dateutil_2_zone_is_named_by_its_file():
    members = {"__module__": "dateutil.tz.tz", "utcoffset": lambda self, at: timedelta(hours=1)}
    zone = type("tzfile", (tzinfo,), members)()
    zone._filename = "/usr/share/zoneinfo/Europe/Berlin"
    assert repr(arriving(datetime, MONDAY.replace(tzinfo=zone))) == repr(MONDAY)


def test_instant_is_kept_if_the_worker_has_other_rules():
    data = b'{"value":"2031-03-24T09:00:00+03:00","$tagged":["value=Europe/Berlin"]}'
    assert repr(run(taking(datetime), data)) == repr(MONDAY.replace(hour=7))


def test_datetime_that_the_worker_makes_naive_gets_no_zone():
    """The worker's release has added the validator."""

    class Stored(pydantic.BaseModel):
        at: Annotated[datetime, pydantic.AfterValidator(lambda at: at.astimezone(UTC).replace(tzinfo=None))]
        room: Any

    data = job_of(taking(Visit), Visit(MONDAY)).data
    assert run(taking(Stored), data).at == datetime(2031, 3, 24, 8)


@pytest.mark.parametrize("zone", ["Mars/Olympus", "Europe", "../zoneinfo/UTC", "UTC,UTC"])
def test_unusable_zone_is_a_mismatch(zone):
    data = json.dumps({"value": MONDAY.isoformat(), "$tagged": [f"value={zone}"]}).encode()
    with pytest.raises(PayloadMismatch, match=r"payload\.value.* time zone"):
        run(taking(datetime), data)


def test_job_with_an_unknown_zone_is_kept_as_a_dead_letter():
    app = Consumer("app", queues=["work"])
    task = app.task(taking(datetime))
    payload = {"value": MONDAY, "$tagged": ["value=Mars/Olympus"]}
    [dead] = Rehearsal(app).deliver(Job(queue="work", type=task.type, payload=payload), strict=False).dead
    assert dead.reason == "payload"
    assert "install or upgrade tzdata" in dead.error
