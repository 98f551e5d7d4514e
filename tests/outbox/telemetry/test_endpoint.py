"""The small HTTP server: what it answers, and that nobody who connects can hold it or the work."""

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

from outbox.metrics import Metrics
from outbox.settings import RelaySettings
from outbox.telemetry.endpoint import EndpointServer, monitored, serve
from outbox.telemetry.health import Health, Heartbeat
from tests.support.probing import asked, free_port, health
from tests.support.waiting import eventually


@pytest.fixture
def pulse() -> Heartbeat:
    pulse = Heartbeat()
    pulse.begin()
    return pulse


@pytest.fixture
def port(pulse: Heartbeat) -> Iterator[int]:
    with EndpointServer("127.0.0.1", 0, Health({"relay": pulse}, 30), None) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.port
        server.shutdown()


def test_both_probes_tell_a_server_that_is_away_from_a_standstill(port: int, pulse: Heartbeat) -> None:
    assert health(port, "/livez")[0] == health(port, "/readyz")[0] == 200
    pulse.waits("Redis is away or refuses: TimeoutError")
    assert health(port, "/livez")[0] == 200
    status, loops = health(port, "/readyz")
    assert (status, loops["relay"]["status"]) == (503, "waits")
    assert loops["relay"]["why"] == "Redis is away or refuses: TimeoutError"
    pulse.beat()
    assert health(port, "/readyz")[0] == 200
    pulse.stops()
    assert (health(port, "/livez")[0], health(port, "/readyz")[0]) == (200, 503)


def test_other_paths_and_methods(port: int) -> None:
    status, body = asked(port, "/metrics")
    assert (status, body) == (404, b"no metrics: install them with pip install '/path/to/outbox-consumer[metrics]'\n")
    assert asked(port, "/")[0] == asked(port, "/livez/x")[0] == 404
    assert asked(port, "/livez?verbose")[0] == 200
    assert asked(port, "/livez", method="HEAD") == (200, b"")
    assert asked(port, "/livez", method="POST")[0] == 501


def test_metrics_show_how_the_loops_are(pulse: Heartbeat) -> None:
    port, ending = free_port(), threading.Event()
    serving = threading.Thread(target=serve, args=("127.0.0.1", port, Health({"relay": pulse}, 30), Metrics(), ending))
    serving.start()
    shown = b'\noutbox_loop_stands_still{loop="relay"} 0.0\n'
    eventually(lambda: shown in asked(port, "/metrics")[1], ignoring=(OSError,))
    ending.set()
    serving.join()


@pytest.mark.parametrize(
    "sent",
    [b"\0\xff\n\n", b"GET\r\n\r\n", b"GET /livez HTTP/9.9\r\n\r\n", b"GET /" + b"x" * 100_000, b"\x16\x03\x01\x02\x00\x01", b""],
    ids=["bytes", "no path", "version", "long", "TLS", "nothing"],
)  # fmt: skip
def test_garbage_does_no_harm(port: int, sent: bytes, capfd: pytest.CaptureFixture[str]) -> None:
    with socket.create_connection(("127.0.0.1", port)) as client:
        client.sendall(sent)
    assert health(port)[0] == 200
    assert capfd.readouterr() == ("", "")


def test_clients_that_say_nothing_do_not_hold_it(port: int) -> None:
    """However many; it answers at once, and they cost no more threads than it allows."""
    with ExitStack() as stack:
        for _ in range(300):
            stack.enter_context(closing(socket.create_connection(("127.0.0.1", port))))
        assert health(port)[0] == 200
        eventually(lambda: threading.active_count() < 100)


def test_no_more_is_read_than_a_request_needs(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port), timeout=2) as client:
        client.sendall(b"GET /livez HTTP/1.0\r\nX: " + b"x" * 20_000)  # and more to come
        assert client.recv(12) == b"HTTP/1.0 200"


def test_a_taken_port_is_waited_for(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.telemetry.endpoint._AGAIN_SECONDS", 0.02)
    caplog.set_level(logging.INFO)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port, ending = taken.getsockname()[1], threading.Event()
        threading.Thread(target=serve, args=("127.0.0.1", port, Health({}, 30), None, ending), daemon=True).start()
        eventually(lambda: "for now: Address already in use; work goes on" in caplog.text)
        time.sleep(0.1)
    eventually(lambda: health(port)[0] == 200, ignoring=(OSError, json.JSONDecodeError))
    assert caplog.text.count("for now") == 1
    ending.set()


@pytest.mark.parametrize("host", ["a..b", "256.1.1.1"])
def test_a_host_that_cannot_be_is_told_once(
    host: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.telemetry.endpoint._AGAIN_SECONDS", 0.02)
    ending = threading.Event()
    serving = threading.Thread(target=serve, args=(host, free_port(), Health({}, 30), None, ending))
    serving.start()
    eventually(lambda: "work goes on" in caplog.text)
    assert serving.is_alive()
    ending.set()
    serving.join()
    assert caplog.text.count("for now") == 1


def test_a_fork_that_outlives_the_work_does_not_keep_the_port() -> None:
    with EndpointServer("127.0.0.1", 0, Health({}, 30), None) as server:
        port = server.port
        fork = os.fork()
        if not fork:
            time.sleep(60)
            os._exit(0)
    try:
        eventually(lambda: socket.socket().connect_ex(("127.0.0.1", port)) == errno.ECONNREFUSED, 10)
    finally:
        os.kill(fork, signal.SIGKILL)
        os.waitpid(fork, 0)


#: Serves, and closes its files as soon as it does.
_CLOSES = """
import os, socket, sys, threading, time
from contextlib import suppress
from outbox.telemetry.health import Health
from outbox.telemetry.endpoint import serve
port = int(sys.argv[1])
threading.Thread(target=serve, args=("127.0.0.1", port, Health({}, 30), None, threading.Event())).start()
while socket.socket().connect_ex(("127.0.0.1", port)):
    time.sleep(0.01)
os.closerange(3, 100)
print("closed", flush=True)
"""


def test_it_listens_anew_where_a_handler_has_closed_every_file() -> None:
    port = free_port()
    with subprocess.Popen([sys.executable, "-c", _CLOSES, str(port)], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout
            assert process.stdout.readline() == b"closed\n"
            eventually(lambda: health(port)[0] == 200, ignoring=(OSError,))
        finally:
            process.kill()


def test_it_is_there_for_as_long_as_the_work(pulse: Heartbeat) -> None:
    port = free_port()
    settings = RelaySettings(database_url="postgresql://x", redis_url="redis://x", http_port=port)
    with monitored(settings, Health({"relay": pulse}, 30)):
        eventually(lambda: health(port)[0] == 200, ignoring=(OSError,))
    with pytest.raises(ConnectionRefusedError):  # who came just before the end is cut off, which is no refusal yet
        eventually(lambda: health(port) is None, 5, ignoring=(ConnectionResetError,))
