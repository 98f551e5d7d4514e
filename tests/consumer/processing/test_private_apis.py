"""Undocumented library attributes that the packages depend on. Each test names the module to update if it fails."""

import asyncio
import json
import logging
from contextlib import closing
from unittest.mock import Mock

import psycopg
import sqlalchemy
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.transaction import Atomic
from sqlalchemy.event.attr import _ListenerCollection
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from consumer.processing.aio.event_loop import has_ready_callbacks


def test_psycopg_lock_used_by_driver_lock(database_url: str) -> None:
    with psycopg.connect(database_url) as connection:
        assert [connection.lock.locked() for _ in connection.cursor().stream("SELECT 1")] == [True]
        assert not connection.lock.locked()


def test_psycopg_wait_used_by_watchdog(database_url: str) -> None:
    with psycopg.connect(database_url) as connection:
        connection.wait = wait = Mock(wraps=connection.wait)
        for round_trip in (lambda: connection.execute("SELECT 1"), connection.commit):
            wait.reset_mock()
            round_trip()
            wait.assert_called()


def test_logging_internals_used_by_timeouts() -> None:
    handler = logging.Handler()
    assert handler in [reference() for reference in vars(logging)["_handlerList"]]
    for lock in (vars(logging)["_lock"], vars(handler)["lock"]):
        with lock:
            assert lock._is_owned()
        assert not lock._is_owned()


def test_sqlalchemy_json_serializer_used_by_engine_settings() -> None:
    engine = sqlalchemy.create_engine("postgresql+psycopg://", json_serializer=json.dumps)
    assert vars(engine.dialect)["_json_serializer"] is json.dumps


def test_sqlalchemy_dispatch_used_by_sessions() -> None:
    session = Session()
    calls: list[Session] = []
    assert not session.dispatch.after_commit
    sqlalchemy.event.listen(session, "after_commit", lambda committed: calls.append(committed))
    assert session.dispatch.after_commit
    session.dispatch.after_commit(session)
    assert calls == [session]


def test_sqlalchemy_listener_collection_used_by_sessions() -> None:
    def listener(_: Session) -> None:
        pass

    session = Session()
    listeners = session.dispatch.after_commit.for_modify(session.dispatch)
    sqlalchemy.event.listen(session, "after_commit", listener)
    assert type(listeners) is _ListenerCollection
    assert session.dispatch.after_commit is listeners
    assert list(listeners) == [listener]


def test_django_run_on_commit_used_by_django_orm() -> None:
    wrapper = DatabaseWrapper({})
    wrapper.in_atomic_block = True
    wrapper.on_commit(print)
    assert [entry[1] for entry in wrapper.run_on_commit] == [print]


def test_sqlalchemy_scoped_registry_used_by_sessions_and_flask() -> None:
    scoped, session = scoped_session(sessionmaker(), scopefunc=lambda: "key"), Session()
    scoped.registry.createfunc = lambda: session
    assert scoped() is session
    assert scoped.registry.registry == {scoped.registry.scopefunc(): session}


def test_sqlalchemy_flushing_flag_used_by_drivers() -> None:
    """`drivers.flush` reads it with a default, so a rename would not raise there."""
    assert vars(Session())["_flushing"] is False


def test_django_testcase_flag_used_by_trackers() -> None:
    """`DjangoTracker` reads it with a default, so a rename would not raise there."""
    assert vars(Atomic("default", savepoint=True, durable=False))["_from_testcase"] is False


def test_asyncio_ready_queue_used_by_event_loop() -> None:
    with closing(asyncio.new_event_loop()) as loop:
        assert not has_ready_callbacks(loop)
        loop.call_soon(print)
        assert has_ready_callbacks(loop)
