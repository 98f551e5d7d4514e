"""A connection that does not answer is dropped, and a statement that is only slow is not."""

import gc
import signal
import socket
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from types import SimpleNamespace

import psycopg
import psycopg2
import pytest

from consumer.processing.lending.watches import Psycopg2Watch
from outbox.postgres import connections, watchdog
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import RelayHarness
from tests.support.restore import records
from tests.support.waiting import eventually
from tests.support.watchdog import questions as questions

LOCK = "SELECT pg_advisory_xact_lock(1)"


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def proxy(request, stack, database_url):
    """Has the attribute `url`. With the parameter "pooled", it leads to PgBouncer."""
    url = database_url
    if getattr(request, "param", None) == "pooled":
        url = request.getfixturevalue("own_bouncer")(url).through(url)
    proxy = stack.enter_context(Proxy(port_of(url)))
    proxy.url = through(proxy, url)
    return proxy


def watched(stack, url, **options):
    connection = stack.enter_context(closing(connections.connect(url, "test")))
    watchdog.watch(connection, **options)
    return connection


def block(stack, database_url, connection):
    """Make `connection` wait for a lock. Return the statement's future, and a function that releases the lock."""
    pool = stack.enter_context(ThreadPoolExecutor(1))
    holder = stack.enter_context(closing(psycopg.connect(database_url)))
    holder.execute(LOCK)
    return pool.submit(connection.execute, LOCK), holder.rollback


def refuse_questions(monkeypatch):
    """Make the server refuse the watchdog's login, as it does at max_connections. Return a list of the attempts."""
    attempts, parameters = [], watchdog.Watch.parameters
    monkeypatch.setattr(watchdog, "_DEADLINE_TICKS", 3)
    monkeypatch.setattr(watchdog.Watch, "parameters", lambda w: attempts.append(w) or parameters(w) | {"user": "none"})
    return attempts


@pytest.mark.long
@pytest.mark.parametrize("proxy", ["direct", "pooled"], indirect=True)
def test_a_connection_that_a_proxy_has_forgotten_is_dropped(stack, proxy, questions, caplog):
    connection = watched(stack, proxy.url, has_deadline=False)
    proxy.deafen()
    with pytest.raises(psycopg.OperationalError):
        connection.execute("SELECT 1")
    [warning] = records(caplog, "connection_dropped")
    assert "the server is not executing its statement" in warning.getMessage()


@pytest.mark.long
def test_the_backend_of_a_dropped_connection_releases_its_locks(stack, proxy, database_url, questions, monkeypatch):
    connection, finish = watched(stack, proxy.url), proxy._finish
    connection.execute(LOCK)
    proxy.deafen()
    monkeypatch.setattr(proxy, "_finish", lambda link: link.half_open or finish(link))  # the server sees no close
    with pytest.raises(psycopg.OperationalError):
        connection.execute("SELECT 1")
    with psycopg.connect(database_url, autocommit=True) as other:
        eventually(lambda: other.execute("SELECT pg_try_advisory_xact_lock(1)").fetchone()[0])


@pytest.mark.long
@pytest.mark.parametrize("proxy", ["direct", "pooled"], indirect=True)
def test_a_statement_that_waits_for_a_lock_continues(stack, proxy, database_url, questions, caplog):
    statement, release = block(stack, database_url, watched(stack, proxy.url))
    eventually(lambda: len(questions) >= 15 or statement.done())  # longer than the time allowed for transit
    release()
    assert statement.result().rowcount == 1
    assert not records(caplog, "connection_dropped")


@pytest.mark.long
def test_a_statement_that_queued_in_a_pooler_continues(stack, database_url, own_bouncer, questions, monkeypatch):
    monkeypatch.setattr(watchdog, "_TRANSIT_TICKS", 5)
    url = own_bouncer(database_url, pool_size=2).through(database_url)
    others = [stack.enter_context(closing(psycopg.connect(url))) for _ in range(2)]
    for other in others:
        other.execute("SELECT 1")  # its transaction keeps a backend
    statement, release = block(stack, database_url, watched(stack, url))
    time.sleep(1)  # longer than the time allowed for transit
    for other in others:
        other.rollback()
    eventually(lambda: len(questions) >= 3 or statement.done())
    release()
    assert statement.result().rowcount == 1


@pytest.mark.long
def test_a_connection_that_stops_while_it_sends_is_dropped(stack, proxy, questions, caplog):
    def deafen(_number):
        proxy.deafen()  # the chunk is still forwarded

    connection = watched(stack, proxy.url)
    proxy.cut_at(b"halfway", deafen)
    with pytest.raises(psycopg.OperationalError):
        connection.cursor().executemany("SELECT length(%s)", [["start"], ["halfway"], *[["x" * 1000]] * 1000])
    assert records(caplog, "connection_dropped")


@pytest.mark.long
def test_a_connection_that_stops_while_it_receives_is_dropped(stack, proxy, questions):
    connection = watched(stack, proxy.url)
    proxy.stall_replies_at = b"x" * 100
    with pytest.raises(psycopg.OperationalError):
        connection.execute("SELECT repeat('x', 1000) FROM generate_series(1, 50000)")


@pytest.mark.long
def test_a_large_result_that_arrives_slowly_continues(stack, proxy, questions):
    connection, proxy.delay_seconds = watched(stack, proxy.url), 0.005
    assert connection.execute("SELECT repeat('x', 1000) FROM generate_series(1, 50000)").rowcount == 50000


@pytest.mark.long
@pytest.mark.parametrize("proxy", ["direct", "pooled"], indirect=True)
@pytest.mark.parametrize("cursor", [psycopg.Cursor, psycopg.ClientCursor])
def test_a_slow_upload_is_reported_once_and_continues(stack, proxy, questions, monkeypatch, caplog, cursor):
    monkeypatch.setattr(watchdog, "_TRANSIT_TICKS", 10)
    connection, proxy.request_bytes_per_second = watched(stack, proxy.url, has_deadline=False), 15_000
    assert cursor(connection).execute("SELECT length(%s)", ["x" * 60_000]).fetchone() == (60_000,)
    assert not records(caplog, "connection_dropped")
    assert len(records(caplog, "handler_slow")) == 1


@pytest.mark.long
@pytest.mark.parametrize("proxy", ["pooled"], indirect=True)
def test_the_slow_end_of_a_long_copy_continues(stack, proxy, questions, monkeypatch):
    monkeypatch.setattr(watchdog, "_TRANSIT_TICKS", 10)
    connection = watched(stack, proxy.url, has_deadline=False)
    connection.execute("""
        CREATE TABLE loaded (n int);
        CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1.5); RETURN NULL; END';
        CREATE TRIGGER slow AFTER INSERT ON loaded EXECUTE FUNCTION slow()
    """)
    with connection.cursor().copy("COPY loaded FROM STDIN") as copy:
        copy.write_row([1])
        time.sleep(1.5)  # longer than the time allowed for transit
    assert connection.execute("SELECT n FROM loaded").fetchall() == [(1,)]
    assert questions


@pytest.mark.long
def test_an_export_that_the_application_reads_slowly_continues(stack, proxy, questions, monkeypatch, caplog):
    class SlowFile:
        def write(self, _row):
            eventually(lambda: records(caplog, "handler_slow") or records(caplog, "connection_dropped"))

    monkeypatch.setattr(watchdog, "_TRANSIT_TICKS", 10)
    connection = stack.enter_context(closing(psycopg2.connect(proxy.url)))
    with Psycopg2Watch(connection, has_deadline=False):
        connection.cursor().copy_expert("COPY (SELECT generate_series(1, 3)) TO STDOUT", SlowFile())
    assert not records(caplog, "connection_dropped")


@pytest.mark.long
def test_a_large_request_is_dropped_only_when_its_backend_is_gone(stack, proxy, database_url, questions, caplog):
    connection, pool = watched(stack, proxy.url, has_deadline=False), stack.enter_context(ThreadPoolExecutor(1))
    [pid] = connection.execute("SELECT pg_backend_pid()").fetchone()
    proxy.deafen()
    statement = pool.submit(connection.execute, "SELECT %s", ["x" * 20_000])
    eventually(lambda: records(caplog, "handler_slow") or statement.done())
    asked = len(questions)
    eventually(lambda: len(questions) > asked + 1 or statement.done())
    assert not statement.done()
    with psycopg.connect(database_url) as other:
        other.execute("SELECT pg_terminate_backend(%s)", [pid])
    assert isinstance(statement.exception(30), psycopg.OperationalError)
    assert len(records(caplog, "handler_slow")) == 1


def test_a_large_request_is_not_small_while_the_kernel_holds_it(stack):
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
    client = stack.enter_context(socket.create_connection(listener.getsockname()))
    watch = watchdog.Watch(client, has_deadline=False)
    with watch:
        client.sendall(b"x" * 100)
        assert watch.is_small_and_unanswered()
    with watch:
        client.sendall(b"x" * 8100)  # the request continues
        assert not watch.is_small_and_unanswered()


@pytest.mark.long
def test_a_default_role_does_not_hide_the_backend(stack, own_postgres, questions):
    server = own_postgres()
    with psycopg.connect(server.url) as admin:
        admin.execute(
            "CREATE ROLE owner; CREATE ROLE app LOGIN PASSWORD 'a' IN ROLE owner; ALTER ROLE app SET role owner"
        )
    connection = stack.enter_context(closing(psycopg.connect(server.url, user="app", password="a")))
    watchdog.watch(connection)
    statement, release = block(stack, server.url, connection)
    eventually(lambda: questions)
    release()
    assert statement.result().rowcount == 1


@pytest.mark.long
def test_a_frozen_server_ends_even_a_handlers_statement(stack, own_postgres, questions, monkeypatch, caplog):
    monkeypatch.setattr(watchdog, "_DEADLINE_TICKS", 3)
    server = own_postgres()
    connection = watched(stack, server.url, has_deadline=False)
    server.pause()
    stack.callback(server.resume)
    with pytest.raises(psycopg.OperationalError):
        connection.execute("SELECT 1")
    assert len(records(caplog, "connection_dropped")) == 1


def test_our_statement_has_a_deadline_if_the_server_cannot_be_asked(stack, database_url, questions, monkeypatch):
    refuse_questions(monkeypatch)
    statement, _ = block(stack, database_url, watched(stack, database_url))
    assert isinstance(statement.exception(30), psycopg.OperationalError)


@pytest.mark.long
def test_a_handlers_statement_continues_if_the_server_cannot_be_asked(stack, database_url, questions, monkeypatch):
    attempts = refuse_questions(monkeypatch)
    statement, release = block(stack, database_url, watched(stack, database_url, has_deadline=False))
    eventually(lambda: len(attempts) >= 5 or statement.done())
    release()
    assert statement.result().rowcount == 1


def test_the_thread_stays_between_statements_and_ends_after_the_last(monkeypatch):
    started = []
    ticks = []

    class Ticking(threading.Event):
        def wait(self, _seconds):
            ticks.append(len(started))
            with watch:  # a statement that ends between two ticks
                pass

    watch = watchdog.Watch(None)
    private = watchdog._Watchdog()
    private.start = lambda: started.append(True)
    monkeypatch.setattr(watchdog, "_watchdog", private)
    monkeypatch.setattr(watchdog, "threading", SimpleNamespace(Event=Ticking))
    with watch:
        pass
    private._run()
    assert ticks == [1] * watchdog._LINGER_TICKS
    with watch:
        assert len(started) == 2


def test_a_watched_connection_is_closed_with_its_last_reference(database_url):
    connection = psycopg.connect(database_url)
    watchdog.watch(connection)
    connection.execute("SELECT 1")
    reference = weakref.ref(connection)
    gc.disable()
    try:
        with pytest.warns(ResourceWarning):
            del connection
        assert reference() is None
    finally:
        gc.enable()


@pytest.mark.long
def test_a_relay_replaces_its_connection(stack, proxy, database_url, redis_url, prefix, questions, caplog):
    harness = stack.enter_context(RelayHarness(database_url, redis_url, prefix))
    relay, pool = harness.relay(database_url=proxy.url), stack.enter_context(ThreadPoolExecutor(1))
    pool.submit(relay.run)
    stack.callback(relay.stop)
    before = harness.write()
    eventually(lambda: harness.ids() == before)
    proxy.deafen()
    after = harness.write()
    eventually(lambda: set(harness.ids()) == {*before, *after})
    assert len(records(caplog, "connection_dropped")) == 1


@pytest.mark.long
def test_a_relay_stops_on_sigterm_while_postgresql_is_deaf(stack, proxy, database_url, redis_url, prefix, tmp_path):
    harness = stack.enter_context(RelayHarness(database_url, redis_url, prefix))
    relay = harness.start(log=tmp_path / "log", DATABASE_URL=proxy.url)
    harness.write()
    eventually(harness.ids)
    requests, proxy.drop_replies = [], True
    proxy.cut_at(b"", requests.append)
    eventually(lambda: requests)
    relay.send_signal(signal.SIGTERM)
    assert relay.wait(60) == 0
    assert "this process is stopping" in (tmp_path / "log").read_text()
