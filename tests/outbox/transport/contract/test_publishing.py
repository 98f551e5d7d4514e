"""Transport contract tests: publishing."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from outbox.envelope import Run
from outbox.errors import NotYetSafe
from outbox.transport import (
    Claim,
    Delivery,
    Marker,
    Part,
    Wait,
)
from tests.outbox.transport.contract.harness import ALL_CLIENTS, BINARY, in_stream, published
from tests.outbox.transport.transports import (
    GROUP,
    Server,
    marker,
    names,
    part,
)


def test_outbox_owns_stream_until_loss_or_reassignment(backend: Any) -> None:
    transport = backend.transport
    transport.publish([part(1, outbox="one")])
    transport.publish([part(2, marker(1), outbox="other")])
    transport.publish([part(3, marker(2), append=True)])
    transport.publish([part(1, stream="b")])
    assert transport.owners(["a", "b", "c"]) == {"a": "one", "b": None, "c": None}
    transport.own(["a", "c"], "other")
    transport.publish([part(4, marker(2), outbox="one"), part(2, marker(1), "b", outbox="one")])
    assert transport.owners(["a", "b", "c"]) == {"a": "other", "b": "one", "c": "other"}
    backend.lose("a")
    transport.publish([part(5, outbox="one")])
    assert transport.owners(["a"]) == {"a": "one"}


def test_batch_is_published_when_marker_matches(backend: Any) -> None:
    transport = backend.transport
    assert transport.markers(["a"]) == {"a": None}
    assert transport.publish([part(1, events=3, lanes=4)]) == [marker(1)]
    assert transport.publish([part(2, marker(1))]) == [marker(2)]
    assert in_stream(backend) == ["1.0", "1.1", "1.2", "2.0"]
    assert transport.markers(["a", "b"]) == {"a": marker(2), "b": None}
    assert transport.info("a").lanes == 1
    assert transport.info("b").lanes is None


def test_lane_count_is_stored_in_metadata(backend: Any) -> None:
    backend.transport.publish([part(1, stream="a:3", lanes=4)])
    assert backend.transport.info("a:3").lanes == 4


def test_publishing_again_adds_nothing(backend: Any) -> None:
    for _ in range(3):
        assert backend.transport.publish([part(1, events=2)]) == [marker(1)]
    assert in_stream(backend) == ["1.0", "1.1"]


@pytest.mark.parametrize(
    ("expected", "why"),
    [
        (None, "none is expected where one is"),
        (marker(1), "behind"),
        (marker(3), "ahead: the stream has lost a batch"),
        (Marker(1, 2, "other"), "the number of another history"),
        (Marker(2, 2, "token2"), "another epoch"),
    ],
)
def test_unexpected_marker_rejects_batch_and_is_returned(backend: Any, expected: Marker | None, why: str) -> None:
    backend.transport.publish([part(1)])
    backend.transport.publish([part(2, marker(1))])
    assert backend.transport.publish([part(7, expected)]) == [marker(2)], why
    assert in_stream(backend) == ["1.0", "2.0"]


def test_missing_expected_marker_rejects_batch(backend: Any) -> None:
    assert backend.transport.publish([part(2, marker(1))]) == [None]
    assert in_stream(backend) == []


def test_without_a_wait_there_is_nothing_to_confirm(backend: Any) -> None:
    backend.transport.confirm([])
    backend.transport.confirm(["a"])
    assert backend.transport.markers(["a"]) == {"a": None}
    assert backend.transport.publish([part(1)]) == [marker(1)]
    backend.transport.confirm(["a"])
    assert backend.transport.markers(["a"]) == {"a": marker(1)}


@pytest.mark.parametrize(
    "wait", [Wait(replicas=1, timeout_seconds=0.01), Wait(1, "all", 0.01)], ids=["WAIT", "WAITAOF"]
)
def test_batch_is_published_despite_durability_timeout(server: Server, wait: Wait) -> None:
    """The server has no replica and no persistence."""
    transport = server.another(wait)
    with pytest.raises(NotYetSafe, match=r"0 of 1.*0\.01|WAITAOF"):
        transport.publish([part(1, events=3)])
    assert transport.markers(["a"]) == {"a": marker(1)}
    assert len(server.entries("a")) == 3
    assert transport.publish([part(2)]) == [marker(1)], "a rejected batch needs no durability wait"


def test_streams_of_one_batch_are_independent(backend: Any) -> None:
    backend.transport.publish([part(1, stream="b")])
    found = backend.transport.publish(
        [
            part(2, stream="a"),
            part(2, marker(9), stream="b"),
            part(2, stream="c", events=2),
            part(2, marker(1), stream="d"),
        ]
    )
    assert found == [marker(2), marker(1), marker(2), None]
    assert [in_stream(backend, stream) for stream in "abcd"] == [["2.0"], ["1.0"], ["2.0", "2.1"], []]


def test_only_one_concurrent_relay_publishes(backend: Any) -> None:
    transports = [backend.another() for _ in range(8)]
    barrier = threading.Barrier(8)

    def publish(n: int) -> Marker | None:
        barrier.wait()
        (found,) = transports[n].publish([part(n, marker=Marker(1, 1, f"relay{n}"), events=5)])
        return found

    with ThreadPoolExecutor(8) as pool:
        found = set(pool.map(publish, range(8)))
    assert len(found) == 1
    (winner,) = found
    assert in_stream(backend) == [f"{winner.token.removeprefix('relay')}.{n}" for n in range(5)]


def test_a_lost_stream_has_no_marker_and_can_be_published_again(backend: Any) -> None:
    backend.transport.publish([part(1)])
    backend.lose("a")
    assert backend.transport.markers(["a"]) == {"a": None}
    assert backend.transport.publish([part(2, marker(1))]) == [None]
    assert backend.transport.publish([part(1)]) == [marker(1)]
    assert in_stream(backend) == ["1.0"]


def test_empty_batch_sets_marker_without_stream(backend: Any) -> None:
    assert backend.transport.publish([part(1, events=0)]) == [marker(1)]
    assert backend.transport.markers(["a"]) == {"a": marker(1)}
    assert backend.transport.publish([part(2, marker(1))]) == [marker(2)]
    assert in_stream(backend) == ["2.0"]
    state = backend.transport.inspect("a")
    assert (state.length, state.missing) == (1, 0)


def test_existing_group_does_not_affect_first_batch(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    assert backend.transport.markers(["a"]) == {"a": None}
    assert backend.transport.publish([part(1)]) == [marker(1)]


def test_external_entries_preserve_marker(backend: Any) -> None:
    backend.transport.publish([part(1)])
    published(backend, "external")
    assert backend.transport.markers(["a"]) == {"a": marker(1)}
    assert backend.transport.publish([part(2, marker(1))]) == [marker(2)]


def test_deleted_entries_do_not_disturb_the_marker(backend: Any) -> None:
    backend.transport.publish([part(1, events=2)])
    backend.transport.open(GROUP, ["a"])
    for delivery in backend.transport.read(GROUP, "one", ["a"], 10, 0):
        backend.delete("a", delivery.receipt)
    assert backend.transport.markers(["a"]) == {"a": marker(1)}


def test_payload_bytes_are_preserved(backend: Any) -> None:
    payloads = [b"\xff\xfe\x00\x80", BINARY, b"", b"x" * 100_000, "é😀".encode()]
    ids = [str(n) for n in range(len(payloads))]
    run = Run(["data", "id", "type", "x"], [payloads, ids, ["té😀"] * len(payloads), [""] * len(payloads)])
    assert backend.transport.publish([Part("a", None, marker(1), [run])]) == [marker(1)]
    published(backend, "good")
    backend.transport.open(GROUP, ["a"])
    found = backend.transport.read(GROUP, "one", ["a"], 10, 0)
    assert [d.fields[b"data"] for d in found] == [*payloads, b"good"]
    assert found[0].fields[b"type"].decode() == "té😀"
    assert found[0].fields[b"x"] == b""
    backend.transport.ack(GROUP, found)
    assert backend.pending("a") == 0


def test_external_fields_may_contain_any_bytes(backend: Any) -> None:
    backend.add("a", {b"\xff\x00": BINARY})
    backend.transport.open(GROUP, ["a"])
    (found,) = backend.transport.read(GROUP, "one", ["a"], 10, 0)
    assert found.fields == {b"\xff\x00": BINARY}


@pytest.mark.parametrize("backend", ALL_CLIENTS, indirect=True)
def test_replies_are_independent_of_client_configuration(backend: Any) -> None:
    """Covers empty and non-empty replies of every command."""
    transport = backend.transport
    assert transport.markers(["a"]) == {"a": None}
    assert transport.open(GROUP, ["a", "b"]) == {}
    assert transport.read(GROUP, "c1", ["a", "b"], 10, 0.01) == []
    assert transport.claim(GROUP, "c1", "a", 0, 10) == Claim([], [], None)
    assert transport.publish([part(1, events=2)]) == [marker(1)]
    assert transport.markers(["a", "b"]) == {"a": marker(1), "b": None}
    read = transport.read(GROUP, "c1", ["a", "b"], 10, 0.01)
    assert [(type(d), d.stream, type(d.receipt), type(d.fields), d.count) for d in read] == [
        (Delivery, "a", str, dict, 1)
    ] * 2
    claimed = transport.claim(GROUP, "c2", "a", 0, 10)
    again = [Delivery(d.stream, c.receipt, d.fields, 2) for d, c in zip(read, claimed.deliveries, strict=True)]
    assert (claimed, names(again)) == (Claim(again, [], None), names(read))
    transport.ack(GROUP, claimed.deliveries)
    assert transport.claim(GROUP, "c1", "a", 0, 10) == Claim([], [], None)


@pytest.mark.long
def test_a_large_batch_is_published_whole_and_in_order(backend: Any) -> None:
    assert backend.transport.publish([part(1, events=3000)]) == [marker(1)]
    assert in_stream(backend) == [f"1.{n}" for n in range(3000)]
