"""`outbox_run` follows what handlers record, and lets time pass."""

import asyncio
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import freezegun
import pytest
import time_machine
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.pool import NullPool

from consumer import Consumer, Order, Retry, RetryLater
from consumer.jobs import cancel_job
from consumer.testing import conversation
from outbox import Event, Job, record, record_async
from outbox.errors import DatabaseUnavailable, SettingsError
from pytest_outbox import _engine, new_database
from tests.support.user_project import run_pytest

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("error:the test's time")]

MINUTE = timedelta(minutes=1)


def event(payload, run_at=None, topic="a"):
    return Event(topic=topic, type="step", key="k", payload=payload, run_at=run_at)


def job(payload, run_at=None):
    return Job(queue="q", type="step", payload=payload, run_at=run_at)


def commit(engine, *events):
    with engine.begin() as connection:
        record(connection, *events)


class Services:
    """Consumers of the topics a and b and the queue q. Each records what `replies` returns for a payload."""

    def __init__(self, databases=(None, None, None), order=Order.ANY):
        self.seen = []
        self.replies = lambda payload: []
        self.a = Consumer("a", topics=["a"], database=databases[0])
        self.b = Consumer("b", topics=["b"], database=databases[1])
        self.q = Consumer("q", queues=["q"], database=databases[2])
        self.all = self.a, self.b, self.q
        self.a.on("step", order=order)(self.handle)
        self.b.on("step", order=order)(self.handle)
        self.q.job("step", transaction=True)(self.handle)

    def handle(self, event, session):
        self.seen.append(event.payload)
        for reply in self.replies(event.payload):
            record(session, reply)


@pytest.fixture
def services():
    return Services()


@pytest.mark.parametrize("order", [Order.ANY, Order.KEY])
def test_follow_delivers_every_round_and_counts_them(outbox_engine, outbox_run, order):
    services = Services(order=order)
    replies = {1: [event(2, topic="b")], 2: [job(3)], 3: [event(4, timedelta(0))], 4: [event(5, MINUTE)]}
    services.replies = lambda number: replies[number]
    commit(outbox_engine, event(1))
    assert outbox_run(*services.all) == {"applied": 1}
    assert outbox_run(*services.all, services.a, follow=True) == {"applied": 3}
    assert services.seen == [1, 2, 3, 4]


def test_skipped_type_does_not_wait_for_other_workers(outbox_engine, outbox_run):
    services = Services(order=Order.KEY)
    services.a.ignore("*")
    commit(outbox_engine, Event(topic="a", type="other", key="k", payload=0), event(1))
    assert outbox_run(services.a) == {"ignored": 1, "applied": 1}


def test_lifespan_runs_once_per_call(outbox_engine, outbox_run, services):
    @services.a.lifespan
    def lifespan():
        services.seen.append("start")
        yield
        services.seen.append("end")

    commit(outbox_engine, event(1, MINUTE))
    outbox_run(services.a, advance=MINUTE)
    assert services.seen == ["start", 1, "end"]


@pytest.mark.parametrize("run_at", [None, timedelta(0)], ids=["immediate", "due"])
def test_conversation_may_reach_the_limit_but_not_pass_it(outbox_engine, outbox_run, services, monkeypatch, run_at):
    monkeypatch.setattr(conversation, "MAX_ROUNDS", 6)
    services.replies = lambda left: [event(left - 1, run_at)] if left > 1 else []
    commit(outbox_engine, event(6))
    assert outbox_run(services.a, follow=True) == {"applied": 6}
    commit(outbox_engine, event(7))
    with pytest.raises(AssertionError, match=r"does not end.* 6 rounds.*step on a"):
        outbox_run(services.a, follow=True)


def test_only_the_handlers_events_count_towards_the_limit(outbox_engine, outbox_run, services, monkeypatch):
    monkeypatch.setattr(conversation, "MAX_EVENTS", 20)
    commit(outbox_engine, *(event(0) for _ in range(30)))
    assert outbox_run(services.a, follow=True) == {"applied": 30}
    services.replies = lambda _: [event(0), event(0)]
    commit(outbox_engine, event(0))
    with pytest.raises(AssertionError, match="more than 20 events"):
        outbox_run(services.a, follow=True)


def test_handler_that_always_postpones_is_reported(outbox_engine, outbox_run, services, monkeypatch):
    def postpone(payload):
        raise RetryLater(0)

    monkeypatch.setattr(conversation, "MAX_ROUNDS", 3)
    services.replies = postpone
    commit(outbox_engine, event(1))
    with pytest.raises(AssertionError, match="does not end"):
        outbox_run(services.a, follow=True)


def test_advances_add_up_even_while_the_consumer_does_not_run(outbox_engine, outbox_run, services):
    at = datetime.now(UTC) + 180 * MINUTE  # the relay copies such a job to PostgreSQL
    commit(outbox_engine, event("event", at), job("job", at))
    assert outbox_run(*services.all, advance=100 * MINUTE) == {}
    assert outbox_run(advance=79 * MINUTE) == {}
    assert outbox_run(*services.all) == {}
    assert outbox_run(*services.all, advance=MINUTE) == {"applied": 2}
    assert outbox_run(*services.all, advance=200 * MINUTE) == {}


def test_work_runs_in_the_order_of_its_due_times(outbox_engine, outbox_run, services):
    replies = {
        "10": lambda: [event("10 reply", topic="b"), job("25", 15 * MINUTE)],
        "25": lambda: [event("40", 15 * MINUTE), event("41", 16 * MINUTE)],
    }
    services.replies = lambda name: replies.get(name, list)()
    commit(outbox_engine, event("30", 30 * MINUTE), job("20", 20 * MINUTE), event("10", 10 * MINUTE, topic="b"))
    assert outbox_run(*services.all, advance=40 * MINUTE) == {"applied": 6}
    assert services.seen == ["10", "10 reply", "20", "25", "30", "40"]

    commit(outbox_engine, event("45", 5 * MINUTE))
    outbox_run(*services.all, advance=4 * MINUTE)
    assert services.seen[6:] == ["41"]


def test_advance_runs_retries_but_no_schedules(outbox_engine, outbox_run):
    app = Consumer("app", queues=["q"])
    errors = [RetryLater(3600), ConnectionError()]
    app.periodic(every=MINUTE)(lambda: errors.append(ValueError()))

    @app.job("step", retry=Retry(first_seconds=60))
    def fail(job):
        if errors:
            raise errors.pop(0)

    commit(outbox_engine, job(1))
    assert outbox_run(app, advance=50 * MINUTE) == {"retry": 1}
    assert outbox_run(app, advance=50 * MINUTE) == {"retry": 1, "applied": 1}


@pytest.mark.parametrize("year", [2001, 2101])
@pytest.mark.parametrize("freeze", [freezegun.freeze_time, time_machine.travel], ids=["freezegun", "time_machine"])
def test_delay_of_an_event_is_measured_by_the_tests_clock(outbox_engine, outbox_run, services, freeze, year):
    start = datetime(year, 3, 1, tzinfo=UTC)
    services.replies = lambda name: [event("second", 10 * MINUTE)] if name == "first" else []
    with freeze(start):
        commit(outbox_engine, event("first", start + 15 * MINUTE))
        assert outbox_run(services.a, advance=14 * MINUTE) == {}
    with freeze(start + 15 * MINUTE):
        assert outbox_run(services.a, advance=10 * MINUTE) == {"applied": 1}
        assert outbox_run(services.a, advance=MINUTE) == {"applied": 1}


def test_job_that_only_the_tests_clock_makes_due_is_reported(outbox_engine, outbox_run, services):
    with time_machine.travel(datetime(2101, 3, 1, tzinfo=UTC)):
        commit(outbox_engine, job(1, MINUTE))
        with pytest.warns(RuntimeWarning, match="the run_at of job step"):
            outbox_run(services.q, advance=2 * MINUTE)


@pytest.mark.parametrize(("advance", "error"), [(60, TypeError), (-MINUTE, ValueError)])
def test_bad_advance_is_refused(outbox_run, advance, error):
    with pytest.raises(error, match="advance must"):
        outbox_run(advance=advance)


@pytest.mark.parametrize("argument", [[Consumer("a", topics=["a"])], MINUTE])
def test_argument_that_is_no_consumer_is_refused(outbox_run, argument):
    with pytest.raises(TypeError, match="each argument must be a Consumer"):
        outbox_run(argument)


def test_async_test_follows_async_handlers(outbox_engine, outbox_run):
    engine = create_async_engine(outbox_engine.url, poolclass=NullPool)
    app = Consumer("a", topics=["a"], database=engine)

    @app.on("step")
    async def count_down(received, session):
        if received.payload:
            await record_async(session, event(received.payload - 1, MINUTE))

    async def scenario():
        async with engine.begin() as connection:
            await record_async(connection, event(2))
        return outbox_run(app, advance=2 * MINUTE)

    assert asyncio.run(scenario()) == {"applied": 3}


@pytest.fixture
def engines(outbox_postgres_url, _outbox_template):
    with ExitStack() as stack:
        urls = [stack.enter_context(new_database(outbox_postgres_url, template=_outbox_template)) for _ in range(3)]
        yield [_engine(url, poolclass=NullPool) for url in urls]


def test_each_service_may_have_a_database(engines, outbox_run):
    services = Services(engines)
    replies = {1: lambda: [event(2, topic="b")], 2: lambda: [job(3, MINUTE)], 3: lambda: [event(4, MINUTE)]}
    services.replies = lambda number: replies.get(number, list)()
    commit(engines[0], event(1))
    assert outbox_run(services.a) == {"applied": 1}
    assert outbox_run(*services.all, advance=2 * MINUTE) == {"applied": 3}
    for engine, expected in zip(engines, [2, 1, 1], strict=True):
        with engine.connect() as connection:
            assert connection.scalar(text("SELECT count(*) FROM processed_messages")) == expected


def test_database_that_the_tests_did_not_create_is_refused(outbox_postgres_url, outbox_run):
    services = Services([_engine(outbox_postgres_url, poolclass=NullPool)] * 3)
    with pytest.raises(SettingsError, match="bind a sessionmaker"):
        outbox_run(services.a, follow=True)


@pytest.mark.parametrize("follow", [False, True])
def test_unreachable_database_of_an_unbound_consumer_names_the_remedy(outbox_engine, outbox_run, follow):
    missing = create_engine(outbox_engine.url.set(database="never_created"), poolclass=NullPool)
    services = Services([outbox_engine, missing, None])
    with pytest.raises(DatabaseUnavailable) as raised:
        outbox_run(services.a, services.b, follow=follow)
    (note,) = raised.value.__notes__
    assert "consumer b " in note
    assert "outbox_engine" in note


def test_cancel_job_uses_the_tests_servers(outbox_engine, outbox_run, services):
    cancelled = job("cancelled", MINUTE)
    commit(outbox_engine, cancelled, job("kept", MINUTE))
    outbox_run(services.q)
    assert cancel_job(services.q, cancelled.id)
    assert outbox_run(services.q, advance=MINUTE) == {"applied": 1}
    assert services.seen == ["kept"]


@pytest.mark.parametrize("is_shared", [True, False], ids=["shared database", "own databases"])
def test_consumer_that_runs_later_receives_what_others_have_finished(engines, outbox_engine, outbox_run, is_shared):
    if is_shared:
        engines = [outbox_engine] * 2
    early = Services([engines[0]] * 3)
    late = Consumer("late", topics=["a"], database=engines[1])
    seen = []
    late.on("step")(lambda event: seen.append(event.payload))
    early.replies = lambda number: [event(number + 1, MINUTE)] if number < 3 else []
    commit(engines[0], event(1))
    assert outbox_run(early.a, advance=3 * MINUTE) == {"applied": 3}
    outbox_run(early.a, late, follow=True)
    assert seen == [1, 2, 3]


_DJANGO = """
from datetime import timedelta
import django, pytest
from django.conf import settings
from django.db import connection, transaction
from psycopg.conninfo import conninfo_to_dict
from consumer import Consumer
from outbox import Event, record

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql"}})
django.setup()
orders = Consumer("orders", topics=["orders"], database="default")

@orders.on("placed")
def set_deadline(event):
    record(connection, Event(topic="orders", type="overdue", payload={}, run_at=timedelta(minutes=15)))

orders.on("overdue")(lambda event: None)

@pytest.fixture
def placed(outbox_database_url):
    options = conninfo_to_dict(outbox_database_url)
    connection.settings_dict.update(NAME=options.pop("dbname"), OPTIONS=options)
    with transaction.atomic():
        record(connection, Event(topic="orders", type="placed", payload={}))
    yield
    connection.close()

@pytest.mark.parametrize("minutes", [10, 10, 15])
def test_deadline(placed, outbox_run, minutes):
    assert outbox_run(orders, advance=timedelta(minutes=minutes)) == {"applied": 2 if minutes == 15 else 1}

def test_flush_removes_delayed_events(placed, outbox_run):
    from django.core.management import call_command
    from django.test.utils import setup_test_environment

    setup_test_environment()
    outbox_run(orders)
    count = "SELECT count(*) FROM outbox_delayed"
    assert connection.cursor().execute(count).fetchone() == (1,)
    call_command("flush", interactive=False)
    assert connection.cursor().execute(count).fetchone() == (0,)
"""


def test_django_tests_share_no_time_and_no_delayed_events(tmp_path, postgres_url, redis_url):
    files = {"test_shop.py": _DJANGO}
    status, output = run_pytest(tmp_path, files=files, DATABASE_URL=postgres_url, REDIS_URL=redis_url)
    assert (status, "4 passed" in output) == (0, True), output


# The database exists before the run, as with --reuse-db. The marker and the fixture have pytest-django's names.
_PYTEST_DJANGO = """
import os
from datetime import timedelta
import django, pytest
from django.conf import settings
from django.db import connection, transaction
from psycopg.conninfo import conninfo_to_dict
from consumer import Consumer
from outbox import Event, record
from outbox.errors import SettingsError

options = conninfo_to_dict(os.environ["SHOP_URL"])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
settings.configure(DATABASES={"default": database, "other": {"ENGINE": "django.db.backends.sqlite3"}})
django.setup()
orders = Consumer("orders", topics=["orders"], database="default")
orders.on("overdue")(lambda event: None)

@pytest.fixture
def django_db_setup(): ...

@pytest.fixture
def transactional_db(django_db_setup): ...

def is_delivered(outbox_run):
    with transaction.atomic():
        record(connection, Event(topic="orders", type="overdue", payload={}, run_at=timedelta(minutes=15)))
    try:
        return outbox_run(orders, advance=timedelta(minutes=15)) == {"applied": 1}
    except SettingsError:
        assert connection.cursor().execute("DELETE FROM outbox_delayed").rowcount == 1
        return False

@pytest.mark.django_db(transaction=True)
def test_without_the_plugin(outbox_run):
    assert not is_delivered(outbox_run)

@pytest.mark.django_db
def test_that_keeps_the_data(django_db_setup, outbox_run):
    assert not is_delivered(outbox_run)

@pytest.mark.django_db(transaction=True, databases=["other"])
def test_of_another_database(django_db_setup, outbox_run):
    assert not is_delivered(outbox_run)

@pytest.mark.django_db(transaction=True)
def test_marker(django_db_setup, outbox_run):
    assert is_delivered(outbox_run)

def test_fixture(transactional_db, outbox_run):
    assert is_delivered(outbox_run)
"""


def test_django_database_is_used_only_if_pytest_django_empties_it(tmp_path, postgres_url, redis_url, database_url):
    files = {"test_shop.py": _PYTEST_DJANGO}
    servers = {"DATABASE_URL": postgres_url, "REDIS_URL": redis_url, "SHOP_URL": database_url}
    status, output = run_pytest(tmp_path, files=files, **servers)
    assert (status, "5 passed" in output) == (0, True), output
