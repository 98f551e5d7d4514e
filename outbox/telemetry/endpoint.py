"""The HTTP server of ``outbox relay`` and ``consumer run``: ``/livez``, ``/readyz`` and ``/metrics``.

It must respond while the rest of the process hangs, and no client may block it or event processing. Each connection has
its own thread and a short timeout. At the connection limit, the oldest is closed.

Processing does not depend on this server. If the port is taken, for example by an exiting predecessor, the server logs
a warning and keeps retrying.

The standard library does the parsing (`http.server`) and threading (`socketserver`). Its `ThreadingHTTPServer` alone is
not sufficient: it starts an unlimited number of threads, buffers up to 6 MB of headers per connection, leaves the port
bound in forked children, and busy-loops if a handler closes its socket. Subclassing it would save no code and add a
reverse name lookup when binding.
"""

from __future__ import annotations

import errno
import json
import socket
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from io import BufferedIOBase
from socketserver import ThreadingTCPServer
from typing import Any, Final, Protocol

from outbox.loggers import Logger
from outbox.posix import register_at_fork
from outbox.settings import Settings
from outbox.telemetry.health import Health
from outbox.telemetry.measurements import Measurement
from outbox.text.extras import missing_extra

_log = Logger("outbox.monitor")


class MetricsRenderer(Protocol):
    """An observer that exports measurements and loop progress (see `outbox.metrics`)."""

    health: Health | None

    def __call__(self, measurement: Measurement, /) -> None: ...

    def render(self, accept: str | None, /) -> tuple[bytes, str]:
        """Return the ``/metrics`` body and content type for the request's Accept header, if any."""


#: Timeout for each socket read or write.
_CLIENT_TIMEOUT_SECONDS: Final = 5.0
#: Maximum combined size of the request line and headers.
_MAX_REQUEST_BYTES: Final = 16_384
#: Maximum number of concurrent connections.
_MAX_CONNECTIONS: Final = 64
#: Delay between attempts to bind the port.
_BIND_RETRY_SECONDS: Final = 5.0
_NO_METRICS: Final = missing_extra("collecting metrics", "metrics") + "\n"


@contextmanager
def monitored(settings: Settings, health: Health, metrics: MetricsRenderer | None = None) -> Iterator[None]:
    """Serve on ``http_host`` and ``http_port`` while the block runs. Does nothing if no port is set."""
    if settings.http_port is None:
        yield
        return
    stop = threading.Event()
    threading.Thread(
        target=serve,
        args=(settings.http_host, settings.http_port, health, metrics, stop),
        name="monitor",
        daemon=True,
    ).start()
    try:
        yield
    finally:
        stop.set()


def serve(host: str, port: int, health: Health, metrics: MetricsRenderer | None, stop: threading.Event) -> None:
    """Serve until `stop` is set, retrying indefinitely if the port cannot be bound."""
    if metrics:
        metrics.health = health
    logged_problem = ""
    while not stop.is_set():
        try:
            server = EndpointServer(host, port, health, metrics)
        except OSError as error:
            problem = f"{error.strerror or error}"
            if problem != logged_problem:
                _log.warning(
                    "cannot serve health and metrics on %s port %d: %s; processing continues, retrying every %g s",
                    host,
                    port,
                    problem,
                    _BIND_RETRY_SECONDS,
                    extra={"action": "monitor_waits"},
                )
            logged_problem = problem
            stop.wait(_BIND_RETRY_SECONDS)
            continue
        with server:
            _log.info("health endpoint listening on %s port %d", host, server.port, extra={"action": "monitor_started"})
            server.timeout = 0.5
            while not stop.is_set() and not server.socket_lost:
                server.handle_request()


#: Errors from accept() when the socket was closed or its descriptor reused.
_SOCKET_LOST_ERRORS: Final = (errno.EBADF, errno.ENOTSOCK, errno.EINVAL, errno.EOPNOTSUPP)
_listening: Final = weakref.WeakSet["EndpointServer"]()


def _close_inherited_sockets() -> None:
    """Close listening sockets in a forked child, which could outlive the parent and keep the port bound."""
    for server in list(_listening):
        server.socket.close()


register_at_fork(after_in_child=_close_inherited_sockets)


class EndpointServer(ThreadingTCPServer):
    """Listens on construction. Port 0 selects a free port.

    Attributes:
        socket_lost: The socket was closed externally, e.g. by a handler that closes all file descriptors.

    Raises:
        OSError: The address cannot be bound.
    """

    allow_reuse_address = True
    daemon_threads = True
    block_on_close = False
    request_queue_size = 128

    def __init__(self, host: str, port: int, health: Health, metrics: MetricsRenderer | None) -> None:
        try:
            family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
        except UnicodeError:
            raise OSError("invalid host name") from None
        self.address_family = family
        self.health, self.metrics, self.socket_lost = health, metrics, False
        self._connections: dict[int, socket.socket] = {}
        self._lock = threading.Lock()
        super().__init__((str(address[0]), int(address[1])), _RequestHandler)
        _listening.add(self)

    @property
    def port(self) -> int:
        """The bound port."""
        return int(self.server_address[1])

    def get_request(self) -> tuple[socket.socket, Any]:
        try:
            return super().get_request()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):  # the connection stays queued: avoid a busy loop
                time.sleep(0.1)
            elif error.errno in _SOCKET_LOST_ERRORS:
                self.socket_lost = True
                self.socket.detach()  # the descriptor may now belong to another file, so do not close it
            raise

    def process_request(self, request: Any, client_address: Any) -> None:
        with self._lock:
            if len(self._connections) >= _MAX_CONNECTIONS:
                oldest = self._connections.pop(next(iter(self._connections)))
                with suppress(OSError):
                    oldest.shutdown(socket.SHUT_RDWR)  # its thread reads EOF
            self._connections[id(request)] = request
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        with self._lock:
            self._connections.pop(id(request), None)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        _log.debug("HTTP request failed", exc_info=True)


class _LimitedReader:
    """Truncates a request after `size` bytes. Otherwise each connection could buffer 100 headers of 64 kB."""

    def __init__(self, stream: BufferedIOBase, size: int) -> None:
        self._stream, self._remaining = stream, size

    def readline(self, limit: int) -> bytes:
        line = self._stream.readline(min(limit, self._remaining))
        self._remaining -= len(line)
        return line

    def close(self) -> None:
        self._stream.close()


class _RequestHandler(BaseHTTPRequestHandler):
    """Handles one request. Uses HTTP/1.0, so the connection closes afterwards."""

    server: EndpointServer
    timeout = _CLIENT_TIMEOUT_SECONDS
    server_version, sys_version = "outbox", ""

    def setup(self) -> None:
        super().setup()
        self.rfile = _LimitedReader(self.rfile, _MAX_REQUEST_BYTES)  # type: ignore[assignment]  # duck-typed reader

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if path in ("/livez", "/readyz"):
            loops = self.server.health.loops()
            failing = ("stands still",) if path == "/livez" else ("stands still", "waits")
            healthy = all(loop.status not in failing for loop in loops)
            details = [asdict(loop) | {"seconds": round(loop.seconds, 1)} for loop in loops]
            body = {"status": "ok" if healthy else "failing", "loops": details}
            status = HTTPStatus.OK if healthy else HTTPStatus.SERVICE_UNAVAILABLE
            self._send(status, json.dumps(body).encode() + b"\n", "application/json")
        elif path == "/metrics" and self.server.metrics:
            self._send(HTTPStatus.OK, *self.server.metrics.render(self.headers.get("Accept")))
        else:
            text = _NO_METRICS if path == "/metrics" else "not found; use /livez, /readyz or /metrics\n"
            self._send(HTTPStatus.NOT_FOUND, text.encode(), "text/plain; charset=utf-8")

    do_HEAD = do_GET

    def _send(self, status: HTTPStatus, body: bytes, content_type: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        _log.debug("%s: " + format, self.client_address[0], *args)
