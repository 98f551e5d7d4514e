"""Transport contract tests: claiming."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

from outbox.errors import GroupLost
from outbox.transport import (
    Delivery,
)
from tests.outbox.transport.contract.harness import Memory, data, published, released
from tests.outbox.transport.transports import (
    GROUP,
    Server,
    names,
)
from tests.support.waiting import eventually


def test_only_idle_entries_are_claimed(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    published(backend, "1", "2")
    backend.transport.read(GROUP, "one", ["a"], 10, 0)
    assert backend.transport.claim(GROUP, "two", "a", 60, 10).deliveries == []
    claimed = eventually(lambda: backend.transport.claim(GROUP, "two", "a", 0.02, 10).deliveries)
    assert (data(claimed), [d.count for d in claimed]) == (["1", "2"], [2, 2])
    assert backend.transport.claim(GROUP, "three", "a", 60, 10).deliveries == []
    again = backend.transport.claim(GROUP, "three", "a", 0, 10).deliveries
    assert [d.count for d in again] == [3, 3]
    assert names(again) == names(claimed)


def test_claim_pagination(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    published(backend, *map(str, range(10)))
    backend.transport.read(GROUP, "one", ["a"], 100, 0)
    seen, cursor, pages = [], None, 0
    while True:
        claim = backend.transport.claim(GROUP, "two", "a", 0, 4, cursor)
        seen += data(claim.deliveries)
        pages, cursor = pages + 1, claim.cursor
        if cursor is None:
            break
    assert (seen, pages) == ([str(n) for n in range(10)], 3)


def test_claim_pages_skip_active_entries(backend: Any) -> None:
    """Renewed older deliveries do not delay the claiming of idle ones."""
    backend.transport.open(GROUP, ["a"])
    published(backend, *map(str, range(10)))
    found = backend.transport.read(GROUP, "one", ["a"], 100, 0)
    backend.age(found)
    busy, idle = found[:6], found[6:]
    assert backend.transport.renew(GROUP, "one", busy) == busy
    page = backend.transport.claim(GROUP, "two", "a", 60, 3)
    assert names(page.deliveries) == names(idle[:3])
    assert page.cursor is not None
    page = backend.transport.claim(GROUP, "two", "a", 60, 3, page.cursor)
    assert (names(page.deliveries), page.cursor) == (names(idle[3:]), None)
    assert backend.transport.claim(GROUP, "two", "a", 60, 3).deliveries == []


def test_deleted_pending_entries_are_reported_and_removed(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    published(backend, "1", "2", "3")
    found = backend.transport.read(GROUP, "one", ["a"], 10, 0)
    backend.delete("a", found[1].receipt)
    claim = backend.transport.claim(GROUP, "two", "a", 0, 10)
    assert (data(claim.deliveries), claim.missing) == (["1", "3"], names(found[1:2]))
    assert backend.pending("a") == 2
    assert backend.transport.claim(GROUP, "three", "a", 0, 10).missing == []


def test_concurrent_claimers_get_each_delivery_once(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    names = [str(n) for n in range(100)]
    published(backend, *names)
    backend.age(backend.transport.read(GROUP, "dead", ["a"], 100, 0))
    idle_seconds = 3600  # a new claim cannot expire during the test
    transports = [backend.another() for _ in range(8)]
    barrier = threading.Barrier(8)

    def claim(n: int) -> list[Delivery]:
        barrier.wait()
        got, cursor = [], None
        while True:
            page = transports[n].claim(GROUP, f"c{n}", "a", idle_seconds, 10, cursor)
            got += page.deliveries
            assert page.missing == []
            if (cursor := page.cursor) is None:
                return got

    with ThreadPoolExecutor(8) as pool:
        claimed = [delivery for got in pool.map(claim, range(8)) for delivery in got]
    assert sorted(data(claimed), key=int) == names
    assert {delivery.count for delivery in claimed} == {2}


def test_recovered_deliveries_keep_their_counts(backend: Any) -> None:
    backend.transport.open(GROUP, ["a", "b"])
    published(backend, "1", "2", "3", "4")
    published(backend, "5", stream="b")
    first = backend.transport.read(GROUP, "dead", ["a", "b"], 10, 0)
    backend.transport.ack(GROUP, first[3:4])
    (again,) = backend.transport.claim(GROUP, "dead", "a", 0, 1).deliveries
    left = backend.transport.left(GROUP, "dead", "a", 10)
    assert [(d.fields[b"data"], d.count) for d in left] == [(b"1", 2), (b"2", 1), (b"3", 1)]
    assert again in left
    assert data(backend.transport.left(GROUP, "dead", "a", 2)) == ["1", "2"]
    assert backend.transport.left(GROUP, "nobody", "a", 10) == []
    quick, other, count = ("2", "1", 2) if backend.is_queue else ("1", "2", 1)  # the longest idle or the oldest
    assert data(backend.transport.claim(GROUP, "quick", "a", 0, 1).deliveries) == [
        quick
    ]  # claimed before the replacement worker
    wanted = [left[0], left[1], replace(left[2], count=4), *backend.transport.left(GROUP, "dead", "b", 10)]
    assert data(backend.transport.inherit(GROUP, "heir", "dead", wanted)) == [other, "3", "5"]
    assert backend.transport.inherit(GROUP, "late", "dead", wanted) == []
    assert backend.transport.left(GROUP, "dead", "a", 10) == []
    assert [(d.fields[b"data"], d.count) for d in backend.transport.left(GROUP, "heir", "a", 10)] == [
        (other.encode(), count),
        (b"3", 4),
    ]
    assert data(backend.transport.left(GROUP, "quick", "a", 10)) == [quick]
    assert backend.transport.claim(GROUP, "other", "b", 60, 10).deliveries == [], "the replacement worker owns it"
    with pytest.raises(GroupLost):
        backend.transport.left("none", "dead", "a", 10)


def test_sparse_pending_entries_are_recovered(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    published(backend, *map(str, range(40)))
    for _ in range(2):
        backend.transport.read(GROUP, "dead", ["a"], 1, 0)
        backend.transport.read(GROUP, "other", ["a"], 19, 0)
    assert data(backend.transport.left(GROUP, "dead", "a", 10)) == ["0", "20"]


def test_recovery_leaves_deleted_entries_to_claim(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    published(backend, "1", "2")
    found = backend.transport.read(GROUP, "dead", ["a"], 10, 0)
    backend.delete("a", found[0].receipt)
    assert data(backend.transport.left(GROUP, "dead", "a", 10)) == ["2"]
    assert backend.transport.claim(GROUP, "other", "a", 0, 10).missing == names(found[:1])


def test_released_delivery_is_claimable_and_not_counted(backend: Any) -> None:
    backend.transport.open(GROUP, ["a", "b"])
    published(backend, "1", "2")
    published(backend, "3", stream="b")
    found = backend.transport.read(GROUP, "one", ["a", "b"], 10, 0)
    backend.transport.hand_back(GROUP, "one", [found[0], found[2]])
    claimed = released(backend, "two", "a")
    assert (data(claimed), [d.count for d in claimed]) == (["1"], [1])
    assert data(released(backend, "two", "b")) == ["3"]
    backend.transport.hand_back(GROUP, "two", claimed)
    (again,) = released(backend, "three", "a")
    assert again.count == 1
    backend.transport.hand_back(GROUP, "three", [])


def test_release_restores_previous_count(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    published(backend, "1")
    backend.transport.read(GROUP, "one", ["a"], 10, 0)
    claimed = backend.transport.claim(GROUP, "two", "a", 0, 10).deliveries
    assert claimed[0].count == 2
    backend.transport.hand_back(GROUP, "two", claimed)
    assert released(backend, "three", "a")[0].count == 2


def test_release_ignores_deliveries_of_other_consumers(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    published(backend, "1", "2")
    late = backend.transport.read(GROUP, "paused", ["a"], 10, 0)
    assert len(backend.transport.claim(GROUP, "successor", "a", 0, 1).deliveries) == 1
    backend.transport.hand_back(GROUP, "paused", late)
    assert data(released(backend, "third", "a")) == ["2"]


def test_release_ignores_acknowledged_deliveries(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    published(backend, "1")
    found = backend.transport.read(GROUP, "one", ["a"], 10, 0)
    backend.transport.ack(GROUP, found)
    backend.transport.hand_back(GROUP, "one", found)
    assert backend.pending("a") == 0


def test_owned_deliveries_are_recounted(backend: Any) -> None:
    backend.transport.open(GROUP, ["a"])
    published(backend, "1", "2", "3")
    first = backend.transport.read(GROUP, "one", ["a"], 10, 0)
    found = backend.transport.claim(GROUP, "two", "a", 0, 10).deliveries
    assert [delivery.count for delivery in found] == [2, 2, 2]
    backend.transport.ack(GROUP, found[2:])
    assert backend.transport.recount(GROUP, "one", first) == []
    wanted = [replace(found[0], count=7), replace(found[1], count=1), found[2]]
    assert backend.transport.recount(GROUP, "two", wanted) == wanted[:2]
    assert (
        backend.transport.claim(GROUP, "three", "a", 60, 10).deliveries == []
    )  # still owned, with the idle time reset
    assert [d.count for d in backend.transport.claim(GROUP, "three", "a", 0, 10).deliveries] == [8, 2]
    assert backend.transport.recount(GROUP, "three", []) == []


def test_renewed_delivery_is_not_claimed_or_counted(backend: Any) -> None:
    backend.transport.open(GROUP, ["a", "b"])
    published(backend, "1", "2")
    published(backend, "3", stream="b")
    found = backend.transport.read(GROUP, "one", ["a", "b"], 10, 0)
    for _ in range(2):
        backend.age(found)
        assert backend.transport.renew(GROUP, "one", found) == found
        assert [backend.transport.claim(GROUP, "two", stream, 60, 10).deliveries for stream in "ab"] == [[], []]
    claimed = backend.transport.claim(GROUP, "two", "a", 0, 10).deliveries
    assert [(d.fields[b"data"], d.count) for d in claimed] == [(b"1", 2), (b"2", 2)]
    assert backend.transport.renew(GROUP, "one", []) == []


def test_lost_claims_are_not_taken_back(backend: Any) -> None:
    """No operation regains a delivery that was claimed, acknowledged or lost with its group."""
    backend.transport.open(GROUP, ["a", "b"])
    published(backend, "1", "2", "3")
    published(backend, "4", stream="b")
    found = backend.transport.read(GROUP, "paused", ["a", "b"], 10, 0)
    (taken,) = backend.transport.claim(GROUP, "successor", "a", 0, 1).deliveries
    backend.transport.ack(GROUP, found[1:2])
    backend.lose("b") if backend.keeps_foreign_types else backend.transport.drop_group(GROUP, "b")
    for operation in (backend.transport.renew, backend.transport.recount):
        assert operation(GROUP, "paused", found) == [found[2]]
    backend.transport.hand_back(GROUP, "paused", found)
    inherited = taken if backend.is_queue else found[0]
    assert backend.transport.renew(GROUP, "successor", [inherited, *found]) == (
        [inherited] if backend.is_queue else [inherited, inherited]
    )
    assert taken.count == 2
    assert backend.pending("a") == (1 if backend.is_queue else 2)


def test_deleted_pending_entry_is_reported_as_owned_once(backend: Any) -> None:
    """No other worker can claim a deleted entry, so its owner may continue. A deleted job has no known owner."""
    backend.transport.open(GROUP, ["a"])
    published(backend, "1", "2")
    found = backend.transport.read(GROUP, "one", ["a"], 10, 0)
    backend.delete("a", found[0].receipt)
    assert backend.transport.renew(GROUP, "one", found) == (found[1:] if backend.is_queue else found)


@pytest.mark.long
def test_one_call_updates_thousands_of_deliveries(server: Server) -> None:
    server.transport.open(GROUP, ["a"])
    with server.raw.pipeline(transaction=False) as pipeline:
        for number in range(5000):
            pipeline.xadd(server.key("a"), {"n": number})
        pipeline.execute()
    found = server.transport.read(GROUP, "one", ["a"], 5000, 0)
    assert server.transport.renew(GROUP, "one", found) == found
    counted = [replace(delivery, count=1 + n % 7) for n, delivery in enumerate(found)]
    assert server.transport.recount(GROUP, "one", counted) == counted
    server.transport.hand_back(GROUP, "one", found)
    assert len(server.transport.claim(GROUP, "two", "a", 60, 5000).deliveries) == 5000


def test_unavailable_stream_is_not_treated_as_lost(server: Server) -> None:
    """The cause may be a temporarily unavailable cluster node or a missing permission."""
    server.transport.open(GROUP, ["a", "b"])
    published(server, "1")
    published(server, "2", stream="b")
    found = server.transport.read(GROUP, "one", ["a", "b"], 10, 0)
    server.raw.set(server.key("a"), "something else")
    assert server.transport.renew(GROUP, "one", found) == found
    assert server.transport.recount(GROUP, "one", found) == found[1:]
    server.transport.hand_back(GROUP, "one", found)


def test_pending_entries_lists_owners_and_counts_in_order(server: Server) -> None:
    for backend in (server, Memory()):
        transport = backend.transport
        transport.open(GROUP, ["a"])
        published(backend, "1", "2", "3", "4")
        first, second = transport.read(GROUP, "one", ["a"], 2, 0)
        third, _ = transport.read(GROUP, "two", ["a"], 2, 0)
        transport.ack(GROUP, [first])
        transport.claim(GROUP, "three", "a", 0, 1)
        assert transport.pending_entries(GROUP, {"a": 2, "missing": 2}) == {
            "a": [(second.receipt, "three", 2), (third.receipt, "two", 1)],
            "missing": [],
        }
        assert transport.pending_entries(GROUP, {}) == {}
