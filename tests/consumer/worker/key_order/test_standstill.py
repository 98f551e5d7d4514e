"""A worker that makes no progress lets its claims, leases and lanes expire, but only if another worker is active."""

from __future__ import annotations

import threading
from contextlib import ExitStack

import pytest
import sqlalchemy

from consumer import Consumer, Order
from consumer.worker.deliveries import Deliveries
from tests.support.key_order import GROUP, TOPIC, KeyScene
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

STANDSTILL = 0.5
SETTINGS = {"claim_seconds": 0.6, "standstill_seconds": STANDSTILL, "backoff_max_seconds": 0.05}
OWNERS = "SELECT name FROM consumer_lanes JOIN consumer_workers ON owner = token"
_APPEND = (
    "INSERT INTO histories VALUES (%s, ARRAY[%s]) "
    "ON CONFLICT (key) DO UPDATE SET numbers = histories.numbers || excluded.numbers"
)

pytestmark = pytest.mark.long


@pytest.fixture
def stack(database_url, prefix):
    """Closed before the test's database and Redis keys are removed."""
    with ExitStack() as created:
        yield created


@pytest.fixture(params=[1, 4], ids=["serial", "concurrent"])
def keys(stack, database_url, redis_url, prefix, request):
    return KeyScene(stack, database_url, redis_url, prefix, request.param)


@pytest.fixture
def await_renewals(monkeypatch):
    """Return a function that waits until a worker has renewed its claims for twice the standstill time."""
    names, renew = [], Deliveries.renew_claims

    def counted(deliveries):
        names.append(deliveries._name)
        return renew(deliveries)

    def wait(name):
        wanted = names.count(name) + 2 * STANDSTILL / (SETTINGS["claim_seconds"] / 3)
        eventually(lambda: names.count(name) > wanted)

    monkeypatch.setattr(Deliveries, "renew_claims", counted)
    return wait


def run(stack, keys, name, consumer=None, **settings):
    """Run a worker in a thread until the test ends."""
    worker = keys.worker(consumer, process_name=name, **SETTINGS | settings)
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    stack.callback(thread.join, 30)
    stack.callback(worker.stop)
    eventually(worker.started.is_set)
    return worker


def run_until_cut_off(stack, keys, order):
    """Run a worker that loses PostgreSQL during the first of three events. Return a function that ends the outage."""
    port = port_of(keys.database_url)
    proxy = stack.enter_context(Proxy(port))
    closed = Proxy(port)
    closed.close()

    def cut_off(_event):
        keys.during = lambda _: None
        proxy.redirect(closed.port)

    keys.during = cut_off
    keys.add("a", 1, 2, 3)
    run(stack, keys, "cut-off", keys.consumer(order=order), database_url=through(proxy, keys.database_url))
    eventually(lambda: keys.calls and keys.during is not cut_off)
    return lambda: proxy.redirect(port)


def joined_consumer(engine):
    consumer = Consumer(GROUP, topics=[TOPIC], database=engine)

    @consumer.on("changed", order=Order.KEY, raw=True)
    def append(event, connection):
        connection.execute(_APPEND, (event.key, event.payload))

    return consumer


def suspensions(caplog):
    return sum(getattr(record, "action", None) == "renewal_suspended" for record in caplog.records)


def test_peer_takes_the_lane_of_a_worker_that_waits_for_the_applications_pool(stack, keys, caplog):
    url = sqlalchemy.make_url(keys.database_url).set(drivername="postgresql+psycopg")
    engine = sqlalchemy.create_engine(url, pool_size=4, max_overflow=0, pool_timeout=600)
    stack.callback(engine.dispose)
    stalled = run(stack, keys, "stalled", joined_consumer(engine))
    keys.add("a", 1)
    eventually(lambda: keys.histories() and not keys.redis.xpending(keys.stream_key(), GROUP)["pending"])
    with ExitStack() as application:
        for _ in range(4):
            application.enter_context(engine.connect())
        keys.add("a", 2, 3)
        eventually(lambda: keys.redis.xpending(keys.stream_key(), GROUP)["pending"])
        peer = run(stack, keys, "peer", standstill_seconds=60)
        keys.add("a", 4)
        eventually(lambda: keys.histories() == {"a": [1, 2, 3, 4]})
        assert (keys.column(OWNERS), suspensions(caplog)) == (["peer"], 1)
        keys.add("a", 5)
    peer.stop()
    eventually(lambda: keys.column(OWNERS) == ["stalled"])
    keys.add("a", 6)
    eventually(lambda: 6 in keys.histories()["a"])
    stalled.stop()
    assert keys.histories() == {"a": [1, 2, 3, 4, 5, 6]}


@pytest.mark.parametrize(("keys", "order"), [(1, Order.KEY), (4, Order.KEY), (1, Order.ANY)], indirect=["keys"])
def test_peer_applies_the_events_of_a_worker_that_cannot_reach_postgresql(stack, keys, caplog, order):
    reconnect = run_until_cut_off(stack, keys, order)
    peer = run(stack, keys, "peer", keys.consumer(order=order), standstill_seconds=60)
    eventually(lambda: len(keys.histories().get("a", ())) >= 3 and suspensions(caplog))
    peer.stop()
    reconnect()
    keys.add("a", 4)
    eventually(lambda: 4 in keys.histories()["a"])
    history = keys.histories()["a"]
    assert (history if order is Order.KEY else sorted(history)) == [1, 2, 3, 4]


def test_only_worker_keeps_its_claims_during_an_outage(stack, keys, caplog, await_renewals):
    reconnect = run_until_cut_off(stack, keys, Order.KEY)
    await_renewals("cut-off")
    reconnect()
    eventually(lambda: keys.histories() == {"a": [1, 2, 3]})
    assert not suspensions(caplog)


def test_slow_handler_keeps_its_claims_beside_an_idle_peer(stack, keys, caplog, await_renewals):
    may_finish = threading.Event()
    keys.during = lambda _: may_finish.wait(60)
    keys.add("a", 1, 2)
    run(stack, keys, "slow")
    eventually(lambda: keys.calls)
    run(stack, keys, "idle")
    stack.callback(may_finish.set)
    await_renewals("slow")
    assert (keys.column(OWNERS), suspensions(caplog)) == (["slow"], 0)
    may_finish.set()
    eventually(lambda: keys.histories() == {"a": [1, 2]})
