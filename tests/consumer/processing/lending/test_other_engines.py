"""A handler's write to the event's database through another SQLAlchemy connection is never committed."""

import asyncio
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import sqlalchemy
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.exc import IllegalStateChangeError
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from consumer import Consumer, separate_transaction
from consumer.processing.lending import database
from consumer.testing import Rehearsal
from outbox import Event, record
from outbox.errors import HandlerMisuse
from tests.consumer.processing.application import Application, error, run
from tests.support.bank import ADD_NOTE, CREDIT, Bank, Note

INSERT = "INSERT INTO notes (body) VALUES ('other')"
ROUTINES = f"""
    CREATE FUNCTION add_note() RETURNS void LANGUAGE sql AS $$ {INSERT} $$;
    CREATE PROCEDURE add_and_commit() LANGUAGE plpgsql AS $$ BEGIN {INSERT}; COMMIT; END $$
"""
modes = pytest.mark.parametrize("isolation", ["READ COMMITTED", "AUTOCOMMIT"])


def second_engine(app, isolation="READ COMMITTED", url=None):
    """It has one connection, so a write that was left pending would be committed by the next user."""
    return Application(app.bank, app.driver, url, isolation_level=isolation, pool_size=1, max_overflow=0).engine


def commit(engine, *statements):
    with engine.begin() as connection:
        for statement in statements:
            connection.execute(text(statement))


def committing(engine, *statements):
    return lambda event: commit(engine, *statements)


def assert_refused(bank, outcomes):
    assert outcomes == ["retry"] * len(outcomes)
    assert (bank.failures, bank.notes) == ([("HandlerMisuse", 1)] * len(outcomes), [])
    assert all("another connection" in each for each in bank.column("SELECT error FROM message_failures"))


@pytest.mark.long
@modes
def test_write_is_refused(app, bank, isolation):
    bank.connection.execute(ROUTINES)
    other = second_engine(app, isolation)

    def with_session(event):
        with Session(other) as session:
            session.add(Note(body="other"))
            session.commit()

    def many(event):
        with other.begin() as connection:
            connection.execute(ADD_NOTE, [{"body": "a"}, {"body": "b"}])

    def swallowed(event):
        app.add_note("joined")
        with other.connect() as connection, suppress(HandlerMisuse):
            connection.execute(text(INSERT))
            connection.commit()
        with separate_transaction():
            commit(other, "SELECT 1")

    scripts = [
        [INSERT],
        ["SELECT add_note()"],
        ["SELECT * FROM wallets FOR UPDATE", f"WITH n AS ({INSERT} RETURNING id) TABLE n"],
        ["BEGIN", INSERT, "COMMIT"],
        ["TRUNCATE entries"],
        ["CREATE TABLE created ()"],
        ["DROP TABLE entries"],
        ["SELECT lo_from_bytea(0, 'a')"],
    ]
    assert_refused(bank, app.run(with_session, many, swallowed, *(committing(other, *each) for each in scripts)))
    assert bank.rows("SELECT to_regclass('created')::text, to_regclass('entries')::text") == [(None, "entries")]


def test_error_names_the_table_and_both_remedies(sync_app, bank):
    sync_app.run(committing(second_engine(sync_app), INSERT))
    assert all(part in error(bank) for part in ("(notes)", "Consumer(database=…)", "separate_transaction()"))


@pytest.mark.long
@modes
def test_script_that_commits_is_refused(sync_app, bank, isolation):
    other = second_engine(sync_app, isolation)
    scripts = [f"{INSERT}; COMMIT", f"BEGIN; {INSERT}; END", f"ROLLBACK; {INSERT}"]
    assert_refused(bank, sync_app.run(*(committing(other, each) for each in scripts)))


@pytest.mark.long
def test_procedure_that_commits_is_refused(app, bank):
    bank.connection.execute(ROUTINES)
    assert_refused(bank, app.run(committing(second_engine(app, "AUTOCOMMIT"), "CALL add_and_commit()")))


def test_two_phase_commit_is_refused(sync_app, bank):
    def handle(event):
        session = Session(second_engine(sync_app), twophase=True)
        # SQLAlchemy 2.0.30 replaces any error of PREPARE TRANSACTION with this one.
        with suppress(IllegalStateChangeError), session, session.begin():
            session.add(Note(body="other"))

    assert_refused(bank, sync_app.run(handle))


@pytest.mark.long
def test_connection_from_before_the_call_is_refused(sync_app, bank):
    def handle(event):
        early.execute(text(INSERT))
        early.commit()

    with sync_app.engine.connect() as early:
        assert_refused(bank, sync_app.run(handle))


def test_database_is_identified_by_its_server(sync_app, bank):
    url = sync_app.engine.url
    other = create_engine(url.set(database="misleading"), connect_args={"dbname": url.database}, poolclass=NullPool)
    assert_refused(bank, sync_app.run(committing(other, INSERT)))


def test_thread_with_the_handlers_context_is_refused(async_app, bank):
    async def handle(event):
        await asyncio.to_thread(commit, bank.engine(), INSERT)

    assert_refused(bank, run(bank, async_app.consumer(), handle))


@pytest.mark.long
def test_recording_on_another_engine_is_refused(sync_app, bank):
    other = second_engine(sync_app)
    mail = Consumer("mail", queues=["mail"], database=scoped_session(sessionmaker(other)))
    send = mail.task(type="send")(lambda: None)

    def recording(write):
        def handle(event):
            with Session(other) as session, session.begin():
                write(session)

        return handle

    handlers = (
        recording(send.enqueue),
        recording(lambda session: record(session, Event(topic="a", type="b", payload=1))),
    )
    assert_refused(bank, sync_app.run(*handlers, lambda event: send.delay()))
    assert bank.column("SELECT type FROM outbox") == []


@pytest.mark.long
def test_rehearsal_refuses_it_too(app, bank):
    consumer = app.consumer()
    consumer.on("e")(app.adapted(committing(second_engine(app), INSERT)))
    with pytest.raises(Exception, match="another connection"):
        Rehearsal(consumer).deliver(Event(topic="bank", type="e", payload={}))
    assert bank.notes == []


@pytest.mark.long
@modes
def test_work_that_writes_nothing_is_not_refused(app, bank, isolation):
    other = second_engine(app, isolation)
    scripts = [
        ["SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", "SELECT * FROM wallets"],
        ["SELECT * FROM wallets FOR UPDATE"],
        ["SELECT nextval('notes_id_seq')", "SELECT pg_advisory_xact_lock(1)", "NOTIFY channel"],
        ["UPDATE wallets SET balance = 1 WHERE false"],
        ["CREATE TEMPORARY TABLE scratch (id serial PRIMARY KEY, body text)", "INSERT INTO scratch DEFAULT VALUES"],
        ["TRUNCATE scratch", "DROP TABLE scratch"],
        ["BEGIN", "LOCK TABLE entries", "COMMIT"],
        ["BEGIN", "SAVEPOINT a", INSERT, "ROLLBACK TO a", "COMMIT"],
        ["BEGIN", INSERT, "ROLLBACK"],
    ]

    def aborted(event):
        with other.begin() as connection, pytest.raises(sqlalchemy.exc.DBAPIError, match="division"):
            connection.execute(text("SELECT 1 / 0"))

    def reads(event):
        with other.begin() as connection:
            assert connection.scalars(text("SELECT id FROM wallets ORDER BY 1")).all() == [1, 2, 3]

    outcomes = app.run(*(committing(other, *each) for each in scripts), aborted, reads)
    assert (set(outcomes), bank.notes) == ({"applied"}, [])


def test_write_that_is_rolled_back_is_not_refused(app, bank):
    other = second_engine(app)

    def handle(event):
        with other.connect() as connection:
            connection.execute(text(INSERT))
            connection.rollback()
            connection.execute(text("SELECT 1"))
            connection.commit()

    assert (app.run(handle), bank.notes) == (["applied"], [])


@pytest.mark.long
def test_maintenance_in_autocommit_mode_is_not_refused(app, bank):
    other = second_engine(app, "AUTOCOMMIT")
    assert app.run(committing(other, "VACUUM ANALYZE entries")) == ["applied"]


@pytest.mark.long
@modes
def test_other_databases_are_not_refused(app, bank, empty_database_url, isolation):
    sqlite = create_engine("sqlite://", poolclass=NullPool)
    with Bank(empty_database_url) as elsewhere:
        other = second_engine(app, isolation, empty_database_url)
        handlers = committing(other, INSERT), committing(other, INSERT), committing(sqlite, "CREATE TABLE a (b)")
        assert (app.run(*handlers), elsewhere.notes) == (["applied"] * 3, ["other"] * 2)


def test_commit_hook_and_other_thread_are_not_refused(sync_app, bank):
    other = second_engine(sync_app)

    def handle(event, session):
        server.submit(commit, other, INSERT).result()
        sqlalchemy.event.listen(session, "after_commit", lambda _: commit(other, INSERT))
        session.add(Note(body="joined"))

    with ThreadPoolExecutor(1) as server:
        server.submit(int).result()  # the thread exists before any handler runs
        assert sync_app.run(committing(other, "SELECT 1"), handle) == ["applied"] * 2
    assert bank.notes == ["other", "joined", "other"]


def test_later_execute_listener_still_runs(sync_app, bank):
    other = second_engine(sync_app, "AUTOCOMMIT")
    commit(other, "SELECT 'connects'")
    seen = []
    sqlalchemy.event.listen(other, "do_execute", lambda cursor, statement, *_: seen.append(statement))
    assert (sync_app.run(committing(other, "SELECT 1")), seen) == (["applied"], ["SELECT 1"])


@modes
def test_audit_log_in_a_separate_transaction_survives_the_failure(app, bank, isolation):
    other = second_engine(app, isolation)

    def handle(event):
        app.add_note("undone")
        with separate_transaction():
            commit(other, INSERT)
        raise ValueError

    assert (app.run(handle), bank.notes, bank.failures) == (["retry"], ["other"], [("ValueError", 1)])


@pytest.mark.parametrize("is_second", [False, True])
def test_commit_may_follow_the_block_of_all_its_statements(sync_app, bank, is_second):
    engine = second_engine(sync_app) if is_second else sync_app.engine

    def handle(event):
        with separate_transaction():
            connection = engine.connect()
            connection.execute(text(INSERT))
        with connection:
            connection.commit()
            connection.execute(text(INSERT))
            with separate_transaction():
                connection.execute(text(INSERT))
            connection.commit()

    assert (sync_app.run(handle), bank.notes, bank.failures) == (["retry"], ["other"], [("HandlerMisuse", 1)])


@modes
def test_separate_transaction_does_not_wait_for_the_event_forever(app, bank, monkeypatch, isolation):
    monkeypatch.setattr(database, "SEPARATE_LOCK_SECONDS", 0.05)
    other = second_engine(app, isolation)

    def credit(engine):
        with engine.begin() as connection:
            connection.execute(CREDIT, {"amount": 1, "wallet": 1})

    def twice(event):
        credit(app.engine)
        with separate_transaction():
            credit(other)

    assert app.run(twice) == ["retry"]
    assert "waiting for a lock" in error(bank)


@pytest.mark.parametrize("is_stated", [False, True])
def test_logging_handler_must_state_its_write(sync_app, bank, is_stated):
    other = second_engine(sync_app)

    class TableHandler(logging.Handler):
        def emit(self, record):
            with suppress(Exception):  # as `handleError` does
                (separate_transaction()(commit) if is_stated else commit)(other, INSERT)

    logger = logging.Logger("shop")
    logger.addHandler(TableHandler())
    outcomes = sync_app.run(lambda event: logger.error("declined"))
    if is_stated:
        assert (outcomes, bank.notes) == (["applied"], ["other"])
    else:
        assert_refused(bank, outcomes)
