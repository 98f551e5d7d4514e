"""The OUTBOX_WAIT_* settings, with a real Redis primary and replica."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import redis

from outbox.embedded import ValkeyServer
from outbox.errors import NotYetSafe, SettingsError, TransportUnavailable
from outbox.telemetry import ReplicaWaitTimedOut
from outbox.transport import StreamTransport, Wait
from tests.support import forkserver
from tests.support.proxy import port_of
from tests.support.relay_harness import ROOT, RelayHarness, drain
from tests.support.restore import records
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

ALL = [
    "valkey9",
    pytest.param("redis8", marks=pytest.mark.extended),
    pytest.param("redis7", marks=pytest.mark.extended),
]
KNOWS_WAITAOF = ["valkey9", pytest.param("redis8", marks=pytest.mark.extended)]
Start = Callable[..., ValkeyServer]


@pytest.fixture
def pair(request: pytest.FixtureRequest, own_valkey: Start) -> tuple[ValkeyServer, ValkeyServer]:
    """A primary and a replica that has caught up."""
    return _pair(own_valkey, getattr(request, "param", ALL[0]))


def _pair(own_valkey: Start, name: str, primary: Any = None, replica: Any = None) -> tuple[ValkeyServer, ValkeyServer]:
    quick = {"repl-diskless-sync-delay": "0"}
    first = own_valkey(name, settings=quick | (primary or {}))
    second = own_valkey(name, settings=quick | {"replicaof": f"127.0.0.1 {port_of(first.url)}"} | (replica or {}))
    with redis.Redis.from_url(second.url) as client:
        eventually(lambda: client.info("replication")["master_link_status"] == "up")
    with redis.Redis.from_url(first.url) as client:
        eventually(lambda: client.info("replication")["slave0"]["state"] == "online")
    return first, second


@pytest.fixture
def harness(database_url: str, pair: tuple[ValkeyServer, ValkeyServer]) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, pair[0].url) as created:
        yield created


@pytest.mark.parametrize("pair", ALL, indirect=True)
def test_publishing_waits_for_the_replica(harness: RelayHarness, pair: tuple[ValkeyServer, ValkeyServer]) -> None:
    _, replica = pair
    seen: list[Any] = []
    relay = harness.relay(wait_replicas=1, wait_timeout_seconds=0.3, check_seconds=0.001, observer=seen.append)
    ids = harness.write(2)
    eventually(lambda: drain(relay), ignoring=(NotYetSafe,))  # the replica may still be synchronizing
    seen.clear()
    replica.pause()
    ids += harness.write(2)
    with pytest.raises(NotYetSafe, match=r"0 of 1"):
        relay.run_once()
    assert harness.ids() == ids, "the batch is on the primary"
    later = harness.write(2)
    for _ in range(2):
        with pytest.raises(NotYetSafe):
            relay.run_once()
    another = harness.relay(wait_replicas=1, wait_timeout_seconds=0.3)
    with pytest.raises(NotYetSafe):  # applies even to a connection without writes
        another.run_once()
    assert harness.ids() == ids, "nothing is published or republished"
    assert [found.code for found in seen if isinstance(found, ReplicaWaitTimedOut)] == ["WAIT"] * 3
    replica.resume()
    eventually(lambda: drain(relay), ignoring=(TransportUnavailable,))
    assert harness.ids() == ids + later
    with redis.Redis.from_url(replica.url) as client:
        assert client.xlen(harness.key()) == len(ids + later)


def test_publishing_does_not_wait_by_default(harness: RelayHarness, pair: tuple[ValkeyServer, ValkeyServer]) -> None:
    pair[1].pause()
    harness.write(2)
    drain(harness.relay())
    assert harness.length() == 2


def test_replica_outage_is_logged_once_and_publishing_resumes(
    harness: RelayHarness, pair: tuple[ValkeyServer, ValkeyServer], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "outbox")
    _, replica = pair
    relay = harness.relay(wait_replicas=1, wait_timeout_seconds=0.2)
    ids = harness.write()
    eventually(lambda: drain(relay), ignoring=(NotYetSafe,))
    replica.pause()
    ids += harness.write()
    thread = threading.Thread(target=relay.run)
    thread.start()
    try:
        eventually(lambda: records(caplog, "relay_waits"))
        later = harness.write()
        attempts = len(records(caplog, "relay_waits"))
        eventually(lambda: len(records(caplog, "relay_waits")) >= attempts + 2)
        assert harness.ids() == ids
        assert sum(record.levelno > logging.DEBUG for record in records(caplog, "relay_waits")) == 1
        replica.resume()
        eventually(lambda: harness.ids() == ids + later)
        eventually(lambda: records(caplog, "relay_goes_on"))
    finally:
        relay.stop()
        thread.join()


def _relay(harness: RelayHarness, path: Path, **environment: str) -> subprocess.Popen[bytes]:
    process = forkserver.Child(
        [sys.executable, "-m", "outbox", "relay"],
        cwd=ROOT,
        env=os.environ | {"DATABASE_URL": harness.database_url, "REDIS_URL": harness.redis_url} | environment,
        stdout=path.open("wb"),
        stderr=subprocess.STDOUT,
    )
    harness.processes.append(process)
    return process


@pytest.mark.parametrize("name", KNOWS_WAITAOF)
def test_publishing_waits_for_the_aof(database_url: str, own_valkey: Start, name: str) -> None:
    server = own_valkey(name, settings={"appendonly": "yes", "appendfsync": "everysec"})
    with RelayHarness(database_url, server.url) as harness:
        ids = harness.write(3)
        relay = harness.relay(wait_aof="local", wait_timeout_seconds=60)
        drain(relay)
        server.kill()
        server.start()
        assert harness.ids() == ids, "the entries were persisted"
        harness.redis.config_set("appendonly", "no")
        harness.write(1)
        for _ in range(2):
            with pytest.raises(NotYetSafe, match="appendonly"):
                eventually(relay.run_once, ignoring=(ConnectionError,))
            # The closed connection is detected before the disabled AOF.
        harness.redis.config_set("appendonly", "yes")
        eventually(lambda: drain(relay), ignoring=(TransportUnavailable,))
        assert harness.length() == 4


@pytest.mark.parametrize("name", KNOWS_WAITAOF)
def test_wait_aof_all_includes_replicas(database_url: str, own_valkey: Start, name: str) -> None:
    durable = {"appendonly": "yes", "appendfsync": "always"}
    for replica, safe in ((durable, True), ({"appendonly": "no"}, False)):
        with RelayHarness(database_url, _pair(own_valkey, name, primary=durable, replica=replica)[0].url) as harness:
            harness.write(1)
            drain(harness.relay(wait_aof="local", wait_replicas=1, wait_timeout_seconds=60))
            relay = harness.relay(wait_aof="all", wait_replicas=1, wait_timeout_seconds=60 if safe else 0.3)
            if safe:
                drain(relay)
                continue
            with pytest.raises(NotYetSafe, match=r"1 of 1.*0 of 1"):
                relay.run_once()


def test_server_without_waitaof_is_rejected_at_startup(database_url: str, own_valkey: Start, tmp_path: Path) -> None:
    server = own_valkey("redis7")
    with RelayHarness(database_url, server.url) as harness:
        if not str(harness.redis.info("server")["redis_version"]).startswith("7.0"):
            pytest.skip("this Redis 7 knows WAITAOF")
        with pytest.raises(SettingsError, match=r"OUTBOX_WAIT_AOF"):
            harness.relay(wait_aof="local").run_once()
        harness.write(1)
        path = tmp_path / "log"
        assert _relay(harness, path, OUTBOX_WAIT_AOF="local").wait(60) == 1
        assert "OUTBOX_WAIT_AOF" in path.read_text()
        assert harness.length() == 0


@pytest.mark.parametrize("pair", ALL, indirect=True)
def test_confirm_does_not_wait_when_memory_is_full(
    harness: RelayHarness, pair: tuple[ValkeyServer, ValkeyServer]
) -> None:
    """The relay must be able to trim at full memory, and nothing is published then."""
    harness.write(1)
    drain(harness.relay())
    pair[1].pause()
    harness.redis.config_set("maxmemory", 1)
    with closing(StreamTransport.from_url(harness.redis_url, wait=Wait(replicas=1, timeout_seconds=0.1))) as transport:
        transport.confirm(["accounts"])
        harness.redis.config_set("maxmemory", 0)
        with pytest.raises(NotYetSafe):
            transport.confirm(["accounts"])
