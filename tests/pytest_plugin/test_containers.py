"""OUTBOX_TEST_CONTAINERS=1: the tests' servers are containers. Proved by running a test of this file that way."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock
from urllib.parse import urlsplit

import psycopg
import pytest
import redis
from docker.utils import convert_port_bindings  # type: ignore[import-untyped]  # no stubs in the wheel
from testcontainers.core.config import ConnectionMode

import pytest_outbox
from tests.support.paths import ROOT


def test_servers_answer(database_url: str, redis_url: str, prefix: str) -> None:
    """The servers have the tables and can store a key."""
    with psycopg.connect(database_url) as connection:
        assert connection.execute("SELECT count(*) FROM outbox").fetchone() == (0,)
    with redis.Redis.from_url(redis_url) as client:
        client.set(f"{prefix}key", "value")
        assert client.get(f"{prefix}key") == b"value"


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    """A replacement for the client of the container engine."""
    client = mock.Mock()
    monkeypatch.setattr("testcontainers.core.container.DockerClient", lambda **options: client)
    monkeypatch.setattr("testcontainers.core.container.Reaper", mock.Mock())
    monkeypatch.setattr("testcontainers.core.container.DockerContainer.get_exposed_port", lambda self, port: 1234)
    return client


@pytest.mark.parametrize("name", ["postgres", "redis"])
@pytest.mark.parametrize("host", ["localhost", "127.0.0.1"])
def test_local_engine_publishes_on_loopback_only(engine: mock.Mock, name: str, host: str) -> None:
    engine.get_connection_mode.return_value = ConnectionMode.docker_host
    engine.host.return_value = host
    with pytest_outbox._container(name) as url:
        (bindings,) = convert_port_bindings(engine.create.call_args.kwargs["ports"]).values()
        assert bindings == [{"HostIp": "127.0.0.1", "HostPort": ""}]
        assert (urlsplit(url).hostname, urlsplit(url).port) == ("127.0.0.1", 1234)


@pytest.mark.parametrize("name", ["postgres", "redis"])
@pytest.mark.parametrize(
    ("mode", "host"), [(ConnectionMode.docker_host, "engine.invalid"), (ConnectionMode.gateway_ip, "localhost")]
)
def test_other_engines_get_a_random_password(engine: mock.Mock, name: str, mode: ConnectionMode, host: str) -> None:
    engine.get_connection_mode.return_value = mode
    engine.host.return_value = host
    engine.gateway_ip.return_value = "engine.invalid"
    with pytest_outbox._container(name) as first, pytest_outbox._container(name) as second:
        given, url = engine.create.call_args.kwargs, urlsplit(second)
    assert list(given["ports"].values()) == [None]
    assert url.hostname == "engine.invalid"
    assert url.password != urlsplit(first).password
    if name == "postgres":
        assert given["environment"]["POSTGRES_PASSWORD"] == url.password
    else:
        assert given["command"] == f"valkey-server --requirepass {url.password}"


@pytest.mark.docker
@pytest.mark.long
@pytest.mark.xdist_group("containers")
def test_servers_are_containers_when_asked_for() -> None:
    if not engine_answers():
        pytest.skip("no container engine (`docker info` fails)")
    before = containers()

    done = in_containers(f"{Path(__file__).relative_to(ROOT)}::test_servers_answer")

    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert re.search(r"^1 passed|=+ 1 passed", done.stdout, re.MULTILINE), output
    assert re.search(r"^servers: PostgreSQL 18\S* container, Valkey 9\S* container", done.stdout, re.MULTILINE), output
    assert containers() <= before, "containers were left behind"


def in_containers(test: str) -> subprocess.CompletedProcess[str]:
    """Run one test in a pytest subprocess with containers enabled and no server URLs."""
    env = {
        k: v for k, v in os.environ.items() if k not in ("DATABASE_URL", "REDIS_URL") and not k.startswith("PYTEST_")
    }
    env["OUTBOX_TEST_CONTAINERS"] = "1"
    env.setdefault("TESTCONTAINERS_RYUK_DISABLED", "true")  # the fixtures remove them; no image beyond the two needed
    if "DOCKER_HOST" not in env:
        env.setdefault("TESTCONTAINERS_HOST_OVERRIDE", "127.0.0.1")  # a local engine publishes ports there
    command = [sys.executable, "-m", "pytest", "--color=no", test]
    return subprocess.run(
        command, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=150
    )


def engine_answers() -> bool:
    try:
        return subprocess.run(["docker", "info"], capture_output=True, timeout=20).returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False


def containers() -> set[str]:
    """Containers of the two images, by id."""
    command = [
        "docker",
        "ps",
        "-aq",
        "--no-trunc",
        "--filter=ancestor=postgres:18",
        "--filter=ancestor=valkey/valkey:9",
    ]
    return set(subprocess.run(command, capture_output=True, text=True, check=True, timeout=20).stdout.split())
