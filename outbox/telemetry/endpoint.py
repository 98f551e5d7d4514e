"""The HTTP server of ``outbox relay`` and ``consumer run``: ``/livez``, ``/readyz`` and ``/metrics``.

It must respond while the rest of the process hangs or another client stalls. The standard library's server therefore
gives each connection its own thread and a short timeout. It is meant for a private port, so it has no connection limit.

Processing does not depend on this server. If the port is taken, for example by an exiting predecessor, the server logs
a warning and keeps retrying.
"""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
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
#: Delay between attempts to bind the port.
_BIND_RETRY_SECONDS: Final = 5.0
#: Delay after a connection could not be accepted.
_ACCEPT_RETRY_SECONDS: Final = 0.1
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
            while not stop.is_set():
                server.handle_request()


class EndpointServer(ThreadingTCPServer):
    """Listens on construction. Port 0 selects a free port.

    The base class is not `ThreadingHTTPServer`, which waits for a reverse name lookup before it listens.

    Raises:
        OSError: The address cannot be bound.
    """

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, host: str, port: int, health: Health, metrics: MetricsRenderer | None) -> None:
        try:
            family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
        except UnicodeError:
            raise OSError("invalid host name") from None
        self.address_family = family
        self.health = health
        self.metrics = metrics
        super().__init__((str(address[0]), int(address[1])), _RequestHandler)
        # A forked child could outlive this process and keep the port bound.
        register_at_fork(after_in_child=self.socket.close)

    @property
    def port(self) -> int:
        """The bound port."""
        return int(self.server_address[1])

    def get_request(self) -> tuple[socket.socket, Any]:
        try:
            return super().get_request()
        except OSError:
            # Without a free file descriptor the connection stays queued, and the base class would retry in a busy loop.
            time.sleep(_ACCEPT_RETRY_SECONDS)
            raise

    def handle_error(self, request: Any, client_address: Any) -> None:
        _log.debug("HTTP request failed", exc_info=True)


class _RequestHandler(BaseHTTPRequestHandler):
    """Handles one request. Uses HTTP/1.0, so the connection closes afterwards."""

    server: EndpointServer
    timeout = _CLIENT_TIMEOUT_SECONDS
    server_version = "outbox"
    sys_version = ""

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
