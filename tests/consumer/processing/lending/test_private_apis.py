"""Undocumented library attributes on which `consumer.processing.lending` depends. Each test names its module."""

import asyncio
import time

import flask
import psycopg
import pytest
from django.db.backends.postgresql.base import DatabaseWrapper
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import create_engine, event
from sqlalchemy.event.attr import _ListenerCollection
from sqlalchemy.orm import Session

from tests.consumer.processing.application import Application


def test_asyncpg_adapter_used_by_drivers(bank):
    engine = Application(bank, "asyncpg").async_engine

    async def check():
        async with engine.connect() as connection:
            pooled = await connection.get_raw_connection()
            assert pooled.driver_connection._transport.get_extra_info("socket").fileno() > 0
            try:
                await pooled.driver_connection.execute("INSERT INTO wallets VALUES (1, 0)")
            except Exception as error:
                with pytest.raises(engine.dialect.dbapi.IntegrityError):
                    pooled.dbapi_connection._handle_exception(error)
            else:
                pytest.fail("the insert succeeded")
        await engine.dispose()

    asyncio.run(check())


def test_asyncpg_connection_used_by_watches(bank):
    engine = Application(bank, "asyncpg").async_engine

    async def check():
        async with engine.connect() as connection:
            native = (await connection.get_raw_connection()).driver_connection
            assert native._loop is asyncio.get_running_loop()
            assert native._addr == (engine.url.host, engine.url.port)
            assert (native._params.user, native._params.database) == (engine.url.username, engine.url.database)
            assert native._params.password == engine.url.password
        await engine.dispose()

    asyncio.run(check())


def test_pooled_connection_used_by_sqlalchemy_pool_and_engine():
    with create_engine("sqlite://").connect() as connection:
        assert connection._dbapi_connection is connection.connection
        assert connection.connection._connection_record.info is connection.info
        assert connection.connection._connection_record.starttime <= time.time()
        assert callable(connection.connection._close_special)


def test_listener_collection_used_by_sqlalchemy_engine():
    session = Session()
    listeners = session.dispatch.after_commit.for_modify(session.dispatch)
    event.listen(session, "after_commit", print)
    assert type(listeners) is _ListenerCollection
    assert session.dispatch.after_commit is listeners
    assert list(listeners)[-1] is print


def test_nested_transaction_used_by_sqlalchemy_sessions():
    session = Session()
    assert session.begin_nested() is session._nested_transaction
    session._nested_transaction = None
    assert not session.in_nested_transaction()


def test_app_engines_used_by_flask_extension():
    db, app = SQLAlchemy(), flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    db.init_app(app)
    assert list(db._app_engines) == [app]


def test_transaction_state_used_by_django_alias():
    wrapper = DatabaseWrapper({})
    state = {"in_atomic_block", "needs_rollback", "savepoint_ids", "atomic_blocks", "run_on_commit"}
    assert {*state, "connection", "autocommit", "run_commit_hooks_on_set_autocommit_on"} <= vars(wrapper).keys()
    assert callable(wrapper.create_cursor)
    assert callable(wrapper.run_and_clear_commit_hooks)


def test_cursor_connection_used_by_django_alias(bank):
    with psycopg.connect(bank.url) as other:
        cursor = psycopg.Cursor(bank.connection)
        cursor._conn = other
        assert cursor.connection is other


def test_generators_used_by_drivers(bank):
    async def check():
        async with await psycopg.AsyncConnection.connect(bank.url) as native, native.lock:
            native.pgconn.send_query(b"SELECT 1; TABLE wallets")
            return await native.wait(psycopg.generators.execute(native.pgconn))

    assert [result.ntuples for result in asyncio.run(check())] == [1, 3]
