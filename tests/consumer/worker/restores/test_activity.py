"""During a slow handler, a worker counts as active only while it reaches its database."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from urllib.parse import urlsplit

import pytest
import sqlalchemy

from consumer import Consumer, Order
from consumer.ledger.checkpoints import Checkpoints
from outbox.embedded import EmbeddedServerError
from outbox.errors import StaleConsumer
from outbox.transport.redis.checkpoints import CheckpointStore
from pytest_outbox import missing
from tests.support import loop_clock
from tests.support.bouncer import Bouncer
from tests.support.proxy import Proxy
from tests.support.relay_harness import TOPIC
from tests.support.restores import actions, refusal
from tests.support.waiting import eventually

TAKEOVER = 1.5


def count_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)

    def counted(*arguments):
        calls.append(threading.current_thread().name)
        return original(*arguments)

    monkeypatch.setattr(owner, name, counted)
    return lambda: calls.count("renew-checkpoints")


@contextmanager
def slow_handler(scene, *, is_async=False, database=None, **settings):
    """Yield a worker whose handler runs until the block ends. The worker's own thread does nothing meanwhile."""
    loop_clock.resume()  # the renewal thread consults the worker's timers
    consumer = Consumer("ledger", topics=[TOPIC], database=database)
    entered, may_finish = threading.Event(), threading.Event()

    def wait(event, session):
        entered.set()
        may_finish.wait()

    async def wait_async(event, session):
        entered.set()
        await asyncio.to_thread(may_finish.wait)

    consumer.on("credited", order=Order.ANY)(wait_async if is_async else wait)
    worker = scene.worker(consumer=consumer, takeover_seconds=TAKEOVER, **settings)
    scene.publish(1)
    with ThreadPoolExecutor(1) as executor:
        executor.submit(eventually, lambda: worker.run_once() or entered.is_set())
        try:
            eventually(entered.is_set)
            yield worker
        finally:
            may_finish.set()
    worker.close()


@pytest.mark.long
@pytest.mark.parametrize("mode", ["serial", "concurrent", "async", "joined", "pooled"])
def test_worker_stays_active_during_a_slow_handler(scene, monkeypatch, mode):
    touches, url = count_calls(monkeypatch, CheckpointStore, "touch"), scene.production.url
    earlier = set(threading.enumerate())
    with ExitStack() as stack:
        options = {"concurrency": 2 if mode == "concurrent" else 1, "is_async": mode == "async"}
        if mode == "joined":
            options["database"] = sqlalchemy.create_engine(url.replace("://", "+psycopg://"), pool_size=1)
            stack.callback(options["database"].dispose)
        if mode == "pooled":
            try:
                options["database_url"] = stack.enter_context(Bouncer(url)).through(url)
            except EmbeddedServerError as error:
                missing(str(error))
        stack.enter_context(slow_handler(scene, **options))
        eventually(touches)
        staging = scene.worker(scene.database())
        refusal(staging)
        scene.age()
        before = touches()
        eventually(lambda: touches() > before + 1)
        assert refusal(staging).is_copy
    eventually(lambda: "renew-checkpoints" not in {thread.name for thread in set(threading.enumerate()) - earlier})


@pytest.mark.long
def test_worker_on_a_frozen_database_is_inactive_and_keeps_its_claims(scene, monkeypatch, caplog):
    attempts, address = count_calls(monkeypatch, Checkpoints, "advance"), urlsplit(scene.production.url)
    with Proxy(address.port) as proxy:
        url = scene.production.url.replace(f":{address.port}/", f":{proxy.port}/") + "?connect_timeout=2"
        with slow_handler(scene, database_url=url, claim_seconds=0.3) as worker:
            renewals, renew = [], worker._transport.renew
            monkeypatch.setattr(worker._transport, "renew", lambda *args: (renewals.append(1), renew(*args))[1])
            eventually(attempts)
            proxy.deaf, before = True, attempts()
            eventually(lambda: attempts() > before or len(renewals) > 40)
            scene.age()
            frozen, before = scene.writers(), len(renewals)
            eventually(lambda: len(renewals) > before + 20)
            assert scene.writers() == frozen
            proxy.deaf = False
            eventually(lambda: scene.writers() != frozen)
    assert "not_renewed" not in actions(caplog)


@pytest.mark.long
@pytest.mark.parametrize("reaches_successor", [False, True])
def test_successor_takes_over_from_a_hung_worker_and_gets_its_events(scene, caplog, reaches_successor):
    """With `reaches_successor`, the hung worker's new connections lead to a database that lacks its checkpoint."""
    port = urlsplit(scene.production.url).port
    with Proxy(port) as proxy:
        url = scene.production.url.replace(f":{port}/", f":{proxy.port}/") + "?connect_timeout=2"
        with slow_handler(scene, database_url=url, claim_seconds=0.3):
            if reaches_successor:
                scene.production.db.execute("DELETE FROM consumer_checkpoints")
            else:
                proxy.deaf = True
            promoted = scene.database()
            successor = scene.worker(promoted, takeover_seconds=TAKEOVER, claim_seconds=0.3, check_seconds=0.05)
            eventually(lambda: (successor.run_once(), promoted.effects() == scene.ids)[1], ignoring=(StaleConsumer,))
            assert "database_restored" in actions(caplog)
            proxy.deaf = False
            proxy.cut()
