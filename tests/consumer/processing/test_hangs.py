"""A worker replaces a PostgreSQL connection that stops answering, on its own engine and on each driver."""

import asyncio
import threading
import time
from contextlib import ExitStack, closing, nullcontext

import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy import text

from consumer import Consumer, Execute
from consumer.processing.lending.watches import AsyncpgWatch
from outbox.postgres import watchdog
from tests.consumer.processing.test_barrier import System, process_group
from tests.consumer.processing.test_barrier import server as server
from tests.support.committing_service import DRIVERS, CommittingService
from tests.support.proxy import Proxy, port_of, through
from tests.support.restore import records
from tests.support.waiting import eventually
from tests.support.watchdog import questions as questions

ADD_EFFECT = text("INSERT INTO effects (number) VALUES (:n)")
pytestmark = [pytest.mark.long, pytest.mark.xdist_group("hangs")]
#: psycopg prepares a statement in its sixth execution, and asyncpg in its first.
each_preparing_execution = pytest.mark.parametrize(
    ("system", "execution"), [("own", 6), ("psycopg", 6), ("asyncpg", 1)], indirect=["system"]
)


@pytest.fixture(params=["own", *DRIVERS])
def system(request, server, redis_url, prefix):
    """Its `proxy` carries the connection of the handler, which calls `first` before its effect."""
    with ExitStack() as stack:
        made = System(server.start(), redis_url, prefix, stack)
        made.query("TRUNCATE effects, dead_letters, message_failures")
        made.proxy = stack.enter_context(Proxy(port_of(made.url)))
        made.first, made.service, url = lambda session: None, None, through(made.proxy, made.url)

        def apply(event, session):
            made.calls.append(event.payload)
            made.first(session)
            session.execute(ADD_EFFECT, {"n": event.payload})

        if request.param == "django":
            request.getfixturevalue("django_database_url")
        if request.param == "own":
            made.url, made.consumer = url, Consumer("ledger", topics=["payments"])
            made.consumer.on("paid")(apply)
        else:
            made.service = stack.enter_context(closing(CommittingService(request.param, url)))
            made.consumer = Consumer("ledger", topics=["payments"], database=made.service.database)
            made.consumer.on("paid")(made.service.handler(apply))
        yield made


def process_until(system, worker, *effects):
    while system.pending() or system.effects() != list(effects):
        assert len(system.calls) < 10
        system.query("UPDATE message_failures SET next_attempt_at = now()")
        process_group(worker)


def check_connections_before_use(service):
    if service.driver == "django":
        from django.db import connections

        connections[service.database].health_check_enabled = True
    else:
        engine = service.database.kw["bind"]
        getattr(engine, "sync_engine", engine).pool._pre_ping = True


@pytest.mark.parametrize("pre_ping", [False, True])
def test_an_idle_connection_was_forgotten(system, questions, caplog, pre_ping):
    worker = system.worker()
    if pre_ping and system.service:
        check_connections_before_use(system.service)
    system.publish(1)
    process_until(system, worker, 1)
    system.proxy.deafen()
    system.publish(2)
    process_until(system, worker, 1, 2)
    assert system.calls == [1, 2]
    assert records(caplog, "connection_dropped")


def test_the_connection_is_forgotten_during_the_handler(system, questions, caplog):
    worker = system.worker()
    system.first = lambda session: len(system.calls) == 1 and (session.execute(text("SELECT 1")), system.proxy.deafen())
    system.publish(1)
    process_until(system, worker, 1)
    assert system.calls == [1, 1]
    assert records(caplog, "connection_dropped")


def before_request(proxy, pattern, action):
    """Call `action` before forwarding a chunk that contains `pattern`. It blocks only that connection."""

    def cut_point(data):
        if pattern in data:
            action()

    proxy._cut_point = cut_point


@pytest.mark.parametrize("lost", ["request", "reply"])
@each_preparing_execution
def test_the_connection_is_forgotten_after_a_preparation(system, execution, lost, questions, caplog):
    def repeat(session):
        if len(system.calls) == 1:
            for value in [""] * (execution - 1) + ["the last execution"]:
                session.execute(text("SELECT length(:value)"), {"value": value})

    def deafen():
        system.proxy.deafen()  # the chunk is still forwarded
        if lost == "request":
            finished.wait()

    finished = threading.Event()
    worker, system.first = system.worker(), repeat
    before_request(system.proxy, b"the last execution", deafen)
    system.publish(1)
    try:
        process_until(system, worker, 1)
    finally:
        finished.set()
    assert system.calls == [1, 1]
    assert records(caplog, "connection_dropped")


@each_preparing_execution
def test_a_slow_execution_after_a_preparation_continues(system, execution, questions, caplog):
    def repeat(session):
        for seconds in [0.0] * (execution - 1) + [3.0]:
            session.execute(text("SELECT pg_sleep(:seconds)"), {"seconds": seconds})

    worker, system.first = system.worker(), repeat
    system.publish(1)
    process_until(system, worker, 1)
    assert system.calls == [1]
    assert questions
    assert not records(caplog, "connection_dropped")


@pytest.mark.parametrize("system", ["asyncpg"], indirect=True)
def test_an_execution_in_transit_after_a_slow_preparation_continues(system, questions, caplog):
    """The backend awaits its client, and its state is as old as the preparation, which has waited for a lock."""

    def read(session):
        if len(system.calls) == 1:
            holder.execute("LOCK TABLE effects")
            threading.Timer(3, holder.rollback).start()
            session.execute(text("SELECT length(:value) FROM effects"), {"value": "a slow link"})

    with psycopg.connect(system.url) as holder:
        worker, system.first = system.worker(), read
        before_request(system.proxy, b"a slow link", lambda: time.sleep(1))  # half the time allowed for transit
        system.publish(1)
        process_until(system, worker, 1)
    assert system.calls == [1]
    assert not records(caplog, "connection_dropped")


@pytest.mark.parametrize("system", ["psycopg"], indirect=True)
def test_a_stream_with_a_slow_row_factory_continues(system, questions, caplog):
    def make_row(values):
        eventually(lambda: records(caplog, "handler_slow") or records(caplog, "connection_dropped"))
        return values

    def read(given):
        with given.database.begin() as session:
            cursor = session.connection().connection.cursor(row_factory=lambda _cursor: make_row)
            assert len(list(cursor.stream("SELECT generate_series(1, 3)"))) == 3

    worker, system.first = system.worker(), read
    system.publish(1)
    process_until(system, worker, 1)
    assert system.calls == [1]
    assert not records(caplog, "connection_dropped")


@pytest.mark.parametrize("can_ask", [True, False])
def test_a_slow_statement_of_the_handler_continues(system, questions, caplog, monkeypatch, can_ask):
    def refuse(*_):
        raise sqlalchemy.exc.TimeoutError

    def slow(session):
        with monkeypatch.context() as patch:
            if not can_ask:
                patch.setattr(watchdog.Watch, "connect_again", refuse)
                patch.setattr(watchdog, "_DEADLINE_TICKS", 20)
            session.execute(text("SELECT pg_sleep(3)"))

    worker, system.first = system.worker(), slow
    system.publish(1)
    process_until(system, worker, 1)
    assert system.calls == [1]
    assert questions or not can_ask
    assert not records(caplog, "connection_dropped")


@pytest.mark.parametrize("system", ["own", "psycopg", "psycopg2"], indirect=True)
def test_parameters_that_are_generated_slowly_are_not_a_hang(system, questions):
    def numbers():
        yield [7]
        time.sleep(3)
        yield [8]

    def insert(given):
        with given.database.begin() if system.service else nullcontext(given) as session:
            session.connection().connection.cursor().executemany("INSERT INTO effects (number) VALUES (%s)", numbers())

    worker, system.first = system.worker(), insert
    system.publish(1)
    process_until(system, worker, 7, 8, 1)
    assert system.calls == [1]


def test_a_slow_upload_of_the_handler_continues(system, questions, monkeypatch):
    def upload(session):
        system.proxy.request_bytes_per_second = 25_000
        session.execute(text("SELECT length(:value)"), {"value": "x" * 60_000})

    monkeypatch.setattr(watchdog, "_TRANSIT_TICKS", 10)
    worker, system.first = system.worker(), upload
    system.publish(1)
    process_until(system, worker, 1)
    assert system.calls == [1]
    assert questions


@pytest.mark.parametrize("system", ["own"], indirect=True)
def test_a_slow_upload_that_travels_with_the_commit_continues(system, questions, monkeypatch):
    system.consumer = Consumer("ledger", topics=["payments"])

    @system.consumer.on("paid", raw=True)
    def apply(event, connection):
        system.calls.append(event.payload)
        system.proxy.request_bytes_per_second = 25_000
        return Execute("INSERT INTO effects (number) VALUES (length(%s))", ["x" * 60_000])

    monkeypatch.setattr(watchdog, "_TRANSIT_TICKS", 10)
    worker = system.worker()
    system.publish(1)
    process_until(system, worker, 60_000)
    assert system.calls == [1]


@pytest.mark.parametrize("system", ["own"], indirect=True)
def test_an_async_handler_leaves_its_connection_watched(system, questions):
    system.consumer = Consumer("ledger", topics=["payments"])

    @system.consumer.on("paid")
    async def apply(event, session):
        system.calls.append(event.payload)
        if system.calls == [1, 2]:
            system.proxy.deafen()
        await session.execute(ADD_EFFECT, {"n": event.payload})

    worker = system.worker()
    for effects in [1], [1, 2]:
        system.publish(effects[-1])
        process_until(system, worker, *effects)
    assert system.calls == [1, 2, 2]


def test_a_blocked_event_loop_is_not_a_hang(database_url, questions):
    async def query():
        connection = await asyncpg.connect(database_url.partition("?")[0])
        with AsyncpgWatch(connection):
            await connection.execute("SELECT 1")
            time.sleep(3)  # as if another task ran between the reply and this task
        assert await connection.fetchval("SELECT 2") == 2
        await connection.close()

    asyncio.run(query())
