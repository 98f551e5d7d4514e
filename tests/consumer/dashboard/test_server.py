"""The `outbox dashboard` command."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Iterator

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
