"""What handlers see of the application's engine: its driver, pool, listeners and sessions."""

import asyncio
import contextvars
import io
import threading

import pytest
from psycopg2 import sql
from psycopg2.extras import execute_values
from sqlalchemy import Pool, event, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from tests.consumer.processing.application import Application, error, processor, run
from tests.support.bank import ADD_NOTE, Note, Wallet, delivery

DUPLICATE = text("INSERT INTO wallets VALUES (1, 0)")


class Custom(Session):
    pass


def and_fail(function):
    """Return a handler that fails after `function`, to show that its work is in the event's transaction."""
    return lambda event: (function(event), 1 / 0)


def test_psycopg2_queries(bank):
    app, found = Application(bank, "psycopg2"), []

    def query(event):
        with app.Session() as session:
            found.append(session.scalar(select(Wallet.id).where(Wallet.id == "2")))
            found.append(session.scalar(text("SELECT max(id) FROM wallets WHERE id IN :ids"), {"ids": (1, 3)}))

    assert app.run(query) == ["applied"]
    assert found == [2, 3]


def test_psycopg2_execute_values_with_a_composed_query(bank):
    def insert(event, connection):
        query = sql.SQL("INSERT INTO {} (body) VALUES %s").format(sql.Identifier("notes"))
        with connection.cursor() as cursor:
            execute_values(cursor, cursor.mogrify(query), [("a",), ("b",)])
        assert event.payload

    assert run(bank, Application(bank, "psycopg2").consumer(), insert, insert, raw=True) == ["retry", "applied"]
    assert bank.notes == ["a", "b"]


def test_copy_through_the_driver_can_be_rolled_back(sync_app, bank):
    def copy(event):
        for body, end in (("undone", "rollback"), ("kept", "commit")):
            connection = sync_app.engine.raw_connection()
            with connection.driver_connection.cursor() as cursor:
                if sync_app.driver == "psycopg2":
                    cursor.copy_expert("COPY notes (body) FROM STDIN", io.StringIO(body))
                else:
                    with cursor.copy("COPY notes (body) FROM STDIN") as rows:
                        rows.write_row([body])
            getattr(connection, end)()
            connection.close()

    assert sync_app.run(copy, and_fail(copy)) == ["applied", "retry"]
    assert bank.notes == ["kept"]


def test_psycopg_transaction_blocks(bank):
    def blocks(event, connection):
        with connection.transaction():
            connection.execute("INSERT INTO notes (body) VALUES ('kept')")
            with pytest.raises(ZeroDivisionError), connection.transaction():
                connection.execute("INSERT INTO notes (body) VALUES ('undone')")
                raise ZeroDivisionError
        connection.rollback()

    assert run(bank, Application(bank, "psycopg").consumer(), blocks, raw=True) == ["applied"]
    assert bank.notes == ["kept"]


def test_asyncpg_copy_commits_by_itself(bank):
    app = Application(bank, "asyncpg")

    async def copy(event):
        async with app.async_engine.connect() as connection:
            raw = (await connection.get_raw_connection()).driver_connection
            await raw.copy_records_to_table("notes", records=[(str(event.payload),)], columns=["body"])
        assert event.payload == 0

    assert run(bank, app.consumer(), copy, copy) == ["applied", "retry"]
    assert bank.notes == ["0"]


def test_streamed_result_survives_other_sessions_rollbacks(app, bank):
    def each_wallet(event):
        with app.Session() as reader:
            for wallet in reader.scalars(select(Wallet.id).order_by(Wallet.id).execution_options(yield_per=1)):
                with pytest.raises(IntegrityError), app.Session.begin() as writer:
                    writer.execute(DUPLICATE)
                app.add_note(wallet)

    assert app.run(each_wallet) == ["applied"]
    assert bank.notes == ["1", "2", "3"]


@pytest.mark.parametrize("derived", [False, True])
def test_autocommit_engine(app, bank, derived):
    app = Application(bank, app.driver, **({} if derived else {"isolation_level": "AUTOCOMMIT"}))
    engine = app.engine.execution_options(isolation_level="AUTOCOMMIT") if derived else app.engine

    def work(event):
        with engine.connect() as connection:
            connection.execute(ADD_NOTE, {"body": "before"})
            with pytest.raises(IntegrityError):
                connection.execute(DUPLICATE)
            connection.execute(ADD_NOTE, {"body": "after"})

    assert app.run(and_fail(work), work) == ["retry", "applied"]
    assert (bank.notes, bank.failures) == (["before", "after"], [("ZeroDivisionError", 1)])


def test_checkout_listener_selects_the_tenant(app, bank):
    schema = contextvars.ContextVar("schema", default="public")

    @event.listens_for(app.engine, "checkout")
    def select_tenant(connection, _record, _proxy):
        connection.cursor().execute(f"SET search_path = {schema.get()}")

    def work(event):
        schema.set("tenant")
        app.add_note("theirs")
        schema.set("public")
        app.add_note("ours")

    assert app.run(work) == ["applied"]
    assert (bank.notes, bank.column("SELECT body FROM tenant.notes")) == (["ours"], ["theirs"])


def test_session_settings_do_not_affect_the_ledger(app, bank):
    def change(event):
        with app.engine.begin() as connection:
            connection.execute(text("SET search_path = tenant"))
            connection.execute(text("SET ROLE pg_monitor"))

    assert app.run(change, change, change) == ["applied"] * 3


def test_engine_stays_joined_after_dispose(sync_app, bank):
    def work(event):
        sync_app.engine.dispose()
        sync_app.add_note("a")

    assert sync_app.run(and_fail(work), work) == ["retry", "applied"]
    assert bank.notes == ["a"]
    assert isinstance(sync_app.engine.pool, Pool)


def test_other_threads_keep_using_the_pool(sync_app, bank):
    def work(event):
        request = threading.Thread(target=sync_app.add_note, args=["request"])
        request.start()
        request.join()

    assert sync_app.run(and_fail(work)) == ["retry"]
    assert bank.notes == ["request"]
    assert sync_app.engine.pool.checkedout() == 0


def test_scoped_session_is_new_for_each_call(sync_app, bank):
    scoped, sessions = scoped_session(sync_app.Session), []
    before = scoped()
    before.connection()  # as after a query at import

    def work(event, session):
        assert session is scoped()
        sessions.append(session)
        scoped.add(Note(body=str(event.payload)))
        scoped.flush()
        assert event.payload

    assert run(bank, sync_app.consumer(database=scoped), work, work) == ["retry", "applied"]
    assert bank.notes == ["1"]
    assert len({before, *sessions}) == 3
    assert scoped() is before
    scoped.remove()


def test_engine_gives_the_annotated_session_class(sync_app, bank):
    def work(event, session: Custom):
        session.add(Note(body=type(session).__name__))

    assert run(bank, sync_app.consumer(database=sync_app.engine), work) == ["applied"]
    assert bank.notes == ["Custom"]


def test_hook_reads_the_objects_of_a_closed_session(app, bank):
    indexed = []

    @event.listens_for(app.Session, "before_commit")
    def remember(session):
        session._changes = {"add": list(session.new)}

    @event.listens_for(app.Session, "after_commit")
    def index(session):
        indexed.extend((note.id, note.body, bank.notes) for note in session._changes["add"])
        session._changes = None

    def work(event):
        for body in "ab":
            with app.Session.begin() as session:
                session.add(Note(body=body))

    assert app.run(work, and_fail(work)) == ["applied", "retry"]
    assert indexed == [(1, "a", ["a", "b"]), (2, "b", ["a", "b"])]


def test_failing_hook_is_logged_and_later_hooks_run(app, bank, caplog):
    def work(_):
        for hook in (lambda _: 1 / 0, lambda _: app.add_note("hook")):
            with app.Session.begin() as session:
                event.listen(session, "after_commit", hook)

    assert app.run(work) == ["applied"]
    assert bank.notes == ["hook"]
    assert [record.action for record in caplog.records] == ["hook_failed"]


# --- async ---


@pytest.mark.parametrize("kind", ["engine", "sessionmaker", "scoped"])
def test_async_session_is_committed_on_return(async_app, bank, kind):
    database = {
        "engine": async_app.async_engine,
        "sessionmaker": async_app.database,
        "scoped": async_scoped_session(async_app.database, asyncio.current_task),
    }[kind]

    async def work(event, session):
        assert isinstance(session, AsyncSession)
        assert kind != "scoped" or session is database()
        await session.execute(ADD_NOTE, {"body": "executed"})
        session.add(Note(body="added"))
        assert event.payload

    assert run(bank, async_app.consumer(database=database), work, work) == ["retry", "applied"]
    assert bank.notes == ["executed", "added"]


def test_concurrent_tasks_with_their_own_sessions(async_app, bank):
    async def add(body):
        async with async_app.database() as session:
            await session.get(Wallet, 1)
            session.add(Note(body=body))
            await session.commit()

    async def work(event):
        await asyncio.gather(*map(add, "abcde"))
        assert event.payload

    assert run(bank, async_app.consumer(), work, work) == ["retry", "applied"]
    assert sorted(bank.notes) == list("abcde")


def test_cancelled_statement_undoes_only_its_session(async_app, bank):
    async def work(event, session):
        await session.execute(ADD_NOTE, {"body": "kept"})
        with pytest.raises(TimeoutError):
            async with async_app.database() as slow:
                await slow.execute(ADD_NOTE, {"body": "undone"})
                async with asyncio.timeout(0.05):
                    await slow.execute(text("SELECT pg_sleep(600)"))

    assert run(bank, async_app.consumer(), work) == ["applied"]
    assert bank.notes == ["kept"]


def test_leftover_task_fails_the_event(async_app, bank):
    tasks = []

    async def work(event):
        tasks.append(asyncio.create_task(asyncio.Event().wait()))

    assert run(bank, async_app.consumer(), work) == ["retry"]
    assert "tasks running" in error(bank)
    assert tasks[0].cancelled()


def test_tasks_of_a_hook_are_awaited(async_app, bank):
    async def notify():
        async with async_app.database.begin() as session:
            session.add(Note(body="notified"))

    async def work(_, session):
        await session.connection()
        event.listen(session.sync_session, "after_commit", lambda _: asyncio.ensure_future(notify()))

    assert run(bank, async_app.consumer(), work) == ["applied"]
    assert bank.notes == ["notified"]


def test_engine_is_shared_with_another_event_loop(async_app, bank):
    async def add(event=None):
        async with async_app.database.begin() as session:
            session.add(Note(body="handler" if event else "request"))

    async def serve():
        for _ in range(2):
            await add()
            assert await asyncio.to_thread(worker.process, [delivery("e")]) == ["applied"]
        await async_app.async_engine.dispose()

    consumer = async_app.consumer()
    consumer.on("e")(add)
    worker = processor(bank, consumer)
    asyncio.run(serve())
    assert bank.notes == ["request", "handler"] * 2


def test_async_code_with_a_sync_engine(sync_app, bank):
    async def service():
        sync_app.add_note("a")
        await asyncio.gather(*(asyncio.to_thread(sync_app.add_note, body) for body in "bc"))

    def work(event):
        asyncio.run(service())

    assert sync_app.run(and_fail(work), work) == ["retry", "applied"]
    assert sorted(bank.notes) == ["a", "b", "c"]


def test_async_psycopg_connection_commits_only_its_own_work(bank):
    app = Application(bank, "psycopg_async")

    async def work(event):
        async with app.async_engine.connect() as connection:
            raw = (await connection.get_raw_connection()).driver_connection
            for body, end in (("a", raw.commit), ("undone", raw.rollback), ("b", raw.commit)):
                async with raw.cursor().copy("COPY notes (body) FROM STDIN") as rows:
                    await rows.write_row([body])
                await end()
        assert event.payload

    assert run(bank, app.consumer(), work, work) == ["retry", "applied"]
    assert bank.notes == ["a", "b"]
