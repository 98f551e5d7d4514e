"""An application's tests under freezegun and time-machine. `test_clocks` runs them in another process.

The worker and the relay are first imported while time is frozen, as in an application's test suite.
"""

import asyncio
import subprocess
import time
import uuid
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from functools import partial

import freezegun
import msgspec
import pydantic
import pytest
import time_machine
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.pool import NullPool

from consumer import Consumer, Order, Retry
from consumer.testing import Rehearsal, eager
from outbox import Event, Job, record

pytestmark = pytest.mark.filterwarnings("error:the test's time")

YEARS = {"past": 2001, "future": 2101}
LIBRARIES = {"freezegun": freezegun.freeze_time, "time_machine": time_machine.travel}
CLOCKS = [f"{library}-{mode}-{era}" for library in LIBRARIES for mode in ("frozen", "ticking") for era in YEARS]
HOUR = timedelta(hours=1)
INSERT = text("INSERT INTO effects VALUES (:year)")


@pytest.fixture(scope="session")
def outbox_prepare():
    def prepare(engine):
        with engine.begin() as connection:
            connection.execute(text("CREATE TABLE effects (year int)"))

    return prepare


@pytest.fixture(scope="session", autouse=True, params=CLOCKS)
def year(request):
    """The year of the test's clock, under which the servers also start."""
    library, mode, era = request.param.split("-")
    with LIBRARIES[library](datetime(YEARS[era], 3, 1, tzinfo=UTC), tick=mode == "ticking"):
        yield YEARS[era]


@pytest.fixture(params=["outbox_run", "rehearsal"])
def deliver(request, outbox_engine, outbox_run):
    """A function that delivers events until each is applied, stale or dead, and returns how many were applied."""

    def run(app, *events):
        if request.param == "rehearsal":
            return Rehearsal(app).deliver(*events, strict=False).deliveries["applied"]
        with outbox_engine.begin() as connection:
            record(connection, *events)
        counts = outbox_run(app)
        while column(outbox_engine, "SELECT pg_sleep_until(next_attempt_at) FROM message_failures"):
            counts += outbox_run(app)
        return counts["applied"]

    return run


def column(engine, query):
    with engine.connect() as connection:
        return connection.scalars(text(query)).all()


@pytest.mark.parametrize("source", ["topic", "queue"])
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_retried_handler_sees_the_tests_time(deliver, outbox_engine, year, source, is_async):
    engine = create_async_engine(outbox_engine.url, poolclass=NullPool) if is_async else outbox_engine
    attempts = []

    def write(connection):
        connection.execute(INSERT, {"year": datetime.now(UTC).year})
        connection.commit()
        attempts.append(1)
        assert len(attempts) > 1

    def handle(event):
        with engine.connect() as connection:
            write(connection)

    async def handle_async(event):
        await asyncio.sleep(0.01)
        async with engine.connect() as connection:
            await connection.run_sync(write)

    if source == "topic":
        app = Consumer("app", topics=["t"], database=engine)
        register = app.on
        event = Event(topic="t", type="e", payload={})
    else:
        app = Consumer("app", queues=["q"], database=engine)
        register = partial(app.job, transaction=True)
        event = Job(queue="q", type="e", payload={})
    register("e", retry=Retry(first_seconds=0.01), timeout_seconds=60)(handle_async if is_async else handle)

    assert deliver(app, event) == 1
    assert len(attempts) == 2
    assert column(outbox_engine, "SELECT year FROM effects") == [year]


def test_timeouts_interrupt_handlers(deliver):
    app = Consumer("app", queues=["q"])
    options = {"retry": Retry(attempts=1), "timeout_seconds": 0.1}

    @app.job("python", **options)
    def spin(job, session):
        while True:
            time.sleep(0.01)

    @app.job("await", **options)
    async def sleep(job):
        await asyncio.sleep(600)

    @app.job("process", **options)
    def wait(job):
        subprocess.run(["sleep", "60"], check=False)

    assert deliver(app, *(Job(queue="q", type=name, payload={}) for name in ("python", "await", "process"))) == 0


@pytest.mark.parametrize("order", [Order.LATEST, Order.NEXT])
def test_versions_are_not_reported_as_reused(deliver, year, order, caplog):
    app = Consumer("app", topics=["t"])
    reached = {}

    @app.on("e", order=order)
    def apply(event):
        reached[event.key] = event.version

    milliseconds = int(time.time() * 1000)
    events = []
    for version in range(1, 7):
        fields = {"topic": "t", "type": "e", "payload": {}, "version": version}
        # From Python 3.14, a default ID has the test's time.
        uuid7 = uuid.UUID(f"{milliseconds:012x}70008{version:015x}")
        events.append(Event(key="default", **fields))
        events.append(Event(key="uuid7", id=uuid7, **fields))
        events.append(Event(key="uuid4", id=uuid.UUID(int=10 - version, version=4), **fields))
    deliver(app, *events)

    assert reached == {"default": 6, "uuid7": 6, "uuid4": 6}
    assert caplog.messages == []


class Struct(msgspec.Struct):
    at: datetime


class Model(pydantic.BaseModel):
    at: datetime


@dataclass
class Data:
    at: datetime


tasks = Consumer("tasks", queues=["q"])
received = []


@tasks.task
async def remind(at: datetime, day: date, struct: Struct, model: Model, data: Data, untyped):
    received.append((at, day, struct, model, data, untyped))


@pytest.fixture
def arguments():
    received.clear()
    now = datetime.now(UTC)
    return now, now.date(), Struct(now), Model(at=now), Data(now), [now, now.date()]


def test_task_receives_the_tests_times(deliver, arguments):
    assert deliver(tasks, remind.job(*arguments)) == 1
    assert received == [arguments]


@pytest.mark.parametrize("module", ["asyncio", "asgiref.sync"])
def test_eager_task_receives_the_tests_times(arguments, module):
    __import__(module)
    with eager():
        remind.enqueue(None, *arguments)
    assert received == [arguments]


@tasks.task(retry=Retry(first_seconds=600))
def fail():
    raise ValueError


@pytest.mark.parametrize("option", ["run_at", "expires"])
def test_time_that_has_passed_by_one_clock_is_reported(outbox_engine, outbox_run, year, option):
    between = datetime.now(UTC) + (HOUR if year == YEARS["past"] else -HOUR)
    with outbox_engine.begin() as connection:
        fail.using(**{option: between}).enqueue(connection)
    with pytest.warns(RuntimeWarning, match=f"the {option} of job"):
        outbox_run(tasks)


def test_waiting_retry_is_reported_but_times_on_which_the_clocks_agree_are_not(outbox_engine, outbox_run):
    with outbox_engine.begin() as connection:
        fail.using(run_at=datetime(2000, 1, 1, tzinfo=UTC), expires=datetime(2200, 1, 1, tzinfo=UTC)).enqueue(
            connection
        )
    assert outbox_run(tasks).total() == 1
    with pytest.warns(RuntimeWarning, match="for a retry of consumer tasks;"):
        assert outbox_run(tasks) == {}
