"""The connection of a `delay` that commits at once behaves as one of the application's engine."""

import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from consumer import Consumer
from outbox.embedded import PostgresServer
from outbox.postgres import schema
from pytest_outbox import missing, started
from tests.support.drivers import dialect
from tests.support.paths import ROOT
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

#: A call that waits for this pool outlasts its test.
ONE_CONNECTION = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 3600}
SELECT = sa.text("SELECT 1")
TENANT = {"schema_translate_map": {"public": "tenant"}}


class Shop:
    """An application with one task. It notes every connection that its engine opens."""

    def __init__(self, url, **options):
        self.engine = sa.create_engine(url, **options)
        self.session = scoped_session(sessionmaker(self.engine))
        self.mail = Consumer("shop", queues=["work"], database=self.session).task(type="mail")(lambda: None)
        self.opened = []
        self.listen("connect", lambda connection, _: self.opened.append(connection))

    def listen(self, name, listener):
        sa.event.listen(self.engine, name, listener)

    def open_connections(self):
        return sum(not connection.closed for connection in self.opened)


@pytest.fixture
def new_shop(database_url):
    shops = []

    def create(url=database_url, driver="psycopg", **options):
        url = sa.make_url(dialect(url)).set(drivername=f"postgresql+{driver}")
        shops.append(Shop(url, **options))
        return shops[-1]

    yield create
    for shop in shops:
        shop.session.remove()
        shop.engine.dispose()


def jobs(url, table="outbox"):
    with psycopg.connect(url) as connection:
        return connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0]  # noqa: S608 - constant names


def test_free_pool_supplies_the_connection(new_shop, database_url):
    shop = new_shop(**ONE_CONNECTION)
    shop.mail.delay()
    shop.mail.delay()
    shop.session.execute(SELECT)
    assert (jobs(database_url), len(shop.opened), shop.engine.pool.checkedout()) == (2, 1, 1)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_full_pool_is_neither_awaited_nor_changed(new_shop, database_url, driver):
    shop = new_shop(driver=driver, **ONE_CONNECTION)
    shop.session.execute(SELECT)
    status = shop.engine.pool.status()
    shop.mail.delay()
    shop.mail.delay()
    assert (jobs(database_url), len(shop.opened), shop.open_connections()) == (2, 3, 1)
    assert (shop.engine.pool.status(), shop.engine.pool.timeout()) == (status, 3600)


def test_last_connection_is_taken_just_before_the_checkout(new_shop, database_url, monkeypatch):
    shop = new_shop(**ONE_CONNECTION)
    queue = shop.engine.pool._pool
    shop.engine.connect().close()
    rivals = []

    def get_after_a_rival(*arguments, **options):
        monkeypatch.undo()
        rivals.append(shop.engine.connect())
        return queue.get(*arguments, **options)

    monkeypatch.setattr(queue, "get", get_after_a_rival)
    shop.mail.delay()
    rivals.pop().close()
    assert jobs(database_url) == 1


@pytest.mark.parametrize("is_full", [False, True])
def test_listeners_run_as_for_any_connection(new_shop, database_url, is_full):
    shop = new_shop(pool_size=1, max_overflow=0 if is_full else 1)
    events = []
    for name in "first_connect", "connect", "checkout", "commit", "reset", "checkin", "close":
        shop.listen(name, lambda *_, name=name: events.append(name))
    shop.listen("engine_connect", lambda connection: connection.execute(SELECT))
    shop.listen("before_cursor_execute", lambda *arguments: events.append(arguments[2].split()[0]))
    with shop.engine.connect():
        events.clear()
        shop.mail.delay()
        assert events[:7] == ["connect", "checkout", "SELECT", "INSERT", "commit", "reset", "checkin"]
        assert events[7:] == (["close"] if is_full else [])
    assert jobs(database_url) == 1


class CustomPool(sa.QueuePool):
    def _do_return_conn(self, record):
        assert record.info.pop("is_counted")
        super()._do_return_conn(record)

    def _do_get(self):
        record = super()._do_get()
        record.info["is_counted"] = True
        return record


@pytest.mark.parametrize("kind", [sa.NullPool, sa.StaticPool, sa.SingletonThreadPool, sa.AssertionPool, CustomPool])
def test_other_pools_keep_the_callers_transaction(new_shop, database_url, kind):
    shop = new_shop(poolclass=kind)
    began = shop.session.scalar(sa.text("SELECT now()"))
    shop.mail.delay()
    assert shop.session.scalar(sa.text("SELECT now()")) == began
    assert (jobs(database_url), shop.open_connections()) == (1, 1)


@pytest.mark.long
def test_burst_on_a_full_pool_opens_two_connections_at_most(new_shop, database_url):
    shop = new_shop(**ONE_CONNECTION)
    shop.session.execute(SELECT)
    counts = []
    pair = threading.Barrier(2, timeout=60)
    shop.listen("checkout", lambda *_: (pair.wait(), counts.append(shop.open_connections())))
    with ThreadPoolExecutor(12) as threads:
        list(threads.map(lambda _: shop.mail.delay(), range(12)))
    assert (jobs(database_url), max(counts), shop.open_connections()) == (12, 3, 1)


@pytest.mark.parametrize("is_full", [False, True])
def test_failed_connections_use_up_nothing(new_shop, database_url, is_full):
    shop = new_shop(pool_size=1, max_overflow=0 if is_full else 1)
    shop.session.execute(SELECT)
    status = shop.engine.pool.status()

    def refuse(*_):
        raise psycopg.OperationalError("too many clients")

    shop.listen("do_connect", refuse)
    for _ in range(3):
        with pytest.raises(sa.exc.OperationalError):
            shop.mail.delay()
    assert shop.engine.pool.status() == status
    sa.event.remove(shop.engine, "do_connect", refuse)
    shop.mail.delay()
    assert jobs(database_url) == 1


@pytest.mark.parametrize("is_full", [False, True])
def test_no_connection_idles_beside_the_applications(new_shop, database_url, is_full):
    """A firewall would drop such a connection, although the application keeps its own in use."""
    shop = new_shop(**ONE_CONNECTION)
    if is_full:
        shop.session.execute(SELECT)
    shop.mail.delay()
    own = shop.session.connection().connection.dbapi_connection
    assert [connection for connection in shop.opened if not connection.closed] == [own]


def test_recycling_replaces_a_silently_dropped_connection(new_shop, database_url):
    with Proxy(port_of(database_url)) as proxy:
        shop = new_shop(through(proxy, database_url), pool_recycle=0)
        shop.mail.delay()
        proxy.deafen()
        shop.mail.delay()
    assert jobs(database_url) == 2


@pytest.mark.long
def test_server_restart_fails_neither_delay_nor_the_next_query(new_shop):
    with started(PostgresServer) as server:
        schema.upgrade(server.url, "outbox")
        for pre_ping in False, True:
            shop = new_shop(server.url, pool_pre_ping=pre_ping)
            with shop.engine.connect(), shop.engine.connect(), shop.engine.connect():
                shop.mail.delay()
            server.restart()
            shop.mail.delay()
            shop.session.execute(SELECT)
            shop.session.remove()
        assert jobs(server.url) == 4


def test_disposal_closes_every_connection(new_shop, database_url):
    shop = new_shop()
    for _ in range(2):
        shop.mail.delay()
        assert shop.engine.pool.checkedin() == 1
        shop.engine.dispose()
        assert shop.open_connections() == 0
    assert jobs(database_url) == 2


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_child_is_forked_while_both_extra_connections_are_in_use(new_shop, database_url):
    shop = new_shop(**ONE_CONNECTION)
    held = shop.engine.connect()
    parent = os.getpid()
    forked = threading.Event()
    shop.listen("checkout", lambda *_: os.getpid() == parent and forked.wait(60))
    with ThreadPoolExecutor(2) as threads:
        calls = [threads.submit(shop.mail.delay) for _ in range(2)]
        eventually(lambda: shop.open_connections() == 3)
        if not (child := os.fork()):
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(30)
                shop.engine.dispose(close=False)
                shop.mail.delay()
                shop.session.execute(SELECT)
                shop.mail.delay()
            finally:
                os._exit(0)
        forked.set()
        os.waitpid(child, 0)
    for call in calls:
        call.result()
    held.execute(SELECT)
    held.close()
    assert jobs(database_url) == 4


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("disposes", [False, True])
def test_forked_child_does_not_use_its_parents_connection(new_shop, database_url, disposes):
    shop = new_shop(pool_pre_ping=True)
    shop.mail.delay()
    if not (child := os.fork()):
        opened = 0
        try:
            if disposes:
                shop.engine.dispose(close=False)
            shop.mail.delay()
            shop.mail.delay()
            opened = len(shop.opened) - 1
        finally:
            os._exit(opened)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == (1 if disposes else 2)
    shop.mail.delay()
    assert (jobs(database_url), len(shop.opened)) == (4, 1)


GREENLETS = """
import sys
import consumer.handlers
from gevent import monkey
monkey.patch_all()
import gevent, sqlalchemy as sa
from sqlalchemy.orm import scoped_session, sessionmaker

engine = sa.create_engine(sys.argv[1], pool_size=3, max_overflow=0)
sa.event.listen(engine, "checkout", lambda *_: gevent.sleep(0.001))
session = scoped_session(sessionmaker(engine))
mail = consumer.Consumer("shop", queues=["work"], database=session).task(type="mail")(lambda: None)

def request():
    session.execute(sa.text("SELECT 1"))
    mail.delay()
    session.remove()

gevent.joinall([gevent.spawn(request) for _ in range(12)], raise_error=True)
"""


@pytest.mark.long
def test_greenlets_take_turns_if_gevent_patches_after_the_import(database_url):
    if not find_spec("gevent"):
        missing("no gevent")
    subprocess.run([sys.executable, "-c", GREENLETS, dialect(database_url)], cwd=ROOT, check=True, timeout=60)
    assert jobs(database_url) == 12


@pytest.mark.long
def test_schema_translate_map_of_the_caller_applies(new_shop, database_url):
    schema.upgrade(database_url, "outbox", schema="tenant")
    shops = [new_shop(execution_options=TENANT, **ONE_CONNECTION)]
    if hasattr(Session(), "execution_options"):  # since SQLAlchemy 2.1
        shops.append(new_shop(**ONE_CONNECTION))
        shops[-1].session.configure(execution_options=TENANT)
    for shop in shops:
        shop.mail.delay()
        shop.session.execute(SELECT)
        shop.mail.delay()
    for overflow in 0, 1:
        shop = new_shop(pool_size=1, max_overflow=overflow)
        shop.session.connection(execution_options=TENANT)
        shop.mail.delay()
        sa.event.listen(shop.session(), "after_commit", lambda _, shop=shop: shop.mail.delay())
        shop.session.commit()
    assert (jobs(database_url), jobs(database_url, "tenant.outbox")) == (0, 2 * len(shops) + 4)
    shop.mail.delay()  # a connection's map ends with its transaction
    assert jobs(database_url) == 1
