"""End-to-end delivery over Unix sockets, over TLS and with least-privilege users."""

from __future__ import annotations

import socket
import uuid
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import redis
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from outbox import doctor
from outbox.embedded import ValkeyServer, redis_servers
from outbox.envelope import Run, uuid7, wire
from outbox.errors import TransportUnavailable
from outbox.postgres import connections
from outbox.transport import Marker, Part, Router, Settled, StreamTransport
from outbox.transport.redis.acl import users
from tests.support.clocks import age_redis
from tests.support.cluster import Cluster
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.tls import certificates as certificates
from tests.support.tls import tls_server as tls_server
from tests.support.versions import each_server
from tests.support.waiting import eventually


def assert_delivery(database_url: str, redis_url: str, client: Any) -> None:
    """Check that events are delivered through this URL and that the doctor reports no Redis error."""
    with RelayHarness(database_url, redis_url, client=client) as harness:
        ids = harness.write(20)
        relay = harness.relay(trim_seconds=0.001)
        assert drain(relay).published == 20
        assert harness.consume() == Counter(dict.fromkeys(ids, 1))
        assert [
            found for found in doctor.examine(harness.settings()) if "redis" in found.code and found.level == "error"
        ] == []


# --- multiple database hosts ---


@pytest.mark.long
def test_unresponsive_host_leaves_time_for_other_hosts(database_url: str) -> None:
    """Five hosts share the ten-second connection timeout."""
    parts = conninfo_to_dict(database_url)
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        several = make_conninfo(
            database_url,
            host="127.0.0.1" + f",{parts['host']}" * 4,
            port=f"{unresponsive.getsockname()[1]}" + f",{parts['port']}" * 4,
        )
        with connections.connect(several, "test") as connection:
            assert connection.info.port == int(str(parts["port"]))
            assert connection.info.get_parameters()["connect_timeout"] == "2"


# --- Unix sockets ---


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["unix", "unix with a database"])
def test_a_unix_socket(database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path, scheme: str) -> None:
    path = tmp_path / "valkey.sock"
    server = own_valkey(settings={"unixsocket": str(path)})
    url = f"unix://{path}" if scheme == "unix" else f"unix://{path}?db=3"
    assert_delivery(database_url, url, redis.Redis.from_url(url))
    with redis.Redis(port=server.port, db=0 if scheme == "unix" else 3) as client:
        assert client.exists(f"{{{TOPIC}}}")
    server.kill()
    with closing(StreamTransport.from_url(url)) as transport, pytest.raises(TransportUnavailable):
        transport.markers([TOPIC])


# --- sentinels ---


def test_sentinel_errors_omit_password(closed_ports: list[int]) -> None:
    """In this error, redis-py 6 and 7.0 print all connection options, including the password."""
    first, second = (f"127.0.0.1:{port}" for port in closed_ports)
    url = f"redis+sentinel://{first},{second}/main?sentinel_password=S3cr3t"
    transport = StreamTransport.from_url(url)
    with (
        closing(transport),
        pytest.raises(TransportUnavailable, match=f"main.*{first}.*{second}") as found,
    ):
        transport.markers([TOPIC])
    assert "password" not in str(found.value)
    assert "S3cr3t" not in str(found.value)


# --- TLS ---


@pytest.mark.long
def test_tls(database_url: str, tls_server: Callable[[], str], certificates: Path) -> None:
    address, at = tls_server(), f"{certificates}/"
    client_options = f"ssl_certfile={at}client.crt&ssl_keyfile={at}client.key"
    good = f"{address}?ssl_ca_certs={at}ca.crt&{client_options}"
    assert_delivery(database_url, good, redis.Redis.from_url(good))
    for url, expected in {
        f"{address}?ssl_ca_certs={at}other.crt&{client_options}": "certificate verify failed",
        f"{address}?{client_options}": "certificate verify failed",
        f"{address}?ssl_ca_certs={at}nowhere.crt&{client_options}": "No such file|unknown error|certificate",
        f"{address}?ssl_ca_certs={at}ca.crt": "certificate required|reset|closed|alert|EOF",
        address.replace("rediss", "redis"): "closed|reset|EOF|Error",
        good.replace("127.0.0.1", "127.0.0.2"): "doesn't match|not valid for|IP address mismatch|refused",
    }.items():
        with (
            closing(StreamTransport.from_url(url, timeout_seconds=30)) as transport,
            pytest.raises(TransportUnavailable, match=expected),
        ):
            transport.markers(["a"])


# --- least-privilege users ---


def create_users(servers: list[Any], *topics: str) -> None:
    """Create the users with the password ``pw``."""
    for server in servers:
        for command in users(topics):
            server.execute_command(*command.split())
            server.execute_command("ACL", "SETUSER", command.split()[2], ">pw")


def with_user(url: str, user: str) -> str:
    return url.replace("://", f"://outbox_{user}:pw@")


def assert_permissions_suffice(database_url: str, url: str, client: Any, lanes: int) -> None:
    with RelayHarness(database_url, with_user(url, "relay"), client=client) as harness:
        ids = [event for key in range(20) for event in harness.write(1, key=f"k{key}")]
        relay = harness.relay(lanes={TOPIC: lanes}, trim_seconds=0.001)
        assert drain(relay).published == 20
        permissions = [
            found for found in doctor.examine(harness.settings(lanes={TOPIC: lanes})) if found.code == "redis-rights"
        ]
        assert [found.level for found in permissions] == ["ok"], permissions
        harness.make_tables()
        consumer = harness.start(
            "consumer",
            "run",
            "tests.support.relay_harness:ledger",
            REDIS_URL=with_user(url, "consumer"),
            OUTBOX_LANES=f"{TOPIC}={lanes}",
            CONSUMER_BLOCK_SECONDS="0.2",
        )
        eventually(lambda: harness.effects() == Counter(dict.fromkeys(ids, 1)))
        consumer.terminate()
        assert consumer.wait(60) == 0
        drain(relay)
        streams = [TOPIC] if lanes == 1 else [f"{TOPIC}:{lane}" for lane in range(lanes)]
        (names,) = {len(client.xinfo_consumers(harness.key(stream), "ledger")) for stream in streams}
        assert names == 0, "it may remove its own name"


@pytest.mark.long
@pytest.mark.parametrize("name", each_server(others=pytest.mark.extended))  # test_acl.py covers every server
def test_generated_permissions_suffice(name: str, database_url: str, own_valkey: Callable[..., ValkeyServer]) -> None:
    server = own_valkey(name)
    client = redis.Redis.from_url(server.url)
    create_users([client], TOPIC)
    assert_permissions_suffice(database_url, server.url, client, 1)


@pytest.mark.long
def test_generated_permissions_suffice_on_cluster(database_url: str) -> None:
    with Cluster(replicas=False) as cluster:
        cluster.set_node_timeout(120)
        create_users(cluster.clients, TOPIC)
        assert_permissions_suffice(database_url, cluster.url, cluster.raw(protocol=2), 4)


def test_doctor_names_each_missing_permission(own_valkey: Callable[..., ValkeyServer]) -> None:
    """This also shows that every permission is necessary."""
    server = own_valkey()
    client = redis.Redis.from_url(server.url)
    create_users([client], TOPIC)
    with closing(StreamTransport.from_url(with_user(server.url, "relay"))) as transport:
        (rules,) = (command.split() for command in users([TOPIC]) if "outbox_relay" in command)
        # The relay estimates sizes without MEMORY USAGE, which the ACLs of earlier releases lack.
        for permission in set(rules) - {"+cluster|slots", "+cluster|info", "+asking", "+memory|usage"}:
            if permission.startswith("+"):
                client.execute_command("ACL", "SETUSER", "outbox_relay", permission.replace("+", "-"))
                assert transport.refused(TOPIC, "relay") == [permission[1:].replace("|", " ").upper()]
                client.execute_command("ACL", "SETUSER", "outbox_relay", permission)
        assert transport.refused(TOPIC, "relay") == []
        assert transport.refused("other", "relay") != [], "key permissions are also checked"


@pytest.mark.parametrize("name", sorted(redis_servers()))
def test_generated_queue_permissions_suffice(name: str, own_valkey: Callable[..., ValkeyServer]) -> None:
    server, queue, group = own_valkey(name), "queue/mail", "mailer"
    client: Any = redis.Redis.from_url(server.url)
    create_users([client], queue)
    with closing(Router.from_url(with_user(server.url, "consumer"), claim_seconds=0.05)) as router:
        lists, first = router.lists, Marker(1, 1, "t")
        lists._history_size = 1
        kinds = (None, '{"lifo": "1"}', '{"runat": "2030-01-01T00:00:00Z"}')
        runs = [run for headers in kinds for run in several(headers)]
        router.leave([queue], 10, 5)
        assert router.open(group, [queue]) == {}
        assert router.publish([Part(queue, None, first, runs)]) == [first]
        found = router.read(group, "one", [queue], 2, 0)
        assert router.renew(group, "one", found) == found
        router.hand_back(group, "one", found[1:])
        router.ack(group, found[:1], [Settled("waiting")])
        router.settle(queue, {uuid.UUID(found[0].receipt.partition(":")[0]): Settled("completed", b"1")})
        for status in ("ready", "delayed", "running", "completed"):
            for state in lists.jobs("mail", status, 1):
                assert status in ("running", "completed") or lists.cancel("mail", state.id) == status
        found = router.read(group, "one", [queue], 2, 0)
        client.zrem(f"{{{queue}}}:claims", found[0].receipt.partition(":")[0])
        age_redis(client, 1)
        router.claim(group, "two", queue, 0.05, 1)
        router.left(group, "one", queue, 5)
        assert eventually(lambda: lists.reclaim() or not lists.queues()[0].counts["running"])
        while more := router.read(group, "one", [queue], 5, 0):
            router.ack(group, more)
        router.read(group, "one", [queue], 5, 0.05)
        client.rpush(f"{{{queue}}}:ready:normal", "external")
        assert router.publish([Part(queue, first, first, runs)]) == [first], "the count is reset"
        assert router.inspect(queue).groups
        assert router.drop_group(group, queue)
    asked = {found["object"] for found in client.acl_log()}
    assert asked <= {"client|setinfo"}, "optional for redis-py"


def several(headers: str | None) -> list[Run]:
    return wire([(b"{}", str(uuid7()), "t", None, None, None, None, None, headers) for _ in range(3)], "1:t")
