"""Closing a Session or a Connection raises if that discards only events."""

import asyncio
import gc
import subprocess
import sys
import weakref
from contextlib import AsyncExitStack
from typing import Annotated
from unittest.mock import AsyncMock

import fastapi
import flask
import flask_sqlalchemy
import pytest
import sqlalchemy as sa
from fastapi.testclient import TestClient
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, create_async_engine
from sqlalchemy.orm import Session, registry, scoped_session, sessionmaker
from starlette.background import BackgroundTask

from outbox import Event, Job, NoTransaction, record, record_async
from outbox.writer import JobWriter
from tests.support.drivers import dialect, run_on
from tests.support.paths import ROOT


@registry().mapped
class Order:
    __tablename__ = "orders"
    number = sa.Column(sa.Integer, primary_key=True)


def placed():
    return Event(topic="orders", type="placed", payload={})


def refused():
    return pytest.raises(NoTransaction, match="placed was not committed")


def perform(session, steps):
    for step in steps.split():
        STEPS[step](session)


def fail(session):
    with pytest.raises(sa.exc.DataError):
        session.execute(sa.text("SELECT 1 / 0"))


WRITE = sa.text("INSERT INTO orders VALUES (1)")
STEPS = {
    "write": lambda session: session.execute(WRITE),
    "read": lambda session: session.execute(sa.text("SELECT FROM orders")),
    "lock": lambda session: session.execute(sa.text("SELECT FROM orders FOR UPDATE")),
    "record": lambda session: record(session, placed()),
    "block": lambda session: session.begin().commit(),
    "release": lambda session: session.get_nested_transaction().commit(),
    "commit": lambda session: session.commit(),
    "rollback": lambda session: session.rollback(),
    "savepoint": lambda session: session.begin_nested(),
    "undo": lambda session: session.get_nested_transaction().rollback(),
    "fail": fail,
}
KINDS = pytest.mark.parametrize("open_on", [Session, sa.Engine.connect], ids=["session", "connection"])


@pytest.fixture
def shared_tables():
    return "CREATE TABLE orders (number int)"


@pytest.fixture
def engine(database_url):
    engine = sa.create_engine(dialect(database_url))
    yield engine
    engine.dispose()


@pytest.mark.parametrize(
    "steps",
    [
        "record",
        "read record",
        "record rollback record",
        "savepoint release record",
        "write commit record",
        "block record",
        "write commit read record record",
        "write commit lock record",
        "record commit record",
        "write commit record rollback record",
        "write commit savepoint record release",
    ],
)
@KINDS
def test_close_raises(engine, open_on, steps):
    with refused(), open_on(engine) as session:
        perform(session, steps)
    assert engine.pool.checkedout() == 0
    session.close()


@pytest.mark.parametrize(
    "steps",
    [
        "record write",
        "write record",
        "record rollback",
        "savepoint record undo",
        "record fail",
        "write commit record commit",
        "record commit read",
        "record commit write",
        "write commit write record",
        "write commit record write",
        "write commit record rollback",
        "write commit savepoint record undo",
        "write commit record fail",
    ],
)
@KINDS
def test_close_is_quiet(engine, caplog, open_on, steps):
    with open_on(engine) as session:
        perform(session, steps)
    assert (caplog.records, engine.pool.checkedout()) == ([], 0)


@pytest.mark.parametrize("flushes", [False, True])
def test_session_may_abandon_changes_on_any_bind(engine, flushes):
    with Session(engine, binds={Order: engine.execution_options(logging_token="orders")}) as session:
        perform(session, "write commit record")
        session.add(Order(number=2))
        if flushes:
            session.flush()
    assert engine.pool.checkedout() == 0


async def record_only(doing):
    await doing.execute("SELECT 1")
    await doing.record(placed())


@pytest.mark.parametrize("kind", ["scoped_session", "binds", "async_session", "async_scoped_session+asyncpg"])
def test_every_kind_of_session_raises(database_url, kind):
    with refused():
        run_on(kind, database_url, record_only)


@pytest.mark.parametrize("kind", ["connection+psycopg2", "async_connection", "async_connection+asyncpg"])
def test_every_kind_of_connection_raises(database_url, kind):
    with refused():
        run_on(kind, database_url, record_only)


def test_refused_session_is_not_left_to_the_next_request(engine):
    scoped = scoped_session(sessionmaker(engine))
    scoped.info["user"] = 7
    perform(scoped, "write commit record")
    with refused():
        scoped.remove()
    assert scoped.info == {}


@KINDS
def test_error_of_a_block_is_kept(engine, open_on):
    with pytest.raises(LookupError), open_on(engine) as session:
        perform(session, "write commit record")
        raise LookupError


@pytest.mark.parametrize("open_on", [AsyncSession, lambda engine: engine.connect()], ids=["session", "connection"])
@pytest.mark.parametrize("error", [LookupError, asyncio.CancelledError])
@pytest.mark.parametrize("ending", ["block", "finally", "callback"])
def test_error_of_a_coroutine_is_kept(database_url, open_on, error, ending):
    engine = create_async_engine(dialect(database_url), poolclass=sa.NullPool)

    async def work(session):
        await record_async(session, placed())
        if error is LookupError:
            raise LookupError
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    async def request():
        if ending == "block":
            async with open_on(engine) as session:
                await work(session)
        session = await open_on(engine).__aenter__()
        if ending == "callback":
            async with AsyncExitStack() as stack:
                stack.push_async_callback(session.close)
                await work(session)
        try:
            await work(session)
        finally:
            await session.close()

    with pytest.raises(error):
        asyncio.run(request())


@pytest.mark.parametrize("open_on", [AsyncSession, AsyncConnection])
def test_async_close_is_still_recognized_as_async(database_url, open_on):
    engine = create_async_engine(dialect(database_url))

    async def request():
        session = await open_on(engine).__aenter__()
        await record_async(session, placed())
        with refused():
            await BackgroundTask(session.close)()
        assert engine.pool.checkedout() == 0
        await engine.dispose()
        mock = AsyncMock(spec=open_on)
        await mock.close()
        mock.close.assert_awaited_once()

    asyncio.run(request())


def test_async_session_is_freed_without_the_garbage_collector(database_url):
    async def request():
        async with AsyncSession(create_async_engine(dialect(database_url), poolclass=sa.NullPool)) as session:
            await record_async(session, placed())
            await session.commit()
        return weakref.ref(session)

    gc.disable()
    try:
        assert asyncio.run(request())() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("propagates", [False, True])
def test_flask_request_keeps_its_own_error(database_url, propagates):
    app = flask.Flask("shop")
    app.config.update(SQLALCHEMY_DATABASE_URI=dialect(database_url), PROPAGATE_EXCEPTIONS=propagates)
    db = flask_sqlalchemy.SQLAlchemy(app, engine_options={"poolclass": sa.NullPool})

    @app.get("/<int:status>")
    def view(status):
        perform(db.session, "read record")
        if status == 500:
            raise LookupError
        return "" if status == 200 else flask.abort(status)

    client = app.test_client()
    assert client.get("/409").status_code == 409
    if propagates:
        with pytest.raises(LookupError):
            client.get("/500")
    else:
        assert client.get("/500").status_code == 500
    with refused():
        client.get("/200")


@pytest.mark.parametrize("is_async", [False, True])
def test_fastapi_request_keeps_its_own_error(engine, database_url, is_async):
    app = fastapi.FastAPI()

    def sync_session():
        session = Session(engine)
        try:
            yield session
        finally:
            session.close()

    async def async_session():
        async with AsyncSession(create_async_engine(dialect(database_url), poolclass=sa.NullPool)) as session:
            yield session

    @app.get("/{status}")
    async def view(
        status: int, session: Annotated[object, fastapi.Depends(async_session if is_async else sync_session)]
    ):
        if is_async:
            await session.run_sync(perform, "read record")
        else:
            perform(session, "read record")
        if status != 200:
            raise LookupError if status == 500 else fastapi.HTTPException(status)

    with TestClient(app) as client:
        assert client.get("/409").status_code == 409
        with pytest.raises(LookupError):
            client.get("/500")
        with refused():
            client.get("/200")


FIRST_EVENT = """
import asyncio, sys
from sqlalchemy.ext.asyncio import create_async_engine
import outbox

async def request():
    async with create_async_engine(sys.argv[1]).connect() as connection:
        await outbox.record_async(connection, outbox.Event(topic="orders", type="placed", payload=None))
        raise LookupError

try:
    asyncio.run(request())
except LookupError:
    print("kept")
"""


@pytest.mark.long
def test_first_async_connection_of_a_process_keeps_its_error(database_url):
    """Its block has begun before its class is wrapped."""
    command = [sys.executable, "-c", FIRST_EVENT, dialect(database_url)]
    assert subprocess.check_output(command, cwd=ROOT, text=True) == "kept\n"


def test_listener_can_record_while_the_transaction_begins(engine):
    sa.event.listen(engine, "begin", STEPS["record"])
    with engine.connect() as connection:
        for count in 1, 2:
            with connection.begin():
                assert connection.exec_driver_sql("SELECT count(*) FROM outbox").scalar() == count


@KINDS
def test_committed_event_needs_no_other_statement(engine, open_on):
    statements = []
    sa.event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    with open_on(engine) as session:
        perform(session, "block record commit read")
    assert len(statements) == 2


@KINDS
def test_job_in_autocommit_mode_needs_no_other_statement(engine, open_on):
    statements = []
    sa.event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    with open_on(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        STEPS["block"](session)
        JobWriter("public").record(session, Job(queue="mail", type="send", payload={}))
    assert len(statements) == 1


def test_session_may_leave_the_commit_to_an_outer_transaction(engine):
    with engine.begin() as connection, Session(connection) as session:
        perform(session, "write commit record")
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT count(*) FROM outbox").scalar() == 1


@KINDS
def test_it_is_freed_without_the_garbage_collector(engine, open_on):
    session = open_on(engine)
    perform(session, "block record commit")
    reference = weakref.ref(session)
    gc.disable()
    try:
        del session
        assert reference() is None
    finally:
        gc.enable()
