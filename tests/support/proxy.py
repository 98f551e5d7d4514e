"""A TCP proxy that disconnects, drops or delays traffic, on demand or when it matches a pattern.

Each connection has one thread per direction. Mode changes apply to subsequent traffic.
"""

from __future__ import annotations

import re
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Literal, Self
from urllib.parse import urlsplit

When = Literal["before", "after"]

#: The BackendKeyData message of PostgreSQL, up to the first byte of the process ID.
_BACKEND_KEY = re.compile(rb"K\x00\x00\x00\x0c\x00")


class Proxy:
    """Listens on a free port and forwards to `host`:`port`.

    Attributes:
        deaf: Drop traffic in both directions, leaving connections open.
        drop_replies: Forward requests but drop replies.
        delay_seconds: Delay per chunk from the server.
        delay_requests_seconds: Delay per chunk from the client.
        request_bytes_per_second: The speed of each connection towards the server. None is unlimited.
        hides_process_ids: Tell PostgreSQL clients a wrong process ID, as managed proxies do.
        omits_backend_key: Tell PostgreSQL clients neither a process ID nor a cancellation key, as RDS Proxy does.
        cuts: Number of connections closed by `cut_at`.
        round_trips: Number of times that a client has begun to send, on a new connection or after a reply.
        lies: Substitutions in replies. Each replacement must have the length of the original.
        stall_replies_at: Stop reading a connection's replies at a chunk that contains this.
    """

    def __init__(self, port: int, host: str = "127.0.0.1") -> None:
        self._target = (host, port)
        self._server = socket.create_server((host, 0))
        self.port: int = self._server.getsockname()[1]
        self.deaf = self.drop_replies = False
        self.delay_seconds = self.delay_requests_seconds = 0.0
        self.request_bytes_per_second: float | None = None
        self.hides_process_ids = False
        self.omits_backend_key = False
        self.cuts = 0
        self.round_trips = 0
        self.lies: dict[bytes, bytes] = {}
        self.stall_replies_at: bytes | None = None
        self._pattern: tuple[bytes, Callable[[int], When | None]] | None = None
        self._seen = 0
        self._open: set[socket.socket] = set()
        self._links: list[_Link] = []
        self._lock = threading.RLock()
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """Close all connections. New connections are still accepted."""
        with self._lock:
            found, self._open = self._open, set()
        for each in found:
            _disconnect(each)

    def forget(self) -> int:
        """Make the existing connections half-open, and return their number. New connections still work."""
        with self._lock:
            found, self._links = self._links, []
        for link in found:
            link.half_open = True
        return len(found)

    def deafen(self) -> int:
        """Like `forget`, but a client does not even learn that the server has closed its connection."""
        with self._lock:
            for link in self._links:
                link.hides_close = True
        return self.forget()

    def redirect(self, port: int) -> None:
        """Simulate a failover: close all connections and forward new ones to `port`."""
        self._target = (self._target[0], port)
        self.cut()

    def cut_at(self, pattern: bytes, when: Callable[[int], When | None]) -> None:
        """Call `when` with a count, starting at 1, for each client chunk that contains `pattern`.

        ``before`` disconnects without forwarding the request. ``after`` forwards it and disconnects instead of
        forwarding the reply. None forwards both.
        """
        with self._lock:
            self._pattern, self._seen = (pattern, when), 0

    def close(self) -> None:
        """Stop listening and close all connections."""
        with suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        self.cut()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._server.accept()
            except OSError:
                return
            try:
                server = socket.create_connection(self._target)
            except OSError:
                _disconnect(client)
                continue
            with self._lock:
                self._open |= {client, server}
            link = _Link(client, server)
            with self._lock:
                self._links.append(link)
            threading.Thread(target=self._forward_requests, args=(link,), daemon=True).start()
            threading.Thread(target=self._forward_replies, args=(link,), daemon=True).start()

    def _forward_requests(self, link: _Link) -> None:
        with suppress(OSError):
            while data := link.client.recv(65536):
                if self.deaf or link.half_open:
                    continue
                self._count_request(link)
                cut_point = self._cut_point(data)
                if cut_point == "before":
                    break
                if self.delay_requests_seconds:
                    time.sleep(self.delay_requests_seconds)
                if speed := self.request_bytes_per_second:
                    time.sleep(len(data) / speed)
                link.cut_at_reply = cut_point == "after"
                link.server.sendall(data)
        self._finish(link)

    def _forward_replies(self, link: _Link) -> None:
        with suppress(OSError):
            while data := link.server.recv(65536):
                if link.cut_at_reply:
                    break
                if self.stall_replies_at and self.stall_replies_at in data:
                    return
                if self.deaf or self.drop_replies or link.half_open:
                    continue
                if self.delay_seconds:
                    time.sleep(self.delay_seconds)
                for original, replacement in self.lies.items():
                    data = data.replace(original, replacement)
                if self.hides_process_ids and not link.has_started:
                    data, link.has_started = _BACKEND_KEY.subn(b"K\x00\x00\x00\x0c\x01", data, count=1)
                if self.omits_backend_key and not link.has_started:
                    data, link.has_started = re.subn(rb"(?s)K\x00\x00\x00\x0c.{8}", b"", data, count=1)
                link.awaits_reply = False
                link.client.sendall(data)
        if not link.hides_close:
            self._finish(link)

    def _count_request(self, link: _Link) -> None:
        with self._lock:
            self.round_trips += not link.awaits_reply
            link.awaits_reply = True

    def _cut_point(self, data: bytes) -> When | None:
        with self._lock:
            if self._pattern is None or self._pattern[0] not in data:
                return None
            self._seen += 1
            cut_point = self._pattern[1](self._seen)
            self.cuts += cut_point is not None
            return cut_point

    def _finish(self, link: _Link) -> None:
        with self._lock:
            self._open -= {link.client, link.server}
        _disconnect(link.client)
        _disconnect(link.server)


def through(proxy: Proxy, url: str) -> str:
    """The URL with the proxy's port."""
    parts = urlsplit(url)
    return parts._replace(netloc=parts.netloc.replace(f":{parts.port}", f":{proxy.port}")).geturl()


def port_of(url: str) -> int:
    """The port of a URL that has one."""
    port = urlsplit(url).port
    assert port is not None
    return port


class _Link:
    """A client connection and its upstream connection."""

    def __init__(self, client: socket.socket, server: socket.socket) -> None:
        self.client, self.server = client, server
        self.cut_at_reply = self.half_open = self.hides_close = self.has_started = False
        self.awaits_reply = False


def _disconnect(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
    connection.close()
