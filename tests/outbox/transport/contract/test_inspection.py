"""Transport contract tests: inspection."""

from __future__ import annotations

import uuid
from typing import Any

import pytest

from outbox.envelope import wire
from outbox.errors import GroupLost, StreamUnusable
from outbox.transport import (
    GroupState,
    Part,
    StreamInfo,
    StreamState,
)
from tests.outbox.transport.contract.harness import batch, group_of, only_streams, progress, publish_batches, trim
from tests.outbox.transport.transports import (
    GROUP,
    Server,
    label,
    later_ids,
    marker,
    names,
    part,
)
from tests.support.waiting import eventually


def test_missing_stream_has_empty_state(backend: Any) -> None:
    assert backend.transport.inspect("a", keep_seconds=0) == StreamState(0, 0, 0, [])


def test_the_ids_after_a_batch_newest_first(backend: Any) -> None:
    run = [
        wire([(b"", str(uuid.UUID(int=seq * 10 + n)), "t", *[None] * 6) for n in range(2)], label(seq))
        for seq in (3, 5, 9)
    ]
    before = None
    for seq, runs in zip((3, 5, 9), run, strict=True):
        backend.transport.publish([Part("a", before, marker(seq), runs)])
        before = marker(seq)
    for after, limit, wanted in ((3, 9, [91, 90, 51, 50]), (4, 9, [91, 90, 51, 50]), (9, 9, []), (0, 3, [91, 90, 51])):
        assert [found.int for found in backend.transport.ids_after("a", after, limit)] == wanted
    assert backend.transport.ids_after("nothing", 0, 9) == []


def test_ids_after_spans_pages(backend: Any) -> None:
    rows = [(b"", str(uuid.UUID(int=n)), "t", *[None] * 6) for n in range(250)]
    backend.transport.publish([Part("a", None, marker(1), wire(rows, label(1)))])
    assert [found.int for found in backend.transport.ids_after("a", 0, 1000)] == [*range(249, -1, -1)]


def test_inspect_returns_marker(backend: Any) -> None:
    assert backend.transport.inspect("a").marker is None
    backend.transport.publish([Part("a", None, marker(1, epoch=7), batch(1).runs)])
    assert backend.transport.inspect("a").marker == marker(1, epoch=7)


def test_group_progress(backend: Any) -> None:
    publish_batches(backend, 3, 5, 9)
    backend.transport.open(GROUP, ["a"])
    few = 3 if backend.is_queue else 5
    assert progress(backend) == (0, None, 2, 2, 2)[:few]
    first, second, third = backend.transport.read(GROUP, "one", ["a"], 3, 0)
    assert progress(backend) == (3, *names([first]), 2, 4, 1)[:few]
    backend.transport.ack(GROUP, [first, third])
    assert progress(backend) == (1, *names([second]), 2, 4, 1)[:few]
    backend.transport.ack(GROUP, [second])
    assert progress(backend) == (0, None, 4, 4, 1)[:few]
    backend.transport.ack(GROUP, backend.transport.read(GROUP, "one", ["a"], 10, 0))
    assert progress(backend) == (0, None, 9, 9, 0)[:few]
    assert backend.transport.info("a") == StreamInfo(1, 3600)


@only_streams
def test_only_fully_acknowledged_entries_are_trimmed(backend: Any) -> None:
    publish_batches(backend, 1, 2, 3)
    assert trim(backend) == 6, "nothing is trimmed without a group"
    backend.transport.open(GROUP, ["a"])
    backend.transport.open("slow", ["a"])
    backend.transport.ack(GROUP, backend.transport.read(GROUP, "one", ["a"], 10, 0))
    assert trim(backend) == 6
    first, *rest = backend.transport.read("slow", "one", ["a"], 4, 0)
    backend.transport.ack("slow", rest)
    assert trim(backend) == 6, "the first is still pending"
    backend.transport.ack("slow", [first])
    assert trim(backend, "slow", "lost") == 6, "a declared group is missing"
    assert trim(backend, "slow") == 2, "trimming is exact, not approximate"
    assert [d.fields[b"id"] for d in backend.transport.read("slow", "one", ["a"], 10, 0)] == [b"3.0", b"3.1"]
    assert group_of(backend.transport.inspect("a")).acked == 3
    assert backend.transport.markers(["a"]) == {"a": marker(3)}


def test_entries_within_retention_are_not_trimmed(server: Server) -> None:
    publish_batches(server, 1)
    server.transport.open(GROUP, ["a"])
    server.transport.ack(GROUP, server.transport.read(GROUP, "one", ["a"], 10, 0))
    assert server.transport.inspect("a", keep_seconds=60).length == 2
    assert server.transport.inspect("a", keep_seconds=10**9).length == 2


def test_external_deletions_are_missing_until_marker_restart(backend: Any) -> None:
    publish_batches(backend, 1, 2)
    backend.transport.open(GROUP, ["a"])
    deliveries = backend.transport.read(GROUP, "one", ["a"], 3, 0)
    backend.transport.ack(GROUP, deliveries)
    if not backend.is_queue:
        trim(backend)
    (fourth,) = backend.transport.read(GROUP, "one", ["a"], 1, 0)
    backend.delete("a", fourth.receipt)
    if backend.is_queue:  # the loss is detected on access
        assert backend.transport.claim(GROUP, "two", "a", 0, 10).missing == names([fourth])
    assert backend.transport.publish([batch(3, marker(2))]) == [marker(3)]
    assert backend.transport.inspect("a").missing == 1
    assert backend.transport.publish([Part("a", marker(3), marker(3), [])]) == [marker(3)]
    assert backend.transport.inspect("a").missing == 0
    assert backend.transport.info("a") == StreamInfo(1, 3600)
    (last,) = backend.transport.read(GROUP, "one", ["a"], 1, 0)
    backend.delete("a", last.receipt)
    if backend.is_queue:
        backend.transport.claim(GROUP, "two", "a", 0, 10)
    assert backend.transport.inspect("a").missing == 1, "counting restarts there"


@only_streams
def test_old_entries_that_every_group_has_acknowledged_are_not_missing(backend: Any) -> None:
    publish_batches(backend, 1, 2)
    backend.transport.open(GROUP, ["a"])
    old = backend.transport.read(GROUP, "one", ["a"], 10, 0)
    backend.transport.ack(GROUP, old)
    assert backend.transport.publish([batch(2, marker(2))]) == [marker(2)], "once more"
    for delivery in old:
        backend.delete("a", delivery.receipt)
    for groups, needed, missing in [
        ((), None, 4),
        ((GROUP,), 0, 4),
        ((), 1, 4),
        ((GROUP, "lost"), 1, 4),
        ((GROUP,), 1, 0),
        ((), None, 0),
    ]:
        assert backend.transport.inspect("a", groups=groups, needed=needed).missing == missing, (groups, needed)
    (new,) = backend.transport.read(GROUP, "one", ["a"], 1, 0)
    backend.delete("a", new.receipt)
    assert backend.transport.inspect("a", groups=[GROUP], needed=1).missing == 1


def test_trimmed_entries_of_republished_batch_are_missing(server: Server) -> None:
    """The batch is incomplete even though its last entry exists."""
    publish_batches(server, 1, 2)
    server.transport.open(GROUP, ["a"])
    assert server.transport.publish([batch(2, marker(2))]) == [marker(2)]
    for length, missing in ((2, 0), (1, 1)):
        server.raw.xtrim(server.key("a"), maxlen=length, approximate=False)
        assert server.transport.inspect("a", groups=[GROUP], needed=1).missing == missing


def test_externally_recreated_stream_has_no_marker(server: Server) -> None:
    """The number of external entries makes no difference."""
    publish_batches(server, 1, 2)
    server.add("a", {b"a": b"external"})
    assert server.transport.markers(["a"]) == {"a": marker(2)}
    later = later_ids(server.raw, server.key("a"), 8)
    for entry_ids in (["1-1", *later], later):
        server.raw.delete(server.key("a"))
        for entry_id in entry_ids:
            server.raw.xadd(server.key("a"), {b"a": b"external"}, entry_id)
            assert server.transport.markers(["a"]) == {"a": None}


@only_streams
def test_append_preserves_marker_and_missing_count(backend: Any) -> None:
    publish_batches(backend, 1, 2)
    backend.transport.open(GROUP, ["a"])
    (first,) = backend.transport.read(GROUP, "one", ["a"], 1, 0)
    backend.transport.ack(GROUP, [first])
    (second,) = backend.transport.read(GROUP, "one", ["a"], 1, 0)
    backend.delete("a", second.receipt)
    again = Part("a", marker(2), marker(2), part(7, events=2).runs, append=True)
    assert backend.transport.publish([again, again]) == [marker(2), marker(2)]
    state = backend.transport.inspect("a")
    assert (state.length, state.missing, state.marker) == (3 + 4, 1, marker(2))
    assert group_of(state).basis == label(2)
    stale = Part("a", marker(1), marker(1), part(7).runs, append=True)
    assert backend.transport.publish([stale]) == [marker(2)], "rejected if the marker differs"


def test_appends_are_counted_until_stream_loss(backend: Any) -> None:
    publish_batches(backend, 1)
    assert backend.transport.info("a").replayed is None
    append = Part("a", marker(1), marker(1), part(7).runs, append=True)
    backend.transport.publish([append, append])
    started, parts = backend.transport.info("a").replayed
    assert parts == 2
    backend.transport.publish([batch(2, marker(1))])
    backend.transport.publish([Part("a", marker(2), marker(2), part(7).runs, append=True)])
    assert backend.transport.info("a").replayed == (started, 3)
    backend.lose("a")
    publish_batches(backend, 1)
    assert backend.transport.info("a").replayed is None
    backend.transport.publish([append])
    again, parts = backend.transport.info("a").replayed
    assert (again != started, parts) == (True, 1)
    backend.transport.publish([Part("a", marker(1), marker(1), part(7).runs)])
    assert backend.transport.info("a").replayed is None, "a relay repaired the stream"


def test_group_progress_names_its_source_batch(backend: Any) -> None:
    publish_batches(backend, 1, 2)
    backend.transport.open(GROUP, ["a"])
    assert group_of(backend.transport.inspect("a")).basis == label(2 if backend.is_queue else 1)
    backend.transport.ack(GROUP, backend.transport.read(GROUP, "one", ["a"], 10, 0))
    assert group_of(backend.transport.inspect("a")).basis == label(2), "without entries, the marker is used"


def test_corrupt_metadata_at_worst_reads_as_missing_marker(server: Server) -> None:
    for field, value, last in [
        ("added", "x", None), ("added", "nan", None), ("last", "x", None), ("batch", b"1:1:\xff", None),
        ("batch", "x", None),
        ("absent", "x", marker(1)), ("since", "x", marker(1)),
    ]:  # fmt: skip
        publish_batches(server, 1)
        server.raw.hset(server.key("a") + ":relay", field, value)
        assert server.transport.markers(["a"]) == {"a": last}, field
        assert server.transport.inspect("a").marker == last
        assert server.transport.publish([batch(2, last)]) == [marker(2)]
        server.raw.delete(server.key("a"), server.key("a") + ":relay")


def test_external_groups_may_have_any_name(server: Server) -> None:
    publish_batches(server, 1)
    for name in (b"\xff", b"a\0b"):
        server.raw.execute_command("XGROUP", "CREATE", server.key("a"), name, "0")
        server.raw.execute_command("XREADGROUP", "GROUP", name, b"\xfe", "STREAMS", server.key("a"), ">")
        server.raw.execute_command("XGROUP", "SETID", server.key("a"), name, "$")
    assert {group.name for group in server.transport.inspect("a").groups} == {"\\xff", "a\0b"}


def test_rewound_group_needs_entries_before_its_pending_entries(server: Server) -> None:
    publish_batches(server, 1)
    server.raw.execute_command("XGROUP", "CREATE", server.key("a"), GROUP, "$")
    assert server.transport.publish([batch(2, marker(1))]) == [marker(2)]
    (pending,) = server.transport.read(GROUP, "one", ["a"], 1, 0)
    server.raw.execute_command("XGROUP", "SETID", server.key("a"), GROUP, "0")
    state = server.transport.inspect("a", keep_seconds=0)
    assert (state.trimmed, group_of(state).acked, group_of(state).oldest_pending) == (0, 0, pending.receipt)


def test_future_entry_does_not_block_trimming(server: Server) -> None:
    server.raw.xadd(server.key("a"), {"x": "y"}, id="99999999999999-0")
    publish_batches(server, 1, 2)
    server.transport.open(GROUP, ["a"])
    server.transport.ack(GROUP, server.transport.read(GROUP, "one", ["a"], 4, 0))
    assert server.transport.inspect("a", keep_seconds=3600).trimmed == 4, "the entry's age is unknown"
    assert server.transport.inspect("a", keep_seconds=0).length == 1, "the last one is still to be read"


def test_retention_metadata_is_written_without_publishing(backend: Any) -> None:
    backend.transport.leave(["a", "b"], 60, 1_700_000_000)
    assert backend.transport.info("a") == backend.transport.info("b") == StreamInfo(None, 60, 1_700_000_000, 0)
    assert backend.transport.markers(["a"]) == {"a": None}
    publish_batches(backend, 1)
    assert backend.transport.info("a") == StreamInfo(1, 3600, 1_700_000_000, 0)
    backend.transport.leave(["a"], 3600, 1_700_000_001, 5)
    assert backend.transport.info("a") == StreamInfo(1, 3600, 1_700_000_001, 5)
    backend.transport.leave(["a"], 7200, None, 6)
    assert backend.transport.info("a") == StreamInfo(1, 7200, 1_700_000_001, 6), "existing metadata is preserved"
    assert backend.transport.markers(["a"]) == {"a": marker(1)}


def test_full_server_preserves_metadata(server: Server) -> None:
    """A rejected write keeps the older value, which only extends ledger retention."""
    server.transport.leave(["a"], 60, 1)
    server.limit_memory(1)
    try:
        server.transport.leave(["a"], 60, 2)
    finally:
        server.limit_memory(0)
    assert server.transport.info("a").oldest == 1
    server.raw.set(f"{server.key('b')}:relay", "x")
    server.transport.leave(["b", "a"], 60, 3)
    assert server.transport.info("a").oldest == 3
    server.raw.hset(f"{server.key('a')}:relay", "oldest", "9" * 40)
    assert server.transport.info("a").oldest is None, "no time"


@only_streams
def test_republished_batches_do_not_count_as_progress(backend: Any) -> None:
    publish_batches(backend, 1, 2, 3)
    backend.transport.open(GROUP, ["a"])
    assert backend.transport.publish([batch(2, marker(3))]) == [marker(2)]
    assert backend.transport.publish([batch(3, marker(2))]) == [marker(3)]
    backend.transport.ack(GROUP, backend.transport.read(GROUP, "one", ["a"], 5, 0))
    assert group_of(backend.transport.inspect("a")) == GroupState(GROUP, 0, None, None, None, 0)
    backend.transport.ack(GROUP, backend.transport.read(GROUP, "one", ["a"], 2, 0))
    assert group_of(backend.transport.inspect("a")) == GroupState(GROUP, 0, None, 1, 1, 1)
    backend.transport.ack(GROUP, backend.transport.read(GROUP, "one", ["a"], 10, 0))
    assert group_of(backend.transport.inspect("a")).acked == 3


def test_names_with_pending_deliveries_are_never_removed(server: Server) -> None:
    backend = server.transport
    publish_batches(server, 1, 2)
    backend.open(GROUP, ["a"])
    (held,) = backend.read(GROUP, "busy", ["a"], 1, 0)
    backend.ack(GROUP, backend.read(GROUP, "idle", ["a"], 10, 0))
    assert backend.forget_consumers(GROUP, "a", 3600) == []
    assert backend.forget_consumers(GROUP, "a", 3600, ["busy", "idle"]) == ["idle"]
    backend.ack(GROUP, [held])
    assert eventually(lambda: backend.forget_consumers(GROUP, "a", 0.01)) == ["busy"]
    with pytest.raises(GroupLost):
        backend.forget_consumers("other", "a", 0)


def test_drop_group_deletes_group(backend: Any) -> None:
    publish_batches(backend, 1)
    backend.transport.open(GROUP, ["a"])
    assert backend.transport.drop_group(GROUP, "a") is True
    assert backend.transport.drop_group(GROUP, "a") is False
    assert backend.transport.drop_group(GROUP, "nowhere") is False
    assert backend.transport.inspect("a").groups == []


def test_memory_share(server: Server) -> None:
    assert server.transport.memory_share() is None
    server.limit_memory(10 << 30)
    try:
        assert 0 < (server.transport.memory_share() or 0) < 0.5
    finally:
        server.limit_memory(0)


def test_exhausted_stream_id_error_names_remedy(server: Server) -> None:
    publish_batches(server, 1, 2)
    server.raw.xadd(server.key("a"), {"by": "external"}, id="18446744073709551615-18446744073709551615")
    for _ in range(2):
        refused, other = server.transport.publish([part(3, marker(2)), part(3, stream="b")])
        assert isinstance(refused, StreamUnusable)
        assert "DEL" in str(refused)
        assert other == marker(3)
    assert server.transport.markers(["a"]) == {"a": marker(2)}
    server.raw.delete(server.key("a"))
    assert server.transport.publish([part(3, marker(2))]) == [None], "unacknowledged events must be republished"


def test_recreated_stream_with_old_marker_is_not_acknowledged(server: Server) -> None:
    """The stream is deleted, and a consumer recreates it before the relay's next check."""
    publish_batches(server, 1, 2, 3)
    server.raw.delete(server.key("a"))
    server.transport.open(GROUP, ["a"])
    state = server.transport.inspect("a", keep_seconds=0)
    assert (group_of(state).acked, state.missing) == (0, 0)
    server.add("a", {b"id": b"x"})
    assert group_of(server.transport.inspect("a")).acked is None
