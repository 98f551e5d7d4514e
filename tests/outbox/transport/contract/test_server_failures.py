"""Transport contract tests: server failures."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import redis

from outbox.embedded import ValkeyServer
from outbox.errors import GroupLost, StreamUnusable, TransportError, TransportUnavailable
from outbox.transport import (
    Delivery,
    StreamTransport,
)
from tests.outbox.transport.contract.harness import data, in_stream, is_blocked
from tests.outbox.transport.transports import (
    GROUP,
    SERVERS,
    Server,
    marker,
    part,
)
from tests.support.waiting import eventually


@pytest.mark.parametrize("opened", [True, False])
def test_read_and_claim_report_missing_group(backend: Any, opened: bool) -> None:
    if opened:
        backend.transport.open("other", ["a"])
    for call in (
        lambda: backend.transport.read(GROUP, "one", ["a"], 10, 0),
        lambda: backend.transport.read(GROUP, "one", ["a"], 10, 1),
        lambda: backend.transport.claim(GROUP, "one", "a", 0, 10),
    ):
        with pytest.raises(GroupLost) as lost:
            call()
        assert lost.value.retryable


def test_recreated_group_receives_all_entries(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    backend.transport.publish([part(1)])
    backend.transport.read(GROUP, "one", ["a"], 10, 0)
    backend.lose("a")
    backend.transport.publish([part(1)])
    with pytest.raises(GroupLost):
        backend.transport.read(GROUP, "one", ["a"], 10, 0)
    backend.transport.open(GROUP, ["a"])
    assert data(backend.transport.read(GROUP, "one", ["a"], 10, 0)) == ["1.0"]


def test_stream_deletion_fails_blocked_read(backend: Any) -> None:
    backend.transport.open(GROUP, ["a", "b"])
    reader = backend.another()
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(reader.read, GROUP, "one", ["a", "b"], 10, 100)
        eventually(lambda: is_blocked(backend) or reading.done())
        backend.lose("a")
        with pytest.raises(GroupLost):
            reading.result(timeout=60)


@pytest.mark.parametrize(
    "loss",
    [
        "stream",
        "marker",
        "recreated with a group",
        "recreated by an external client",
        "recreated later",
        "garbled marker",
        "older dump",
    ],
)
def test_a_stream_that_lost_entries_counts_as_having_no_marker(server: Server, loss: str) -> None:
    server.transport.publish([part(1, events=2)])
    key, metadata_key = server.key("a"), f"{server.key('a')}:relay"
    dump = server.raw.dump(key)
    server.transport.publish([part(2, marker(1))])
    if loss != "marker" and loss != "garbled marker":
        server.raw.delete(key)
    match loss:
        case "marker":
            server.raw.delete(metadata_key)
        case "recreated with a group":
            server.transport.open(GROUP, ["a"])
        case "recreated by an external client":
            for n in range(5):
                server.raw.xadd(key, {"data": "x"}, id=f"5-{n + 1}")
        case "recreated later":  # detectable only by the entry count
            for _ in range(2):
                server.raw.xadd(key, {"data": "x"})
        case "garbled marker":
            server.raw.hset(metadata_key, "batch", "nonsense")
        case "older dump":
            server.raw.restore(key, 0, dump)
    assert server.transport.markers(["a"]) == {"a": None}
    assert server.transport.publish([part(3, marker(2))]) == [None]


def test_one_key_of_another_type_stops_only_its_own_stream(server: Server) -> None:
    server.raw.set(server.key("b"), "x")
    server.raw.set(f"{server.key('c')}:relay", "x")
    one, two, three, four = server.transport.publish([part(1, stream=stream) for stream in "abcd"])
    assert (one, four) == (marker(1), marker(1))
    assert isinstance(two, StreamUnusable)
    assert isinstance(three, StreamUnusable)
    assert (two.code, two.retryable) == ("WRONGTYPE", True)
    assert in_stream(server, "d") == ["1.0"]
    markers = server.transport.markers(["a", "b"])
    assert markers["a"] == marker(1)
    assert isinstance(markers["b"], StreamUnusable)
    unusable = server.transport.open(GROUP, ["a", "b", "d"])
    assert list(unusable) == ["b"]
    assert isinstance(unusable["b"], StreamUnusable)
    found: list[Delivery] = []
    with pytest.raises(StreamUnusable):
        for _ in range(2):  # in a cluster, entries of other streams are returned first
            found += server.transport.read(GROUP, "one", ["a", "b"], 10, 0)
    found += server.transport.read(GROUP, "one", ["a", "d"], 10, 0)
    assert [(d.stream, d.fields[b"data"]) for d in found] == [("a", b"1.0"), ("d", b"1.0")]
    server.raw.delete(server.key("b"))
    assert server.transport.publish([part(1, stream="b")]) == [marker(1)]


def test_scripts_may_be_flushed_at_any_time(server: Server) -> None:
    expected = None
    for seq in range(1, 4):
        server.raw.script_flush()
        assert server.transport.publish([part(seq, expected), part(seq, expected, stream="b")]) == [marker(seq)] * 2
        server.raw.script_flush()
        assert server.transport.markers(["a"]) == {"a": marker(seq)}
        expected = marker(seq)
    assert in_stream(server) == in_stream(server, "b") == ["1.0", "2.0", "3.0"]
    server.transport.open(GROUP, ["a", "b"])
    found = server.transport.read(GROUP, "one", ["a", "b"], 10, 0)
    server.raw.script_flush()
    assert server.transport.renew(GROUP, "one", found) == found


def test_group_deletion_fails_read(server: Server) -> None:
    server.transport.open(GROUP, ["a"])
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(server.another().read, GROUP, "one", ["a"], 10, 100)
        eventually(lambda: is_blocked(server))
        server.raw.xgroup_destroy(server.key("a"), GROUP)
        with pytest.raises(GroupLost):
            reading.result(timeout=60)


def test_key_type_change_fails_read(server: Server) -> None:
    server.transport.open(GROUP, ["a"])
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(server.another().read, GROUP, "one", ["a"], 10, 100)
        eventually(lambda: is_blocked(server))
        server.raw.set(server.key("a"), "x")
        with pytest.raises((GroupLost, StreamUnusable)):
            reading.result(timeout=60)
    assert isinstance(server.transport.open(GROUP, ["a"])["a"], StreamUnusable)


def test_all_keys_begin_with_the_prefix_and_share_a_slot(server: Server) -> None:
    server.transport.publish([part(1, stream="a:3")])
    keys = sorted(server.raw.scan_iter(match=f"{server.prefix}*", count=1000))
    assert keys == [server.key("a:3").encode(), f"{server.key('a:3')}:relay".encode()]
    assert {key[key.index(b"{") : key.index(b"}")] for key in keys} == {b"{a:3"}


def test_unreachable_server_is_unavailable(closed_ports: list[int]) -> None:
    transport = StreamTransport.from_url(f"redis://127.0.0.1:{closed_ports[0]}/0", timeout_seconds=1)
    for call in (
        lambda: transport.markers(["a"]),
        lambda: transport.publish([part(1)]),
        lambda: transport.info("a"),
        lambda: transport.open(GROUP, ["a"]),
        lambda: transport.read(GROUP, "one", ["a"], 1, 0),
        lambda: transport.claim(GROUP, "one", "a", 0, 1),
        lambda: transport.ack(GROUP, [Delivery("a", "1-1", {})]),
        lambda: transport.hand_back(GROUP, "one", [Delivery("a", "1-1", {})]),
        lambda: transport.recount(GROUP, "one", [Delivery("a", "1-1", {})]),
        lambda: transport.renew(GROUP, "one", [Delivery("a", "1-1", {})]),
    ):
        with pytest.raises(TransportUnavailable) as error:
            call()
        assert isinstance(error.value.__cause__, redis.RedisError)
        assert error.value.retryable
    transport.close()


@pytest.mark.parametrize("name", SERVERS)
def test_a_full_server_adds_a_batch_whole_or_not_at_all(name: str, own_valkey: Callable[..., ValkeyServer]) -> None:
    server = Server(own_valkey(name).url, 3, False)
    server.transport.publish([part(1)])
    server.transport.open(GROUP, ["a"])
    found = server.transport.read(GROUP, "one", ["a"], 10, 0)
    server.raw.config_set("maxmemory", "1")
    (refused,) = server.transport.publish([part(2, marker(1), events=3)])
    assert isinstance(refused, TransportUnavailable)
    assert refused.code == "OOM"
    assert server.transport.renew(GROUP, "one", found) == server.transport.recount(GROUP, "one", found) == found
    server.transport.hand_back(GROUP, "one", found)
    server.transport.ack(GROUP, found)
    server.raw.config_set("maxmemory", "0")
    assert server.transport.markers(["a"]) == {"a": marker(1)}
    assert server.transport.publish([part(2, marker(1), events=3)]) == [marker(2)]
    assert in_stream(server) == ["1.0", "2.0", "2.1", "2.2"]
    server.close()


@pytest.mark.parametrize("name", SERVERS)
def test_transport_reconnects_after_restart(name: str, own_valkey: Callable[..., ValkeyServer]) -> None:
    process = own_valkey(name)
    server = Server(process.url, 2, True)
    server.transport.publish([part(1)])
    process.kill()
    with pytest.raises(TransportUnavailable):
        server.transport.publish([part(2, marker(1))])
    process.start()
    found = eventually(lambda: server.transport.publish([part(1)]), ignoring=(TransportError,))
    assert found == [marker(1)]
    server.raw.close()
