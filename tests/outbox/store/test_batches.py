"""Sealing and looking up batches."""

from __future__ import annotations

import pytest

from outbox.envelope.event_filter import EventFilter
from outbox.errors import AlreadySealed
from outbox.store import Batch, Store, StreamPart
from tests.outbox.store.window_reader import START
from tests.support.relay_harness import TOPIC, RelayHarness


def test_batch_number_is_sealed_only_once(harness: RelayHarness) -> None:
    harness.write(2)
    store, first, second = Store(), harness.connect(autocommit=True), harness.connect(autocommit=True)
    window = store.windows.advance(first, START)
    batch = Batch(1, "", 1, window.prev, window.snap, window.after, window.after + 2, True, 2)
    sealed = store.batches.seal(first, batch, [StreamPart(TOPIC, 1, 2)])
    with pytest.raises(AlreadySealed):
        store.batches.seal(second, batch, [StreamPart("other", 1, 2)])
    assert store.batches.newest(second) == sealed
    assert store.batches.token(second, 1) == sealed.token
    assert [head.stream for head in store.batches.heads(second)] == [TOPIC]  # the rejected batch left no rows


@pytest.mark.parametrize("stale", [1, 2])
def test_a_number_that_retention_has_deleted_is_not_sealed_again(harness: RelayHarness, stale: int) -> None:
    """A long-frozen relay must not reseal a window that other relays have sealed."""
    store, connection = Store(), harness.connect(autocommit=True)
    window = store.windows.advance(connection, START)
    for number in (1, 2, 3):
        store.batches.seal(connection, Batch(number, "", 1, window.prev, window.snap, number - 1, number, True, 1), [])
    assert store.retention.delete_batches(connection, 3, 0, 10) == 2
    with pytest.raises(AlreadySealed):
        store.batches.seal(connection, Batch(stale, "", 1, window.prev, window.snap, stale - 1, stale, True, 1), [])
    assert store.batches.oldest_seq(connection) == 3


@pytest.mark.long
def test_foreign_batch_labels_are_rejected(harness: RelayHarness) -> None:
    harness.write()
    harness.relay().run_once()
    newest = Store().batches.newest(harness.db)
    assert newest is not None
    ours = f"1:{newest.token[:8]}"
    assert Store().batches.known_labels(harness.db, [ours, "1:abcdef01", f"{2**63}:abcdef01"]) == {ours}


@pytest.mark.long
def test_ranges_exclude_the_start_and_include_the_end(harness: RelayHarness) -> None:
    """Applies to both batch numbers and positions."""
    store, db, relay = Store(), harness.db, harness.relay(batch_rows=2)
    ids = harness.write(6)
    relay.run_once()
    harness.write(topic="other", key="B")
    relay.run_once()
    assert [(head.stream, head.seq) for head in store.batches.heads(db)] == [(TOPIC, 3), ("other", 4)]
    assert [batch.seq for batch, _ in store.batches.of_stream(db, TOPIC, 1, 9)] == [2, 3]
    assert [batch.seq for batch, _ in store.batches.of_stream(db, TOPIC, 0, 1)] == [1]
    assert [store.batches.events_between(db, TOPIC, after, last) for after, last in ((0, 4), (1, 2), (2, 2))] == [
        6,
        2,
        0,
    ]
    parts = [(TOPIC, 0, 4), (TOPIC, 1, 2), ("other", 0, 4), ("other", 0, 3)]
    assert [(events, sealed is None) for events, sealed in store.batches.range_totals(db, parts).values()] == [
        (6, False),
        (2, False),
        (1, False),
        (0, True),
    ]

    rows = db.execute("SELECT position, event_id, created_at FROM public.outbox ORDER BY position").fetchall()
    (first, *_), (second, event_id, _), *_, (last, _, recorded_at) = rows
    assert store.events.positions(db) == (first, last)
    assert [
        store.events.find(db, event_id, *each) is not None for each in ((0, last), (first, second), (second, last))
    ] == [True, True, False]
    newest = [
        store.events.newest(db, EventFilter(*which), 0, last, 2)
        for which in ((None, None), (TOPIC, None), (None, "B"), (TOPIC, "B"))
    ]
    assert [[str(row.id) for row in some] for some in newest] == [
        [str(rows[-1][1]), ids[-1]],
        [ids[-1], ids[-2]],
        [str(rows[-1][1])],
        [],
    ]
    assert [row.position for row in store.events.newest(db, EventFilter(), first, second, 9)] == [second]
    assert store.events.position_at(db, recorded_at) == last
    assert store.events.position_at(db, rows[0][2]) == first
