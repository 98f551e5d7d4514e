"""`separate_transaction` does not wait for a pool that handlers have filled."""

import asyncio
from contextlib import ExitStack

import pytest
import sqlalchemy as sa
from django.db import connection as django_connection
from django.db import connections
from sqlalchemy.orm import scoped_session

from consumer import Consumer, separate_transaction
from consumer.processing.processor import Processor
from tests.consumer.processing.application import ASYNC_DRIVERS, SYNC_DRIVERS, Application, error, run
from tests.support.bank import ADD_NOTE, delivery

#: The event's transaction fills this pool, and a checkout that waits for it fails. With a timeout of zero, the async
#: pool of SQLAlchemy 2.0 refuses even an idle connection.
ONE_CONNECTION = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 0.05}


def opened_by(engine):
    """Return the driver connections that the engine opens from now on."""
    opened = []
    sa.event.listen(engine, "connect", lambda _, record: opened.append(record.driver_connection))
    return opened


def count_open(opened):
    return sum(not (each.is_closed() if hasattr(each, "is_closed") else each.closed) for each in opened)


@pytest.mark.parametrize("driver", [*SYNC_DRIVERS, *ASYNC_DRIVERS])
def test_full_pool_is_not_awaited(bank, driver):
    app = Application(bank, driver, **ONE_CONNECTION)
    opened = opened_by(app.engine)

    def log_and_fail(event):
        app.add_note("undone")
        with separate_transaction():
            for number in range(3):
                app.add_note(number)
        raise ValueError

    assert app.run(log_and_fail) == ["retry"]
    assert (bank.notes, bank.failures) == (["0", "1", "2"], [("ValueError", 1)])
    assert (len(opened), count_open(opened[1:])) == (4, 0)


@pytest.mark.parametrize("driver", [*SYNC_DRIVERS, *ASYNC_DRIVERS])
def test_idle_connection_of_a_pool_at_its_limit_is_used(bank, driver):
    app = Application(bank, driver, pool_size=2, max_overflow=0)
    opened = opened_by(app.engine)

    def log(event):
        with separate_transaction():
            app.add_note("first")
            app.add_note("second")

    assert app.run(log) == ["applied"]
    assert (bank.notes, len(opened)) == (["first", "second"], 2)


def test_third_open_session_times_out_by_name(bank):
    app = Application(bank, "psycopg", **ONE_CONNECTION)

    def nest(event):
        with separate_transaction(), app.engine.connect():
            app.add_note("second")
            with app.engine.connect():
                app.add_note("third")

    assert app.run(nest) == ["retry"]
    assert bank.notes == ["second"]
    assert "spare connections" in error(bank)


@pytest.mark.long
@pytest.mark.parametrize("driver", ASYNC_DRIVERS)
def test_tasks_of_a_handler_take_turns(bank, driver):
    app = Application(bank, driver, **ONE_CONNECTION | {"pool_timeout": 60})
    opened = opened_by(app.engine)
    counts = []

    async def log(number):
        async with app.database.begin() as session:
            await session.execute(ADD_NOTE, {"body": str(number)})
            counts.append(count_open(opened))

    async def handle(event):
        with separate_transaction():
            await asyncio.gather(*map(log, range(6)))

    assert run(bank, app.consumer(), handle) == ["applied"]
    assert sorted(bank.notes) == list("012345")
    assert max(counts) <= 3


@pytest.mark.parametrize("failing", ["connect", "checkout"])
def test_failed_connections_use_up_nothing(bank, failing):
    app = Application(bank, "psycopg", **ONE_CONNECTION)
    errors = []

    @sa.event.listens_for(app.engine, failing)
    def fail(*_):
        if errors:
            raise errors.pop()

    def log(event):
        with separate_transaction():
            for _ in range(3):
                errors.append(OSError())
                with pytest.raises(OSError):  # noqa: PT011 - it has no message
                    app.add_note("lost")
            app.add_note("kept")

    assert app.run(log) == ["applied"]
    assert bank.notes == ["kept"]


@pytest.mark.long
def test_delay_and_blocks_have_separate_allowances(bank):
    app = Application(bank, "psycopg", **ONE_CONNECTION)
    scoped = scoped_session(app.Session)
    mail = Consumer("mail", queues=["mail"], database=scoped).task(type="mail")(lambda: None)
    delayed = []

    @sa.event.listens_for(app.engine, "before_cursor_execute")
    def note_during_delay(*_):
        if delayed and delayed.pop():  # `delay` has its spare connection now
            app.add_note("during delay")

    def handle(event):
        with separate_transaction(), app.engine.connect():
            with app.engine.connect():
                mail.delay()
            delayed.append(True)
            mail.delay()

    assert run(bank, app.consumer(database=scoped), handle) == ["applied"]
    assert (bank.notes, bank.column("SELECT count(*) FROM outbox")) == (["during delay"], [2])


def test_full_pool_of_a_consumer_without_database(bank):
    engine = Application(bank, "psycopg", **ONE_CONNECTION | {"pool_size": 2}).engine
    consumer = Consumer("bank", topics=["bank"])

    @consumer.on("e")
    def log(event, session):
        with ExitStack() as stack:
            stack.enter_context(separate_transaction())
            for bind in session.get_bind(), session.get_bind(), session.connection().engine:
                stack.enter_context(bind.begin()).execute(ADD_NOTE, {"body": "kept"})

    processor = Processor(consumer, engine)
    bank.callback(processor.close)
    assert processor.process([delivery("e")]) == ["applied"]
    assert bank.notes == ["kept"] * 3


@pytest.mark.long
@pytest.mark.usefixtures("django_database_url")
@pytest.mark.parametrize("size", [1, 2])
def test_djangos_pool(bank, monkeypatch, size):
    wrapper = connections["default"]
    wrapper.close()
    monkeypatch.setitem(wrapper.settings_dict, "CONN_MAX_AGE", 0)
    monkeypatch.setitem(wrapper.settings_dict["OPTIONS"], "pool", {"min_size": size, "timeout": 5})
    monkeypatch.setattr("consumer.processing.lending.adapters.django_spares._CHECKOUT_SECONDS", 0.2)
    used = []

    def log_and_fail(event):
        with separate_transaction(), django_connection.cursor() as cursor:
            cursor.execute("INSERT INTO notes (body) VALUES (current_setting('TimeZone'))")
            used.append(django_connection.connection)
        raise ValueError

    try:
        wrapper.pool.open(wait=True)
        assert run(bank, Consumer("bank", topics=["bank"], database="default"), log_and_fail) == ["retry"]
        assert (bank.notes, bank.failures) == ([wrapper.timezone_name], [("ValueError", 1)])
        assert used[0].closed == (size == 1)
        assert wrapper.pool.get_stats()["pool_size"] == size
    finally:
        wrapper.close()
        wrapper.close_pool()
