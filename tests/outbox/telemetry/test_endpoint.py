"""The HTTP endpoint's responses and its tolerance of slow clients, bad requests and unusable ports."""

from __future__ import annotations

import errno
import json
import logging
import os
import signal
import socket
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from unittest import mock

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


def test_client_that_resets_its_connection_is_ignored_silently(
    port: int, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    caplog.set_level(logging.DEBUG, "outbox.monitor")
    with socket.create_connection(("127.0.0.1", port)) as client:
        assert health(port)[0] == 200  # so the earlier connection has been accepted
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    eventually(lambda: "ConnectionResetError" in caplog.text)
    assert capfd.readouterr() == ("", "")


def test_idle_clients_block_neither_probes_nor_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.telemetry.endpoint._RequestHandler.timeout", 3600)
    with ExitStack() as clients, EndpointServer("127.0.0.1", 0, Health({}, 3600), None) as server:
        for _ in range(20):  # all wait in the listen queue
            clients.enter_context(socket.create_connection(("127.0.0.1", server.port), timeout=5))
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        assert health(server.port)[0] == 200
        server.shutdown()


def test_idle_client_is_disconnected(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.telemetry.endpoint._RequestHandler.timeout", 0.01)
    with socket.create_connection(("127.0.0.1", port), timeout=60) as client:
        assert client.recv(1) == b""


def test_lack_of_file_descriptors_causes_no_busy_loop(port: int) -> None:
    attempts = []

    def accept() -> None:
        attempts.append(time.monotonic())
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    failing = mock.patch("socketserver.TCPServer.get_request", side_effect=accept)
    with failing, socket.create_connection(("127.0.0.1", port)):
        eventually(lambda: len(attempts) >= 2)
    assert attempts[1] - attempts[0] > 0.05
    assert health(port)[0] == 200


def test_listening_needs_no_reverse_name_lookup() -> None:
    with mock.patch("socket.gethostbyaddr") as lookup, EndpointServer("127.0.0.1", 0, Health({}, 3600), None):
        lookup.assert_not_called()


def test_ipv6_host() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("the loopback interface has no IPv6 address")
    with EndpointServer("::1", 0, Health({}, 3600), None) as server:
        assert server.server_address[0] == "::1"


def test_successor_binds_the_port_at_once() -> None:
    with EndpointServer("127.0.0.1", 0, Health({}, 3600), None) as server:
        port = server.port
        with socket.create_connection(("127.0.0.1", port), timeout=60) as client:
            client.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
            server.handle_request()
            while client.recv(4096):  # the server closes first, so its side stays in TIME_WAIT
                pass
    with EndpointServer("127.0.0.1", port, Health({}, 3600), None) as successor:
        assert successor.port == port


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


def test_monitored_serves_until_the_block_exits(heartbeat: Heartbeat) -> None:
    port = random_free_port()
    settings = RelaySettings(database_url="postgresql://x", redis_url="redis://x", http_port=port)
    with monitored(settings, Health({"relay": heartbeat}, 3600)):
        eventually(lambda: health(port)[0] == 200, ignoring=(OSError,))
    with pytest.raises(ConnectionRefusedError):  # a connection made during shutdown is reset instead
        eventually(lambda: health(port) is None, ignoring=(ConnectionResetError,))
