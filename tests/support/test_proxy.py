"""The TCP proxy that the fault tests use."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.support.proxy import Proxy
from tests.support.waiting import eventually


@pytest.fixture
def echo() -> Iterator[int]:
    """The port of a server that records each request and echoes it after ``>``."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve(connection: socket.socket) -> None:
            with connection, suppress(OSError):
                while data := connection.recv(1000):
                    received.append(data)
                    connection.sendall(b">" + data)

        def accept() -> None:
            with suppress(OSError):
                while True:
                    threading.Thread(target=serve, args=(server.accept()[0],), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        received.clear()
        yield server.getsockname()[1]
        with suppress(OSError):
            server.shutdown(socket.SHUT_RDWR)


received: list[bytes] = []


def connect(proxy: Proxy, timeout_seconds: float = 60) -> socket.socket:
    return socket.create_connection(("127.0.0.1", proxy.port), timeout_seconds)


def test_the_proxy_forwards_and_cuts(echo: int) -> None:
    with Proxy(echo) as proxy, connect(proxy) as client:
        client.sendall(b"a")
        assert client.recv(10) == b">a"
        proxy.cut()
        assert client.recv(10) == b""
        with connect(proxy) as another:
            another.sendall(b"b")
            assert another.recv(10) == b">b"


def test_the_proxy_drops_all_traffic_or_only_replies(echo: int) -> None:
    with Proxy(echo) as proxy, connect(proxy, 0.1) as client:
        proxy.drop_replies = True
        client.sendall(b"a")
        with pytest.raises(TimeoutError):
            client.recv(10)
        eventually(lambda: received == [b"a"])
        proxy.deaf, proxy.drop_replies = True, False
        client.sendall(b"b")
        with pytest.raises(TimeoutError):
            client.recv(10)
        assert received == [b"a"]


@pytest.mark.parametrize("setting", ["delay_seconds", "delay_requests_seconds"])
def test_the_proxy_delays(echo: int, setting: str) -> None:
    with Proxy(echo) as proxy, connect(proxy) as client:
        setattr(proxy, setting, 0.1)
        sent_at = time.monotonic()
        client.sendall(b"a")
        assert client.recv(10) == b">a"
        assert time.monotonic() - sent_at >= 0.1


def test_the_proxy_cuts_before_or_after_a_pattern(echo: int) -> None:
    with Proxy(echo) as proxy:
        proxy.cut_at(b"COMMIT", lambda number: {1: "before", 2: "after"}.get(number))  # type: ignore[return-value]
        got = []
        for _ in range(3):
            with connect(proxy) as client:
                client.sendall(b"x")
                got.append(client.recv(10))
                client.sendall(b"a COMMIT b")
                with suppress(ConnectionError):
                    got.append(client.recv(20))
        assert got == [b">x", b"", b">x", b"", b">x", b">a COMMIT b"]
        assert received.count(b"a COMMIT b") == 2
        assert proxy.cuts == 2
