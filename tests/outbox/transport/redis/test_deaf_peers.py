"""A Redis peer that stays connected and never answers is dropped and replaced."""

from __future__ import annotations

from contextlib import closing

import pytest

from outbox.errors import TransportUnavailable
from outbox.transport.queue.listeners import ListenerPool
from outbox.transport.redis.connect import connect
from outbox.transport.redis.servers import run_command
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


def test_deaf_listener_is_replaced_with_one_warning(redis_url, prefix, monkeypatch, caplog):
    monkeypatch.setattr("outbox.transport.redis.servers._RESUBSCRIBE_SECONDS", 0)
    channel = f"{prefix}wake"
    with Proxy(port_of(redis_url)) as proxy, closing(connect(through(proxy, redis_url), timeout_seconds=30)) as server:
        pool = ListenerPool(server)
        with closing(pool.acquire()) as listener:
            pool.wait(listener, [channel], 0)
            for outages in (1, 2):
                proxy.forget()
                pool.wait(listener, [channel], 0)
                pool.wait(listener, [channel], 0)
                assert [each.action for each in caplog.records] == ["deaf"] * outages
            with closing(connect(redis_url, timeout_seconds=30)) as publisher:
                run_command(publisher, "", (b"PUBLISH", channel, ""))
            eventually(lambda: listener.wait(0.05))


def test_one_timeout_replaces_every_idle_connection(redis_url):
    with Proxy(port_of(redis_url)) as proxy, closing(connect(through(proxy, redis_url), timeout_seconds=1)) as server:
        with closing(server.channels()) as holder:  # takes a connection, so that the pool opens a second
            holder.ping()
            run_command(server, "", (b"PING",))
        for connection in server._client.connection_pool._available_connections:
            connection.connect()
        proxy.forget()
        with pytest.raises(TransportUnavailable):
            run_command(server, "", (b"PING",))
        with closing(server.channels()) as holder:
            holder.ping()
            assert run_command(server, "", (b"PING",))
