"""A handler that closes a Session with uncommitted events gets the warning of a direct call."""

import pytest
import sqlalchemy as sa
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.orm import Session, scoped_session

from consumer import Consumer
from outbox import Event, SettingsError, record
from tests.consumer.processing.application import Application, run
from tests.support.bank import ADD_NOTE, Note
from tests.support.drivers import dialect
from tests.support.restore import records

EVENT = {"topic": "orders", "type": "placed", "payload": {}}
follow_up = Consumer("mail", queues=["mail"]).task(type="follow_up")(lambda: None)


def fail(session):
    with pytest.raises(sa.exc.DBAPIError):
        session.execute(sa.text("SELECT 1 / 0"))


STEPS = {
    "write": lambda session: session.execute(ADD_NOTE, {"body": "note"}),
    "read": lambda session: session.execute(sa.text("SELECT 1 FROM notes")),
    "lock": lambda session: session.execute(sa.text("SELECT 1 FROM wallets FOR UPDATE")),
    "record": lambda session: record(session, Event(**EVENT)),
    "enqueue": follow_up.enqueue,
    "commit": lambda session: session.commit(),
    "rollback": Session.rollback,
    "savepoint": Session.begin_nested,
    "release": lambda session: session.get_nested_transaction().commit(),
    "undo": lambda session: session.get_nested_transaction().rollback(),
    "fail": fail,
}


def perform(app, steps):
    with app.Session() as session:
        for step in steps.split():
            STEPS[step](session)


def warnings_in(caplog):
    return len(records(caplog, "job_not_committed"))


@pytest.mark.parametrize(
    ("steps", "warnings"),
    [
        ("write commit enqueue", 1),
        ("write commit read record record", 1),
        ("write commit lock record", 1),
        ("record write", 1),
        ("record commit record", 1),
        ("savepoint record release", 1),
        ("savepoint record undo record", 1),
        ("write record commit", 0),
        ("record commit read", 0),
        ("record commit write record", 0),
        ("record rollback", 0),
        ("record rollback read", 0),
        ("write record", 0),
        ("savepoint record undo", 0),
        ("record fail", 0),
    ],
)
def test_handler_warns_like_the_direct_call(app, bank, caplog, steps, warnings):
    perform(Application(bank, "psycopg"), steps)
    assert warnings_in(caplog) == warnings
    caplog.clear()

    assert app.run(lambda event: perform(app, steps)) == ["applied"]
    assert warnings_in(caplog) == warnings


@pytest.mark.parametrize(("steps", "warnings"), [("write commit record", 1), ("write record commit read", 0)])
def test_connection_warns_like_a_session(app, caplog, steps, warnings):
    def handle(event):
        with app.engine.connect() as connection:
            for step in steps.split():
                STEPS[step](connection)

    assert app.run(handle) == ["applied"]
    assert warnings_in(caplog) == warnings


def test_failed_attempt_is_quiet(app, caplog):
    def handle(event):
        with app.Session() as session:
            follow_up.enqueue(session)
            raise ValueError

    assert app.run(handle) == ["retry"]
    assert warnings_in(caplog) == 0


def test_declared_session_is_committed_without_a_warning(sync_app, bank, caplog):
    def handle(event, session):
        session.commit()
        follow_up.enqueue(session)

    assert run(bank, sync_app.consumer(), handle) == ["applied"]
    assert bank.column("SELECT type FROM outbox") == ["follow_up"]
    assert warnings_in(caplog) == 0


def test_session_in_autocommit_mode_is_quiet(sync_app, bank, caplog):
    def handle(event):
        with Session(sync_app.engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
            follow_up.enqueue(session)

    assert sync_app.run(handle) == ["applied"]
    assert bank.column("SELECT type FROM outbox") == ["follow_up"]
    assert warnings_in(caplog) == 0


def test_async_session_warns(async_app, bank, caplog):
    async def handle(event):
        async with async_app.database() as session:
            await session.commit()
            await follow_up.enqueue_async(session)

    assert run(bank, async_app.consumer(), handle) == ["applied"]
    assert warnings_in(caplog) == 1


def test_two_binds_of_the_events_transaction_are_one_database(sync_app, bank):
    def handle(event):
        with Session(
            sync_app.engine, binds={Note: sync_app.engine.execution_options(logging_token="notes")}
        ) as session:
            session.add(Note(body="note"))
            STEPS["record"](session)
            session.commit()

    assert sync_app.run(handle) == ["applied"]


def test_handler_that_saves_its_row_in_another_database_records_nothing(sync_app, bank, other_databases):
    other = create_engine(dialect(other_databases()), poolclass=NullPool)
    Note.metadata.create_all(other)

    def handle(event):
        with Session(sync_app.engine, binds={Note: other}) as session:
            STEPS["record"](session)
            session.add(Note(body="note"))
            with pytest.raises(SettingsError, match="another connection"):
                session.commit()

    assert sync_app.run(handle) == ["applied"]
    with Session(sync_app.engine, binds={Note: other}) as session:
        assert session.scalar(text("SELECT count(*) FROM outbox")) == 0
        assert session.query(Note).count() == 0


def test_delay_warns_despite_other_writes(sync_app, bank, caplog):
    scoped = scoped_session(sync_app.Session)
    task = Consumer("mail", queues=["mail"], database=scoped).task(type="follow_up")(lambda: None)

    def handle(event):
        STEPS["write"](scoped)
        task.delay()
        scoped.remove()

    assert run(bank, sync_app.consumer(database=scoped), handle) == ["applied"]
    assert warnings_in(caplog) == 1
