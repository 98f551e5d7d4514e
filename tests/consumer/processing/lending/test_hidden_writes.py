"""Writes that a statement's text does not show, and what the drivers offer beside ``execute``."""

import asyncio

import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from consumer import Consumer
from consumer.processing.lending import loan
from consumer.testing import Rehearsal
from outbox import Event
from tests.consumer.processing.application import Application, error, run
from tests.support.bank import ADD_NOTE, TABLES

HIDDEN, READ = text("SELECT * FROM audited"), text("SELECT * FROM wallets")
INSERT = "INSERT INTO notes (body) VALUES (%s)"
LOCK = text("SELECT * FROM wallets FOR UPDATE")


@pytest.fixture
def shared_tables():
    return f"""
        {TABLES};
        CREATE FUNCTION audit() RETURNS text LANGUAGE sql
            AS $$ INSERT INTO notes (body) VALUES ('audit') RETURNING body $$;
        CREATE VIEW audited AS SELECT audit()
    """  # noqa: S608 - constant


@pytest.mark.core
@pytest.mark.parametrize(("end", "notes"), [("commit", ["audit"]), ("rollback", [])])
def test_write_behind_a_view(app, bank, end, notes):
    def work(event):
        with app.Session() as session:
            session.execute(HIDDEN)
            getattr(session, end)()
        with app.Session() as session:
            session.execute(READ)
            session.execute(ADD_NOTE, {"body": "undone"})

    assert app.run(work) == ["applied"]
    assert bank.notes == notes


def overlap(factory, query):
    with factory.begin() as session:
        session.execute(ADD_NOTE, {"body": "before"})
    with factory() as outer:
        outer.execute(query)
        with factory.begin() as inner:
            inner.execute(ADD_NOTE, {"body": "inner"})


@pytest.mark.parametrize("options", [{}, {"timeout_seconds": 60}])
def test_only_a_session_that_has_written_conflicts(app, bank, options):
    handlers = [lambda event: overlap(app.Session, HIDDEN), lambda event: overlap(app.Session, READ)]
    assert app.run(*handlers, **options) == ["retry", "applied"]
    assert (bank.notes, bank.failures) == (["before", "inner"], [("HandlerMisuse", 1)])


@pytest.mark.parametrize(("query", "outcome"), [(READ, "applied"), (HIDDEN, "dead")])
def test_rehearsal_inside_a_tests_savepoints(bank, query, outcome):
    with Application(bank, "psycopg").engine.connect() as connection, connection.begin(), connection.begin_nested():
        factory = sessionmaker(connection.engine)
        consumer = Consumer("bank", topics=["bank"], database=sessionmaker(connection))
        consumer.on("e")(lambda event: overlap(factory, query))
        result = Rehearsal(consumer).deliver(Event(topic="bank", type="e", payload={}), strict=False)
    assert result.outcomes == {outcome: 1}


@pytest.mark.core
def test_hidden_write_that_is_left_open_fails_by_name(app, bank):
    assert app.run(lambda event: app.Session().execute(HIDDEN) and None) == ["retry"]
    assert "uncommitted" in error(bank)


def test_row_lock_that_is_left_open_is_rolled_back(app, bank):
    def work(event):
        connection = app.engine.connect()
        connection.execute(text("SELECT * FROM audited, wallets FOR UPDATE OF wallets"))

    assert app.run(work) == ["applied"]
    assert bank.notes == []


def test_consecutive_sessions_do_not_ask_the_server(app, bank, monkeypatch):
    monkeypatch.setattr(loan, "COUNT_TRANSACTION_IDS", "SELECT 1 / 0")

    def work(event):
        for query, end in [(READ, "commit"), (READ, "close"), (HIDDEN, "commit"), (HIDDEN, "close")]:
            with app.Session() as session:
                session.execute(READ), session.execute(query)
                getattr(session, end)()

    assert app.run(work) == ["applied"]
    assert bank.notes == ["audit"]


def test_tasks_take_turns_with_hidden_writes(async_app, bank):
    async def audit(keep):
        async with async_app.database() as session:
            assert await session.scalar(HIDDEN) == "audit"
            await asyncio.sleep(0.01)
            await (session.commit() if keep else session.rollback())

    async def work(event):
        await asyncio.gather(*map(audit, [False, True, False, True, True]))

    assert run(bank, async_app.consumer(), work) == ["applied"]
    assert bank.notes == ["audit"] * 3


def test_read_only_transaction(app, bank):
    engine = app.engine.execution_options(postgresql_readonly=True)

    def execute(query):
        with engine.begin() as connection:
            connection.execute(query)

    assert app.run(lambda event: execute(HIDDEN), lambda event: execute(READ)) == ["retry", "applied"]
    assert bank.notes == []
    assert "read-only" in error(bank)


def test_psycopg_rollback_of_an_outer_block(bank):
    def work(event, connection):
        with connection.transaction() as outer:
            connection.execute(INSERT, ["undone"])
            with connection.transaction():
                raise psycopg.Rollback(outer)

    assert run(bank, Application(bank, "psycopg").consumer(), work, raw=True) == ["applied"]
    assert bank.notes == []


def test_psycopg_cursor_that_is_built_directly(bank):
    def work(event, connection):
        for body, end in [("kept", connection.commit), ("undone", connection.rollback)]:
            psycopg.ClientCursor(connection).execute(INSERT, [body])
            end()

    assert run(bank, Application(bank, "psycopg").consumer(), work, raw=True) == ["applied"]
    assert bank.notes == ["kept"]


def test_async_psycopg_block_commits_unless_a_transaction_is_open(bank):
    app = Application(bank, "psycopg_async")

    async def work(event):
        for body in ("kept", "undone"):
            async with app.async_engine.connect() as connection:
                if body == "undone":
                    await connection.execute(READ)
                raw = (await connection.get_raw_connection()).driver_connection
                async with raw.transaction():
                    await raw.execute(INSERT, [body])

    assert run(bank, app.consumer(), work) == ["applied"]
    assert bank.notes == ["kept"]


def test_tasks_take_turns_when_a_function_locks(async_app, bank):
    bank.connection.execute("""CREATE FUNCTION locked_balance() RETURNS bigint LANGUAGE sql
        AS 'SELECT balance::bigint FROM wallets WHERE id = 1 FOR UPDATE'""")

    async def credit():
        async with async_app.database.begin() as session:
            balance = await session.scalar(text("SELECT locked_balance()"))
            await asyncio.sleep(0.01)
            await session.execute(text("UPDATE wallets SET balance = :new WHERE id = 1"), {"new": balance + 1})

    async def work(event):
        await asyncio.gather(credit(), credit(), credit())

    assert run(bank, async_app.consumer(), work) == ["applied"]
    assert bank.column("SELECT sum(balance) FROM wallets") == [3]


@pytest.mark.parametrize("query", ["SELECT audit() FROM generate_series(1, 6)", "TABLE audited_rows"])
def test_a_readers_rollback_keeps_the_writes_of_a_stream(app, bank, query):
    bank.connection.execute("CREATE VIEW audited_rows AS SELECT audit() FROM generate_series(1, 6)")

    def work(event):
        with app.Session.begin() as streaming:
            for _ in streaming.execute(text(query).execution_options(yield_per=1)):
                with app.Session() as reader:
                    reader.execute(READ)

    assert app.run(work) == ["applied"]
    assert bank.notes == ["audit"] * 6


def test_a_constraint_check_is_not_a_later_readers_write(app, bank):
    bank.connection.execute("CREATE TABLE postings (wallet int REFERENCES wallets DEFERRABLE INITIALLY DEFERRED)")

    def work(event):
        with app.Session.begin() as writer:
            writer.execute(text("INSERT INTO postings VALUES (1)"))
            with app.Session() as reader:
                reader.execute(READ)
        with app.Session() as reader:
            reader.execute(READ)
            app.add_note("a")

    assert app.run(work) == ["applied"]


def test_export_in_a_read_only_transaction(bank):
    def export(event, connection):
        connection.read_only = True
        with connection.cursor().copy("COPY wallets TO STDOUT") as rows:
            assert len(list(rows)) == 3

    assert run(bank, Application(bank, "psycopg").consumer(), export, raw=True) == ["applied"]


def test_a_writer_rolls_back_across_the_fetches_of_a_stream(app, bank):
    def work(event):
        with app.Session() as streaming, app.Session() as writer:
            for _ in streaming.execute(READ.execution_options(yield_per=1)):
                writer.execute(ADD_NOTE, {"body": "undone"})

    assert app.run(work) == ["applied"]
    assert bank.notes == []


@pytest.mark.parametrize(
    ("tables", "outcome", "notes"), [("wallets", "applied", ["a", "b"]), ("audited, wallets", "retry", [])]
)
def test_session_that_only_holds_a_row_lock_can_close_after_other_commits(app, bank, tables, outcome, notes):
    def work(event):
        with app.Session() as guard:
            guard.execute(text(f"SELECT * FROM {tables} WHERE id = 1 FOR UPDATE OF wallets"))  # noqa: S608 - constants
            app.add_note("a")
            guard.execute(READ)
            app.add_note("b")

    assert app.run(work) == [outcome]
    assert bank.notes == notes


def test_row_lock_in_a_read_only_transaction(app, bank):
    def work(event):
        with app.engine.execution_options(postgresql_readonly=True).begin() as connection:
            connection.execute(LOCK)

    assert app.run(work) == ["retry"]
    assert "read-only" in error(bank)


@pytest.mark.parametrize("is_database", [True, False])
@pytest.mark.parametrize("option_of", ["engine", "sessionmaker"])
def test_isolation_level_of_a_sessionmaker_applies_or_fails_by_name(sync_app, bank, option_of, is_database):
    options, levels = {"isolation_level": "SERIALIZABLE"}, []
    if option_of == "engine":
        strict = sessionmaker(sync_app.engine.execution_options(**options))
    elif hasattr(Session(), "execution_options"):
        strict = sessionmaker(sync_app.engine, execution_options=options)
    else:
        pytest.skip("sessions have execution options since SQLAlchemy 2.1")

    def work(event):
        with strict.begin() as session:
            levels.append(session.scalar(text("SHOW transaction_isolation")))

    outcomes = run(bank, sync_app.consumer(database=strict if is_database else sync_app.Session), work, work)
    if is_database:
        assert (outcomes, levels) == (["applied"] * 2, ["serializable"] * 2)
    else:
        assert (bank.failures, levels) == ([("HandlerMisuse", 1)] * 2, [])


@pytest.mark.parametrize(
    ("options", "expected"),
    [({"autocommit": True}, ""), ({"readonly": True}, "read-only"), ({"isolation_level": "SERIALIZABLE"}, "SERIAL")],
)
def test_psycopg2_set_session(bank, options, expected):
    def work(event, connection):
        connection.set_session(**options)
        connection.cursor().execute(INSERT, ["a"])
        connection.rollback() if options.get("autocommit") else connection.commit()

    run(bank, Application(bank, "psycopg2").consumer(), work, raw=True)
    assert bank.notes == ([] if expected else ["a"])
    assert not expected or expected in error(bank)


def lock_after_a_write(app, then=lambda session: None):
    app.add_note("before")
    with app.Session() as guard:
        guard.execute(LOCK)
        then(guard)
        app.add_note("declined")


def test_row_lock_after_a_write_is_ambiguous_only_if_a_function_can_write(app, bank):
    assert app.run(lambda event: lock_after_a_write(app)) == ["retry"]
    assert "commit()" in error(bank)
    bank.connection.execute("DROP FUNCTION audit CASCADE")
    assert app.run(lambda event: lock_after_a_write(app)) == ["applied"]
    assert bank.notes == ["before", "declined"]


def test_write_of_a_directly_built_cursor_is_not_taken_for_a_row_lock(bank):
    bank.connection.execute("DROP FUNCTION audit CASCADE")
    app = Application(bank, "psycopg")

    def insert(session):
        psycopg.Cursor(session.connection().connection.dbapi_connection).execute(INSERT, ["undone"])

    assert app.run(lambda event: lock_after_a_write(app, insert)) == ["retry"]


def test_closing_a_locking_session_keeps_a_committed_write_to_the_catalogs(app, bank):
    bank.connection.execute("CREATE VIEW creating AS SELECT lo_create(0)")

    def work(event):
        with app.Session() as guard:
            guard.execute(LOCK)
            with app.Session.begin() as session:
                session.execute(LOCK), session.execute(text("TABLE creating"))

    assert app.run(work) == ["applied"]
    assert bank.column("SELECT count(*) FROM pg_largeobject_metadata") == [1]


def test_job_of_a_session_that_has_only_locked_rolls_back_with_it(sync_app, bank):
    session = scoped_session(sync_app.Session)

    @Consumer("mail", queues=["mail"], database=session).task
    def pay(): ...

    def work(event):
        session.execute(LOCK)
        pay.delay()
        session.rollback()

    assert run(bank, sync_app.consumer(database=session), work) == ["applied"]
    assert bank.column("SELECT count(*) FROM outbox") == [0]


def test_autocommit_engine_keeps_its_mode_beside_a_stricter_sessionmaker(sync_app, bank):
    if not hasattr(Session(), "execution_options"):
        pytest.skip("sessions have execution options since SQLAlchemy 2.1")
    app = Application(bank, sync_app.driver, isolation_level="AUTOCOMMIT")
    strict = sessionmaker(app.engine, execution_options={"isolation_level": "SERIALIZABLE"})

    def work(event):
        with app.engine.connect() as connection:
            connection.execute(ADD_NOTE, {"body": "a"})

    assert run(bank, app.consumer(database=strict), work) == ["applied"]
    assert bank.notes == ["a"]


def test_event_that_a_view_records_is_not_taken_for_a_row_lock(sync_app, bank):
    bank.connection.execute("DROP FUNCTION audit CASCADE")
    bank.connection.execute("CREATE VIEW recording AS SELECT outbox_record('t', 'e', '{}')")

    def work(event):
        lock_after_a_write(sync_app, lambda session: session.execute(text("TABLE recording")))

    assert sync_app.run(work) == ["retry"]
    assert bank.failures == [("HandlerMisuse", 1)]


def test_write_of_a_read_only_transaction_is_not_taken_for_a_row_lock(sync_app, bank):
    bank.connection.execute("DROP FUNCTION audit CASCADE")

    def work(event):
        with sync_app.engine.execution_options(postgresql_readonly=True).connect() as connection:
            connection.execute(ADD_NOTE, {"body": "undone"})
            sync_app.add_note("a")

    assert sync_app.run(work) == ["retry"]
    assert bank.failures == [("HandlerMisuse", 1)]
