"""`capture` does not disturb a test that locks the outbox, ends sessions or drops its database."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import psycopg
import pytest
import sqlalchemy as sa
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from sqlalchemy.orm import Session

from outbox import record
from outbox.postgres import connections
from outbox.store import Store
from outbox.testing import CapturedEvents, capture
from tests.outbox.testing.test_table_events import PRODUCTS, insert, keys
from tests.support.bouncer import Bouncer
from tests.support.drivers import opened
from tests.support.recording import event
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

END_OTHER_SESSIONS = """
    SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid() AND backend_type = 'client backend'
"""
CAPTURE_SESSIONS = """
    SELECT FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'outbox capture'
"""
LOCK_WAITS = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


@pytest.fixture
def url(database_url: str) -> str:
    """Have a recorded table. A statement that waits for the test's own lock fails, instead of hanging."""
    name = sql.Identifier(str(conninfo_to_dict(database_url)["dbname"]))
    with psycopg.connect(database_url) as connection:
        connection.execute(PRODUCTS)
        connection.execute(sql.SQL("ALTER DATABASE {} SET lock_timeout = '20s'").format(name))
    return database_url


@pytest.fixture
def other(url: str) -> Iterator[psycopg.Connection]:
    with psycopg.connect(url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def no_waits(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fail if a statement of `capture` has ended with a lock timeout, which `capture` itself would ignore."""
    timeouts = []
    execute = psycopg.Cursor.execute

    def watched(*arguments, **options):
        try:
            return execute(*arguments, **options)
        except psycopg.errors.LockNotAvailable as error:
            timeouts.append(error)
            raise

    monkeypatch.setattr(psycopg.Cursor, "execute", watched)
    yield
    assert timeouts == []


@pytest.mark.usefixtures("no_waits")
@pytest.mark.parametrize("has_recorded_table", [True, False])
@pytest.mark.parametrize("statement", ["TRUNCATE outbox", "TRUNCATE outbox RESTART IDENTITY", "LOCK outbox_default"])
def test_lock_in_the_tests_transaction(url: str, statement: str, has_recorded_table: bool) -> None:
    with opened("connection+psycopg", url) as connection:
        if not has_recorded_table:
            connection.exec_driver_sql("SELECT outbox_stop_recording('products')")
            connection.commit()
        connection.exec_driver_sql(statement)
        connection.exec_driver_sql(insert("fixture"))
        with capture(url) as events, Session(connection, join_transaction_mode="create_savepoint") as session:
            record(session, event(key="recorded"))
            session.execute(sa.text(insert("row")))
            session.commit()
        connection.rollback()
    assert keys(events) == (["recorded", "row"] if has_recorded_table else ["recorded"])


@pytest.mark.usefixtures("no_waits")
def test_truncate_on_a_bare_connection(url: str) -> None:
    with capture(url) as events, psycopg.connect(url) as connection:
        connection.execute("TRUNCATE outbox RESTART IDENTITY")
        connection.execute(insert("row"))
        record(connection, event(key="recorded"))
        assert events == []
        connection.commit()
    assert keys(events) == ["row", "recorded"]


def test_lock_of_a_relay_is_awaited(url: str, other: psycopg.Connection) -> None:
    with capture(url) as events, ThreadPoolExecutor(1) as pool, connections.connect(url, Store().application) as relay:
        other.execute(insert("row"))
        relay.execute("LOCK outbox_default")
        reading = pool.submit(keys, events)
        eventually(lambda: reading.done() or other.execute(LOCK_WAITS).rowcount)
        relay.commit()
        assert reading.result() == ["row"]


def test_lock_on_an_index_is_not_awaited_for_long(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The fixture's own timeout must not be what ends the wait."""
    monkeypatch.setenv("PGOPTIONS", "-c lock_timeout=0")
    with ThreadPoolExecutor(1) as pool, capture(url) as events, psycopg.connect(url) as connection:
        connection.execute("REINDEX INDEX outbox_default_pkey")
        try:
            assert pool.submit(keys, events).result(60) == []
        finally:
            connection.rollback()


def test_ended_sessions_lose_no_event(url: str, other: psycopg.Connection) -> None:
    with capture(url) as events:
        with other.transaction():
            other.execute(insert("row"))
            record(other, event(key="recorded"))
        other.execute(END_OTHER_SESSIONS)
    assert keys(events) == ["row", "recorded"]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_session_commit_after_the_tests_session_has_ended(url: str, other: psycopg.Connection, driver: str) -> None:
    with opened(f"connection+{driver}", url) as connection, capture(url) as events:
        connection.begin()
        session = Session(connection)
        record(session, event(key="recorded"))
        other.execute(END_OTHER_SESSIONS)
        session.commit()  # sends nothing, because the transaction is the test's
        assert keys(events) == ["recorded"]
        connection.invalidate()


def test_database_can_be_dropped(url: str, postgres_url: str) -> None:
    name = sql.Identifier(str(conninfo_to_dict(url)["dbname"]))
    with psycopg.connect(postgres_url, autocommit=True) as server:
        with capture(url) as events:
            with psycopg.connect(url) as connection:
                connection.execute(insert("row"))
                record(connection, event(key="recorded"))
            assert len(events) == 2
            server.execute(sql.SQL("DROP DATABASE {}").format(name))
        server.execute(sql.SQL("CREATE DATABASE {}").format(name))  # for the fixture to drop
    assert keys(events) == ["row", "recorded"]


def test_fixture_keeps_no_connection(outbox_database_url: str, outbox_events: CapturedEvents) -> None:
    assert outbox_events == []
    with psycopg.connect(outbox_database_url, autocommit=True) as connection:
        eventually(lambda: not connection.execute(CAPTURE_SESSIONS).rowcount)


def test_reads_share_a_connection(url: str, other: psycopg.Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    connect = Mock(wraps=connections.connect)
    monkeypatch.setattr(connections, "connect", connect)
    with capture(url) as events, psycopg.connect(url) as uncommitted:
        record(uncommitted, event(key="open"))
        for number in range(30):
            other.execute(insert(f"row {number}"))
            assert events[number].key == f"row {number}"
    assert connect.call_count < 10  # two, unless the machine stalls


def test_session_of_a_pooler_keeps_its_settings(url: str, own_bouncer: Callable[..., Bouncer]) -> None:
    pooled = own_bouncer(url, pool_size=1).through(url)
    with capture(pooled) as events, psycopg.connect(pooled, autocommit=True) as connection:
        connection.execute(insert("row"))
        assert keys(events) == ["row"]
        assert connection.execute("SHOW idle_session_timeout").fetchone() == ("0",)


def test_read_after_the_idle_connection_has_ended(url: str, other: psycopg.Connection) -> None:
    with capture(url) as events:
        with other.transaction():
            other.execute(insert("row"))
            record(other, event(key="recorded"))
        eventually(lambda: not other.execute(CAPTURE_SESSIONS).rowcount)
        assert keys(events) == ["row", "recorded"]


@pytest.mark.parametrize("unused_url", ["sqlite://", "mysql:///shop", "postgresql:///shop?host={folder}"])
def test_url_without_a_postgresql_database(unused_url: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    engine = sa.create_engine("sqlite://")
    with capture(unused_url.format(folder=tmp_path_factory.mktemp("s"))) as events, Session(engine) as session:
        record(session, event(key="recorded"))
        session.commit()
    engine.dispose()
    assert keys(events) == ["recorded"]


@pytest.mark.usefixtures("no_waits")
def test_delayed_event_on_a_bare_connection(url: str) -> None:
    with capture(url) as events, psycopg.connect(url) as connection:
        record(connection, event(key="rolled back", run_at=timedelta(hours=1)))
        connection.rollback()
        connection.execute("TRUNCATE outbox_delayed")
        record(connection, event(key="delayed", run_at=timedelta(hours=1)), event(key="immediate"))
        assert events == []
        connection.commit()
    assert keys(events) == ["delayed", "immediate"]


@pytest.mark.filterwarnings("ignore:capture omits the events of recorded tables")
def test_role_that_cannot_read_delayed_events(url: str, other: psycopg.Connection) -> None:
    role = f"writer_{uuid.uuid4().hex}"
    other.execute(f"CREATE ROLE {role}; GRANT INSERT, SELECT (event_id) ON outbox TO {role}")
    try:
        with capture(make_conninfo(url, options=f"-c role={role}")) as events, other.transaction():
            record(other, event(key="recorded"))
        assert keys(events) == ["recorded"]
    finally:
        other.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
