"""The HTTP endpoint's responses and its tolerance of slow clients, bad requests and lost sockets."""

from __future__ import annotations

import errno
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from outbox.embedded.system import random_free_port
from outbox.metrics import Metrics
from outbox.settings import RelaySettings
from outbox.telemetry.endpoint import EndpointServer, monitored, serve
from outbox.telemetry.health import Health, Heartbeat
from tests.support.probing import health, http_request
from tests.support.waiting import eventually


@pytest.fixture
def heartbeat() -> Heartbeat:
    heartbeat = Heartbeat()
    heartbeat.start()
    return heartbeat


@pytest.fixture
def port(heartbeat: Heartbeat) -> Iterator[int]:
    with EndpointServer("127.0.0.1", 0, Health({"relay": heartbeat}, 3600), None) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.port
        server.shutdown()


def test_outage_and_shutdown_fail_readiness_but_not_liveness(port: int, heartbeat: Heartbeat) -> None:
    assert health(port, "/livez")[0] == health(port, "/readyz")[0] == 200
    heartbeat.record_failure("Redis is unavailable: TimeoutError")
    assert health(port, "/livez")[0] == 200
    status, loops = health(port, "/readyz")
    assert (status, loops["relay"]["status"]) == (503, "waits")
    assert loops["relay"]["why"] == "Redis is unavailable: TimeoutError"
    heartbeat.record_success()
    assert health(port, "/readyz")[0] == 200
    heartbeat.record_shutdown()
    assert (health(port, "/livez")[0], health(port, "/readyz")[0]) == (200, 503)


def test_other_paths_and_methods(port: int) -> None:
    status, body = http_request(port, "/metrics")
    assert status == 404
    assert b"`metrics` extra" in body
    assert http_request(port, "/")[0] == http_request(port, "/livez/x")[0] == 404
    assert http_request(port, "/livez?verbose")[0] == 200
    assert http_request(port, "/livez", method="HEAD") == (200, b"")
    assert http_request(port, "/livez", method="POST")[0] == 501


def test_metrics_include_loop_health(heartbeat: Heartbeat) -> None:
    port, stop = random_free_port(), threading.Event()
    serving = threading.Thread(
        target=serve, args=("127.0.0.1", port, Health({"relay": heartbeat}, 3600), Metrics(), stop)
    )
    serving.start()
    sample = b'\noutbox_loop_stands_still{loop="relay"} 0.0\n'
    eventually(lambda: sample in http_request(port, "/metrics")[1], ignoring=(OSError,))
    stop.set()
    serving.join()


@pytest.mark.parametrize(
    "sent",
    [
        b"\0\xff\n\n",
        b"GET\r\n\r\n",
        b"GET /livez HTTP/9.9\r\n\r\n",
        b"GET /" + b"x" * 100_000,
        b"\x16\x03\x01\x02\x00\x01",
        b"",
    ],
    ids=["bytes", "no path", "version", "long", "TLS", "nothing"],
)
def test_malformed_request_is_ignored_silently(port: int, sent: bytes, capfd: pytest.CaptureFixture[str]) -> None:
    with socket.create_connection(("127.0.0.1", port)) as client:
        client.sendall(sent)
    assert health(port)[0] == 200
    assert capfd.readouterr() == ("", "")


def test_idle_clients_do_not_block_the_server(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server responds without waiting for them to time out, and its thread count stays bounded."""
    monkeypatch.setattr("outbox.telemetry.endpoint._RequestHandler.timeout", 3600)
    threads_before = threading.active_count()
    with ExitStack() as stack:
        for _ in range(100):
            stack.enter_context(closing(socket.create_connection(("127.0.0.1", port))))
        assert health(port)[0] == 200
        eventually(lambda: threading.active_count() <= threads_before + 64)


def test_request_size_is_limited(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port), timeout=60) as client:
        client.sendall(b"GET /livez HTTP/1.0\r\nX: " + b"x" * 20_000)  # an unterminated header
        assert client.recv(12) == b"HTTP/1.0 200"


def bind_warnings(caplog: pytest.LogCaptureFixture) -> int:
    return sum(getattr(record, "action", None) == "monitor_waits" for record in caplog.records)


def test_binding_is_retried_until_the_port_is_free(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.telemetry.endpoint._BIND_RETRY_SECONDS", 0.02)
    caplog.set_level(logging.INFO)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port, stop = taken.getsockname()[1], threading.Event()
        threading.Thread(target=serve, args=("127.0.0.1", port, Health({}, 3600), None, stop), daemon=True).start()
        eventually(lambda: os.strerror(errno.EADDRINUSE) in caplog.text)
        time.sleep(0.1)
    eventually(lambda: health(port)[0] == 200, ignoring=(OSError, json.JSONDecodeError))
    assert bind_warnings(caplog) == 1
    stop.set()


@pytest.mark.parametrize("host", ["a..b", "256.1.1.1"])
def test_invalid_host_is_logged_once(
    host: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.telemetry.endpoint._BIND_RETRY_SECONDS", 0.02)
    # Numeric resolution fails without sending a DNS query.
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda *args, **_: resolve(*args, flags=socket.AI_NUMERICHOST))
    stop = threading.Event()
    serving = threading.Thread(target=serve, args=(host, random_free_port(), Health({}, 3600), None, stop))
    serving.start()
    eventually(lambda: bind_warnings(caplog))
    assert serving.is_alive()
    stop.set()
    serving.join()
    assert bind_warnings(caplog) == 1


def test_forked_child_does_not_keep_the_port_bound() -> None:
    with EndpointServer("127.0.0.1", 0, Health({}, 3600), None) as server:
        port = server.port
        fork = os.fork()
        if not fork:
            time.sleep(3600)
            os._exit(0)
    try:
        eventually(lambda: socket.socket().connect_ex(("127.0.0.1", port)) == errno.ECONNREFUSED)
    finally:
        os.kill(fork, signal.SIGKILL)
        os.waitpid(fork, 0)


#: Starts the server, then closes all file descriptors.
_CLOSE_DESCRIPTORS = """
import os, socket, sys, threading, time
from contextlib import suppress
from outbox.telemetry.health import Health
from outbox.telemetry.endpoint import serve
port = int(sys.argv[1])
threading.Thread(target=serve, args=("127.0.0.1", port, Health({}, 3600), None, threading.Event())).start()
while socket.socket().connect_ex(("127.0.0.1", port)):
    time.sleep(0.01)
os.closerange(3, 100)
print("closed", flush=True)
"""


@pytest.mark.long
def test_server_rebinds_after_its_socket_is_closed() -> None:
    port = random_free_port()
    with subprocess.Popen([sys.executable, "-c", _CLOSE_DESCRIPTORS, str(port)], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout
            assert process.stdout.readline() == b"closed\n"
            eventually(lambda: health(port)[0] == 200, ignoring=(OSError,))
        finally:
            process.kill()


def test_monitored_serves_until_the_block_exits(heartbeat: Heartbeat) -> None:
    port = random_free_port()
    settings = RelaySettings(database_url="postgresql://x", redis_url="redis://x", http_port=port)
    with monitored(settings, Health({"relay": heartbeat}, 3600)):
        eventually(lambda: health(port)[0] == 200, ignoring=(OSError,))
    with pytest.raises(ConnectionRefusedError):  # a connection made during shutdown is reset instead
        eventually(lambda: health(port) is None, ignoring=(ConnectionResetError,))
