"""Functions registered with `Consumer.task`, compared with calling them directly."""

import asyncio
import enum
import inspect
import json
import subprocess
import sys
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import psycopg
import pydantic
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from consumer import Consumer, Retry
from outbox import InvalidEvent, Job, SettingsError, jobs, record
from tests.support.paths import ROOT
from tests.support.waiting import eventually


class Color(enum.Enum):
    RED = "red"


@dataclass
class Line:
    sku: str
    price: Decimal


class Address(pydantic.BaseModel):
    city: str


class Order:
    pass


@pytest.fixture
def app():
    return Consumer("app", queues=["work", "slow"])


@pytest.fixture
def db(database_url):
    with psycopg.connect(database_url) as connection:
        yield connection


def dead_letters(db):
    return db.execute("SELECT reason, error FROM dead_letters ORDER BY error").fetchall()


@pytest.mark.long
def test_worker_passes_the_arguments_of_a_direct_call(app, db, outbox_run):
    calls, marker = [], object()

    @app.task
    def ship(
        first: int,
        /,
        lines: list[Line],
        to: Address | None = None,
        note: str = None,  # noqa: RUF013 - existing code has implicit optionals
        *rest: Decimal,
        default: Order = marker,
        session: uuid.UUID | None = None,
        when: tuple[date, datetime, Color] | None = None,
        **extra,
    ):
        calls.append(repr((first, lines, to, note, rest, default, session, when, extra)))

    when = (date(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC), Color.RED)
    for args, kwargs in [
        ((1, []), {}),
        ((2**70, [Line("a", Decimal("0.10"))], Address(city="Riyadh"), None, Decimal("1.50"), Decimal(2)), {}),
        ((3,), {"lines": [], "note": "é", "session": uuid.uuid4(), "when": when, "self": {"a": [1.5, None]}}),
    ]:
        ship(*args, **kwargs)
        ship.enqueue(db, *args, **kwargs)
        db.commit()
        assert outbox_run(app) == {"applied": 1}
        assert calls[-1] == calls[-2]
    assert (ship.__name__, next(iter(inspect.signature(ship).parameters))) == ("ship", "first")


@pytest.mark.long
def test_rolled_back_call_does_not_run_and_an_async_one_has_a_result(
    app, db, database_url, redis_url, prefix, outbox_run
):
    @app.task(queue="slow")
    async def double(number: int) -> int:
        await asyncio.sleep(0)
        return 2 * number

    async def enqueue():
        async with await psycopg.AsyncConnection.connect(database_url) as connection:
            return await double.enqueue_async(connection, 21)

    double.enqueue(db, 1)
    db.rollback()
    job_id = asyncio.run(enqueue())
    assert outbox_run(app) == {"applied": 1}
    assert json.loads(jobs.state(redis_url, "slow", job_id, prefix=prefix).result) == asyncio.run(double(21))


@pytest.mark.long
@pytest.mark.parametrize(("transaction", "rows"), [(None, 1), (False, 2)])
def test_writes_through_the_database_happen_once(db, database_url, outbox_run, transaction, rows):
    db.execute("CREATE TABLE fees (amount numeric)")
    engine = create_engine(database_url.replace("postgresql:", "postgresql+psycopg:"))
    factory, failures = sessionmaker(engine), [ConnectionError()]
    app = Consumer("app", queues=["work"], database=factory, retry=Retry(first_seconds=0.001))

    @app.task(transaction=transaction)
    def add_fee(amount: Decimal):
        with factory.begin() as session:
            session.execute(text("INSERT INTO fees VALUES (:amount)"), {"amount": amount})
        if failures:
            raise failures.pop()

    once = add_fee.using(id=uuid.uuid4())
    once.enqueue(db, Decimal(5))
    once.enqueue(db, Decimal(5))
    db.commit()
    eventually(lambda: outbox_run(app)["applied"])
    engine.dispose()
    assert db.execute("SELECT count(*) FROM fees").fetchone() == (rows,)


def test_options_accumulate_on_a_copy(app):
    @app.task(type="old_name")
    def renamed(ids: Sequence[int]): ...

    later = renamed.using(run_at=timedelta(days=1)).using(priority="low").job((1, 2))
    assert (later.type, later.queue, later.priority, later.data) == ("old_name", "work", "low", b'{"ids":[1,2]}')
    assert later.run_at > datetime.now(UTC) + timedelta(hours=23)
    assert (renamed.job([]).run_at, renamed.job([]).priority) == (None, "normal")


@pytest.mark.parametrize(
    ("kwargs", "error", "message"),
    [
        ({}, TypeError, "task send: missing a required argument: 'order_id'"),
        ({"order_id": 1, "odrer": 1}, TypeError, "unexpected keyword argument 'odrer'"),
        ({"order_id": "7"}, InvalidEvent, "payload.order_id: Expected `int`, got `str`"),
        ({"order_id": True}, InvalidEvent, "payload.order_id: Expected `int`, got `bool`"),
        ({"order_id": Order()}, InvalidEvent, "payload.order_id: is a Order"),
        ({"order_id": 1, "lines": [{"sku": 1}]}, InvalidEvent, r"payload.lines\[0\].sku: Expected `str`"),
        ({"order_id": 1, "untyped": [{"a": Color.RED}]}, InvalidEvent, r"payload.untyped\[0\].a: .* arrive as str"),
        ({"order_id": 1, "name": uuid.uuid4()}, InvalidEvent, "payload.name: Expected `str`, got `uuid`"),
    ],
)
def test_invalid_arguments_fail_at_the_call_and_leave_the_transaction_usable(app, db, kwargs, error, message):
    @app.task
    def send(order_id: int, lines: Sequence[Line] = (), untyped=None, name: str = ""): ...

    with pytest.raises(error, match=message):
        send.enqueue(db, **kwargs)
    assert db.execute("SELECT count(*) FROM outbox").fetchone() == (0,)


@pytest.mark.long
def test_job_of_another_version_is_dead_lettered_without_running(app, db, outbox_run):
    @app.task
    def refund(order_id: int):
        raise KeyError(order_id)

    payloads = [{"order_id": 1, "partial": True}, {}, [1], {"order_id": 2}]
    record(db, *(Job(queue="work", type="refund", payload=payload) for payload in payloads))
    db.commit()
    outbox_run(app)
    assert dead_letters(db) == [
        ("payload", "payload.order_id: is required"),
        ("payload", "payload.partial: is not a parameter that a job can pass"),
        ("payload", "payload: must be an object of the task's arguments"),
    ]
    [(error,)] = db.execute("SELECT error FROM message_failures")
    assert error.endswith(" in refund)")


def takes_a_model(order: Order): ...


def generator():
    yield


@pytest.mark.parametrize(
    ("register", "message"),
    [
        (lambda app: app.task(takes_a_model), "task takes_a_model: cannot receive order from a job: .* Order"),
        (lambda app: app.task(generator), "task generator: is a generator"),
        (lambda app: app.task("name"), "use type="),
        (lambda app: app.task(type="*")(dead_letters), "one job type"),
        (lambda app: app.task(queue="other"), "queue must be one of work, slow"),
        (lambda app: [app.task(dead_letters), app.task(dead_letters)], "'dead_letters' already has a handler"),
        (lambda _: Consumer("app", topics=["t"]).task(dead_letters), "task is for consumers of queues"),
    ],
)
def test_invalid_definitions_fail_at_import(app, register, message):
    with pytest.raises(SettingsError, match=message):
        register(app)


TYPED = """
from datetime import timedelta
from typing import assert_type
from sqlalchemy.orm import Session
from consumer import Consumer

app = Consumer("app", queues=["q"])

@app.task
def send(order_id: int) -> str: return ""

@app.task(type="other")
async def fetch(url: str) -> None: ...

def use(session: Session) -> None:
    assert_type(send(1), str)
    send.using(run_at=timedelta(1)).enqueue(session, order_id=1)
    send.enqueue(session, order_id="1")  # type: ignore[arg-type]
    fetch.using(priority="low").job()  # type: ignore[call-arg]
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_type_checker_sees_the_arguments(tmp_path):
    """In strict mode, an unused ``type: ignore`` is an error."""
    (file := tmp_path / "typed.py").write_text(TYPED)
    done = subprocess.run([sys.executable, "-m", "mypy", "--strict", file], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


def test_missing_or_wrong_session_shows_the_usage(app):
    task = app.task(type="mail")(lambda order_id: None)
    with pytest.raises(TypeError, match=r"enqueue\(session, …\)"):
        task.enqueue(7)
    with pytest.raises(TypeError, match=r"enqueue_async\(session, …\)"):
        asyncio.run(task.enqueue_async(object(), 7))


@dataclass
class Booking:
    at: datetime


@pytest.mark.parametrize("fold", [0, 1])
def test_time_that_occurs_twice_is_a_valid_argument(fold):
    @Consumer("calendar", queues=["calendar"]).task
    def remind(at: datetime, bookings: list[Booking]): ...

    at = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=fold)
    sent = json.loads(remind.job(at, [Booking(at)]).data)
    assert sent["at"] == sent["bookings"][0]["at"] == at.isoformat()
