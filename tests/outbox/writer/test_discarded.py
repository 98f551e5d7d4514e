"""Closing a Session or a Connection warns if that discards a call which was probably meant to be committed."""

import gc
import weakref
from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from outbox import Event, Job, record
from outbox.writer import JobWriter
from tests.support.drivers import dialect, run_on
from tests.support.restore import records


def fail(session):
    with pytest.raises(sa.exc.DataError):
        session.execute(sa.text("SELECT 1 / 0"))


WRITE = sa.text("INSERT INTO orders VALUES (1)")
STEPS = {
    "write": lambda session: session.execute(WRITE),
    "read": lambda session: session.execute(sa.text("SELECT FROM orders")),
    "record": lambda session: record(session, Event(topic="orders", type="placed", payload={})),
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
    ("steps", "warnings"),
    [
        ("write commit record", 1),
        ("write commit read record record", 1),
        ("record write", 1),
        ("record commit record", 1),
        ("write record commit", 0),
        ("record commit read", 0),
        ("record commit write", 0),
        ("record rollback record", 1),
        ("record commit write record", 0),
        ("record rollback", 0),
        ("write record", 0),
        ("savepoint record undo", 0),
        ("record fail", 0),
    ],
)
@KINDS
def test_close(engine, caplog, open_on, steps, warnings):
    with open_on(engine) as session:
        for step in steps.split():
            STEPS[step](session)
    session.close()
    assert len(records(caplog, "job_not_committed")) == warnings
    assert engine.pool.checkedout() == 0


@pytest.mark.parametrize("kind", ["scoped_session", "binds", "async_session", "async_scoped_session+asyncpg"])
def test_every_kind_of_session_warns(database_url, caplog, kind):
    run_on(kind, database_url, lambda doing: doing.record(Event(topic="orders", type="placed", payload={})))
    assert len(records(caplog, "job_not_committed")) == 1


@pytest.mark.parametrize("kind", ["connection+psycopg2", "async_connection", "async_connection+asyncpg"])
def test_every_kind_of_connection_warns(database_url, caplog, kind):
    run_on(kind, database_url, lambda doing: doing.record(Event(topic="orders", type="placed", payload={})))
    assert len(records(caplog, "job_not_committed")) == 1


def test_block_that_raises_is_quiet(engine, caplog):
    with suppress(ValueError), engine.begin() as connection:
        STEPS["record"](connection)
        raise ValueError
    assert not records(caplog, "job_not_committed")


def test_listener_can_record_while_the_transaction_begins(engine, caplog):
    sa.event.listen(engine, "begin", STEPS["record"])
    with engine.begin() as connection:
        assert connection.exec_driver_sql("SELECT count(*) FROM outbox").scalar() == 1
    assert not records(caplog, "job_not_committed")


def test_connection_of_a_session_is_quiet_after_its_commit(engine, caplog):
    with Session(engine) as session, session.begin():
        STEPS["record"](session.connection())
    assert not records(caplog, "job_not_committed")


@KINDS
def test_committed_event_needs_no_other_statement(engine, open_on):
    statements = []
    sa.event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    with open_on(engine) as session:
        for step in ("record", "commit", "read"):
            STEPS[step](session)
    assert len(statements) == 2


@KINDS
def test_job_in_autocommit_mode_needs_no_other_statement(engine, open_on):
    statements = []
    sa.event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    with open_on(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        JobWriter("public").record(session, Job(queue="mail", type="send", payload={}))
    assert len(statements) == 1


def test_session_in_an_outer_transaction_is_quiet(engine, caplog):
    with engine.begin() as connection, Session(connection) as session:
        STEPS["record"](session)
    assert not records(caplog, "job_not_committed")


@KINDS
def test_it_is_freed_without_the_garbage_collector(engine, open_on):
    session = open_on(engine)
    STEPS["record"](session)
    session.commit()
    reference = weakref.ref(session)
    gc.disable()
    try:
        del session
        assert reference() is None
    finally:
        gc.enable()
