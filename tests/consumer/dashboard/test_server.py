"""The `outbox dashboard` command."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest

from tests.support.forkserver import Child
from tests.support.paths import ROOT
from tests.support.probing import reserved_port
from tests.support.waiting import eventually


@pytest.fixture
def port() -> Iterator[int]:
    with reserved_port() as number:
        yield number


@pytest.mark.long
def test_command_prints_a_login_url_and_exits_on_sigterm(
    database_url: str, redis_url: str, prefix: str, port: int
) -> None:
    environment = {
        "DATABASE_URL": database_url,
        "REDIS_URL": redis_url,
        "OUTBOX_KEY_PREFIX": prefix,
        "OUTBOX_DASHBOARD_URL": f"http://localhost:{port}/below",  # a reverse proxy's path prefix
    }
    process = Child(
        [sys.executable, "-m", "outbox", "dashboard", "--port", str(port)],
        cwd=ROOT,
        env=os.environ | environment,
        text=True,
        stdout=subprocess.PIPE,
    )
    try:
        assert process.stdout is not None
        address = process.stdout.readline().split()[-1]
        assert address.startswith(f"http://localhost:{port}/below/login?token=")
        opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        with opener.open(address) as response:
            page = response.read().decode()
            assert response.url == f"http://localhost:{port}/below/"
        eventually(lambda: b"0 relays" in opener.open(response.url).read())
        eventually(lambda: re.search(r"<h2>[^<]*relay", opener.open(response.url).read().decode()))
        assert set(re.findall(r'href="/(\w+)', page)) == {"below"}
    finally:
        process.terminate()
    assert process.wait(60) == 0


#: Serves one slow page. On SIGUSR1, it receives SIGTERM inside a finalizer, where Python discards exceptions.
STOPPED_IN_A_FINALIZER = """
import signal, time
import flask
from consumer.dashboard import server
from outbox.settings import DashboardSettings

class Garbage:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)

app = flask.Flask("slow")

@app.get("/")
def slow():
    signal.raise_signal(signal.SIGUSR1)
    time.sleep(1.5)  # outlasts the main thread's wait, after which it handles the signals
    print("finished", flush=True)
    return ""

def discard_garbage(*_):
    Garbage()

signal.signal(signal.SIGUSR1, discard_garbage)
server._POLL_SECONDS = 3600
server.create_app = lambda *_: app
server.serve(DashboardSettings(dashboard_host="127.0.0.1", dashboard_port=0), "public")
"""


@pytest.mark.long
def test_sigterm_in_a_finalizer_stops_the_server_after_its_running_request(database_url, redis_url):
    environment = os.environ | {"DATABASE_URL": database_url, "REDIS_URL": redis_url}
    command = [sys.executable, "-c", STOPPED_IN_A_FINALIZER]
    with subprocess.Popen(command, cwd=ROOT, env=environment, text=True, stdout=subprocess.PIPE) as process:
        try:
            address = urlsplit(process.stdout.readline().split()[-1])
            with closing(HTTPConnection(address.netloc)) as connection:
                connection.request("GET", "/")
                assert process.wait(30) == 0
            assert process.stdout.read() == "finished\n"
        finally:
            process.kill()


SERVER_FAILS = """
from unittest import mock
from consumer.dashboard import server
from outbox.settings import DashboardSettings

server.create_app = mock.Mock()
with mock.patch("waitress.server.TcpWSGIServer.run", side_effect=OSError("select has failed")):
    server.serve(DashboardSettings(dashboard_host="127.0.0.1", dashboard_port=0), "public")
"""


@pytest.mark.long
def test_process_exits_if_its_server_fails(database_url, redis_url):
    environment = os.environ | {"DATABASE_URL": database_url, "REDIS_URL": redis_url}
    command = [sys.executable, "-c", SERVER_FAILS]
    result = subprocess.run(command, cwd=ROOT, env=environment, text=True, capture_output=True, timeout=30)
    assert result.returncode == 1
    assert "select has failed" in result.stderr
