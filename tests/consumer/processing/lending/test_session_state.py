"""State of the database session, which the application's connections would not share."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import event, func, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import scoped_session

from consumer import separate_transaction
from consumer.processing.lending import database
from consumer.processing.lending.startup import open_database
from tests.consumer.processing.application import Application, error, processor, run
from tests.support.bank import ADD_NOTE, CREDIT, Note, delivery


def tenant_notes(bank):
    return bank.column("SELECT body FROM tenant.notes ORDER BY id")


@pytest.mark.parametrize(
    "select_tenant", [text("SET search_path = tenant"), select(func.set_config("search_path", "tenant", False))]
)
def test_setting_does_not_reach_another_open_session(app, bank, select_tenant):
    def work(event):
        with app.Session() as ours, app.Session() as theirs:
            ours.execute(ADD_NOTE, {"body": "first"})
            theirs.execute(select_tenant)
            ours.execute(ADD_NOTE, {"body": "second"})
            theirs.execute(ADD_NOTE, {"body": "theirs"})
            ours.execute(select_tenant)
            ours.execute(ADD_NOTE, {"body": "moved"})
            theirs.commit()
            ours.commit()

    assert app.run(work) == ["applied"]
    assert (bank.notes, tenant_notes(bank)) == (["first", "second"], ["theirs", "moved"])


@pytest.mark.parametrize("statement", ["RESET ALL", "DISCARD ALL"])
def test_reset_listener_runs_between_sessions(sync_app, bank, statement):
    @event.listens_for(sync_app.engine, "reset")
    def reset(connection, _record, _state):
        connection.rollback()
        connection.autocommit = True
        connection.cursor().execute(statement)
        connection.autocommit = False

    def as_tenant(event):
        with sync_app.engine.begin() as connection:
            connection.execute(text("SET search_path = tenant"))

    assert sync_app.run(as_tenant, lambda event: sync_app.add_note("a")) == ["applied"] * 2
    assert (bank.notes, tenant_notes(bank)) == (["a"], [])


def test_listener_added_after_the_database_was_first_read(async_app, bank):
    open_database(async_app.database)
    connected = []
    event.listen(async_app.engine, "connect", lambda *_: connected.append(True))
    assert async_app.run(lambda event: None) == ["applied"]
    assert connected == [True]


@pytest.mark.long
def test_temporary_table_is_dropped_at_the_applications_commit(app, bank):
    def stage(event):
        for body in "ab":
            with app.engine.begin() as connection:
                connection.execute(text("CREATE TEMP TABLE IF NOT EXISTS Staged (body text) ON COMMIT DROP"))
                connection.execute(text("INSERT INTO staged VALUES (:body)"), {"body": body})
                connection.execute(text("INSERT INTO notes (body) SELECT body FROM staged"))

    assert app.run(stage) == ["applied"]
    assert bank.notes == ["a", "b"]


def test_applications_retry_loop_ends_after_a_serialization_failure(app, bank):
    app = Application(bank, app.driver, isolation_level="REPEATABLE READ")

    def credit(event):
        bank.connection.execute("UPDATE wallets SET balance = 1")
        for _ in range(5):
            try:
                with app.Session.begin() as session:
                    session.execute(CREDIT, {"amount": 1, "wallet": 1})
                return
            except DBAPIError:
                continue

    assert app.run(credit) == ["retry"]
    assert bank.failures == [("DatabaseUnavailable", 0)]


def test_other_sessions_during_a_stream_and_a_copy(bank):
    app = Application(bank, "psycopg")

    def stream(event):
        for (wallet,) in app.engine.raw_connection().cursor().stream("SELECT id FROM wallets ORDER BY id"):
            app.add_note(wallet)

    def copy(event):
        with app.engine.raw_connection().cursor().copy("COPY wallets TO STDOUT"):
            app.add_note("lost")

    assert app.run(stream, copy) == ["applied", "retry"]
    assert bank.notes == ["1", "2", "3"]
    assert "COPY" in error(bank)


def test_session_of_another_running_handler_is_refused(sync_app, bank):
    shared, consumer = sync_app.Session(), sync_app.consumer()
    is_open, was_used = threading.Event(), threading.Event()

    @consumer.on("first")
    def lend_and_write(event):
        shared.connection()
        is_open.set()
        was_used.wait(60)
        sync_app.add_note("own")  # the refused statement has left no turn to wait for
        shared.close()

    consumer.on("second")(lambda event: (shared.execute(ADD_NOTE, {"body": "a"}), shared.commit())[-1])
    with ThreadPoolExecutor(1) as thread:
        first = thread.submit(processor(bank, consumer).process, [delivery("first")])
        assert is_open.wait(60)
        second = processor(bank, consumer).process([delivery("second")])
        was_used.set()
    assert (first.result(), second, bank.notes) == (["applied"], ["retry"], ["own"])
    assert "another running handler" in error(bank)


def test_separate_scoped_sessions_return_their_connections(bank):
    app = Application(bank, "psycopg", pool_size=2, max_overflow=0, pool_timeout=1)
    scoped = scoped_session(app.Session)

    def audit(event):
        for _ in range(3):
            with separate_transaction():
                scoped.add(note := Note(body="a"))
                scoped.commit()
                assert note.id

    assert run(bank, app.consumer(database=scoped), audit) == ["applied"]


def test_function_in_a_separate_transaction_does_not_wait_forever(sync_app, bank, monkeypatch):
    monkeypatch.setattr(database, "SEPARATE_LOCK_SECONDS", 0.05)
    bank.connection.execute("CREATE FUNCTION credit() RETURNS void LANGUAGE sql AS 'UPDATE wallets SET balance = 1'")

    def credit():
        with sync_app.engine.begin() as connection:
            connection.execute(select(func.credit()))

    def twice(event):
        credit()
        with separate_transaction():
            credit()

    assert sync_app.run(twice) == ["retry"]
    assert bank.failures == [("HandlerMisuse", 1)]
