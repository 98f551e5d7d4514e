"""A handler fails if it closes a Session whose only writes are events, as a direct call does."""

from contextlib import nullcontext, suppress

import pytest
import sqlalchemy as sa
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.orm import Session, scoped_session

from consumer import Consumer, Reject, first_time
from outbox import Event, NoTransaction, SettingsError, record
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
    "key": lambda session: first_time(session, "webhooks", "evt_1"),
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


@pytest.mark.parametrize(
    ("steps", "fails"),
    [
        ("read enqueue", True),
        ("write commit enqueue", True),
        ("write commit read record record", True),
        ("write commit lock record", True),
        ("record commit record", True),
        ("commit savepoint record release", True),
        ("commit savepoint record undo record", True),
        ("key enqueue", True),
        ("key commit key enqueue", True),
        ("key", False),
        ("key write enqueue", False),
        ("key savepoint record undo", False),
        ("write record commit", False),
        ("record commit read", False),
        ("record commit write record", False),
        ("record commit record write", False),
        ("commit record rollback read", False),
        ("record rollback", False),
        ("commit savepoint record undo", False),
        ("commit record fail", False),
    ],
)
def test_handler_fails_like_the_direct_call(app, bank, steps, fails):
    with pytest.raises(NoTransaction) if fails else nullcontext():
        perform(Application(bank, "psycopg"), steps)
    assert app.run(lambda event: perform(app, steps)) == ["retry" if fails else "applied"]


@pytest.mark.parametrize(("steps", "outcome"), [("write commit record", "retry"), ("write record commit", "applied")])
def test_connection_fails_like_a_session(app, steps, outcome):
    def handle(event):
        with app.engine.connect() as connection:
            for step in steps.split():
                STEPS[step](connection)

    assert app.run(handle) == [outcome]


def test_attempt_fails_although_the_handler_catches_the_error(app, bank):
    def handle(event):
        with suppress(NoTransaction):
            perform(app, "write commit record")

    assert app.run(handle) == ["retry"]
    assert bank.column("SELECT body FROM notes") == []


def test_handlers_own_error_is_kept(app):
    def handle(event):
        with app.Session() as session:
            follow_up.enqueue(session)
            raise Reject("invalid")

    assert app.run(handle) == ["dead"]


@pytest.mark.parametrize("is_scoped", [False, True])
@pytest.mark.parametrize("is_declared", [False, True])
def test_failing_handler_may_leave_its_session_to_the_worker(sync_app, bank, caplog, is_scoped, is_declared):
    database = scoped_session(sync_app.Session) if is_scoped else sync_app.Session

    def declared(event, session):
        follow_up.enqueue(session)
        raise Reject("invalid")

    handle = declared if is_declared else lambda event: declared(event, database())
    assert run(bank, sync_app.consumer(database=database), handle) == ["dead"]
    assert "was not committed" not in caplog.text


def test_declared_session_is_committed(sync_app, bank):
    def handle(event, session):
        session.commit()
        follow_up.enqueue(session)

    assert run(bank, sync_app.consumer(), handle) == ["applied"]
    assert bank.column("SELECT type FROM outbox") == ["follow_up"]


def test_session_in_autocommit_mode_is_quiet(sync_app, bank):
    def handle(event):
        with Session(sync_app.engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
            follow_up.enqueue(session)

    assert sync_app.run(handle) == ["applied"]
    assert bank.column("SELECT type FROM outbox") == ["follow_up"]


def test_async_session_fails(async_app, bank):
    async def handle(event):
        async with async_app.database() as session:
            await follow_up.enqueue_async(session)

    assert run(bank, async_app.consumer(), handle) == ["retry"]


def test_async_handlers_own_error_is_kept(async_app, bank):
    async def handle(event):
        async with async_app.database() as session:
            await follow_up.enqueue_async(session)
            raise Reject("invalid")

    assert run(bank, async_app.consumer(), handle) == ["dead"]


def test_two_binds_of_the_events_transaction_are_one_database(sync_app, bank):
    def handle(event):
        with Session(
            sync_app.engine, binds={Note: sync_app.engine.execution_options(logging_token="notes")}
        ) as session:
            session.add(Note(body="note"))
            STEPS["record"](session)
            session.commit()

    assert sync_app.run(handle) == ["applied"]


@pytest.mark.long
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


@pytest.mark.parametrize("write", [STEPS["write"], STEPS["record"], lambda session: session.add(Note(body="note"))])
@pytest.mark.parametrize("is_scoped", [False, True])
def test_write_of_an_after_commit_listener_is_reported(sync_app, bank, caplog, write, is_scoped):
    scoped = scoped_session(sync_app.Session)

    def handle(event):
        sa.event.listen(scoped(), "after_commit", lambda session: write(scoped if is_scoped else session))
        scoped.commit()

    assert run(bank, sync_app.consumer(database=scoped), handle) == ["applied"]
    assert len(records(caplog, "hook_failed")) == 1


def test_after_commit_listener_may_read_and_commit_another_session(sync_app, bank, caplog):
    def listener(session):
        STEPS["read"](session)
        perform(sync_app, "write commit")

    def handle(event, session):
        sa.event.listen(session, "after_commit", listener)
        STEPS["write"](session)

    assert run(bank, sync_app.consumer(), handle) == ["applied"]
    assert bank.column("SELECT body FROM notes") == ["note"] * 2
    assert not records(caplog, "hook_failed")
