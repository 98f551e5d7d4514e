"""Transport contract tests: reading."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.outbox.transport.contract.harness import data, published
from tests.outbox.transport.transports import (
    GROUP,
    part,
)


def test_a_group_starts_at_the_beginning_and_opening_again_changes_nothing(backend: Any) -> None:
    published(backend, "1", "2")
    assert backend.transport.open(GROUP, ["a"]) == {}
    assert data(backend.transport.read(GROUP, "one", ["a"], 10, 0)) == ["1", "2"]
    assert backend.transport.open(GROUP, ["a"]) == {}
    assert backend.transport.read(GROUP, "one", ["a"], 10, 0) == []
    assert backend.pending("a") == 2


def test_each_group_receives_all_entries_and_members_share_them(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    refused = backend.transport.open("other", ["a"])
    published(backend, "1", "2", "3")
    assert data(backend.transport.read(GROUP, "one", ["a"], 2, 0)) == ["1", "2"]
    assert data(backend.transport.read(GROUP, "two", ["a"], 2, 0)) == ["3"]
    if backend.is_queue:
        assert "outbox drop-group wallet" in str(refused["a"])
        return
    assert data(backend.transport.read("other", "one", ["a"], 10, 0)) == ["1", "2", "3"]


def test_count_applies_per_stream(backend: Any) -> None:
    streams = ["a", "b:0", "b:1"]
    backend.transport.open(GROUP, streams)
    for stream in streams:
        published(backend, "1", "2", "3", stream=stream)
    found = backend.transport.read(GROUP, "one", streams, 2, 0)
    assert [(d.stream, d.fields[b"data"]) for d in found] == [(s, n) for s in streams for n in (b"1", b"2")]
    assert {d.count for d in found} == {1}


def test_a_blocked_reader_is_woken_by_a_new_entry(backend: Any) -> None:
    backend.transport.open(GROUP, ["a", "b"])
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(backend.another().read, GROUP, "one", ["a", "b"], 10, 100)
        backend.transport.publish([part(1, stream="b")])
        assert data(reading.result(timeout=60)) == ["1.0"]


def test_blocking_read_times_out(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    assert backend.transport.read(GROUP, "one", ["a"], 10, 0.01) == []
    assert backend.transport.read(GROUP, "one", ["a"], 10, 0.0001) == []


def test_acknowledged_entries_are_not_pending(backend: Any) -> None:
    backend.transport.open(GROUP, ["a", "b"])
    published(backend, "1", "2")
    published(backend, "3", stream="b")
    found = backend.transport.read(GROUP, "one", ["a", "b"], 10, 0)
    backend.transport.ack(GROUP, [found[2], found[0]])
    assert (backend.pending("a"), backend.pending("b")) == (1, 0)
    backend.transport.ack(GROUP, found)
    backend.transport.ack(GROUP, found)
    backend.transport.ack(GROUP, [])
    assert backend.pending("a") == 0
    assert backend.transport.claim(GROUP, "two", "a", 0, 10).deliveries == []


def test_acknowledging_deleted_entries_does_nothing(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    published(backend, "1")
    found = backend.transport.read(GROUP, "one", ["a"], 10, 0)
    backend.lose("a")
    backend.transport.ack(GROUP, found)
