"""The relay's statements for each batch read few pages and rows, even with stale statistics."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from outbox.store import Store
from outbox.store.batches import StreamPart
from outbox.store.windows import Batch, NextBatch, Window
from tests.support.reads import count_reads, disable_autovacuum
from tests.support.relay_harness import TOPIC, RelayHarness

pytestmark = pytest.mark.long

ROWS = 5000
MAX_READS = 200


def fill(harness: RelayHarness, first: int, last: int) -> None:
    """Record events, each with its own batch."""
    for statement in (
        "INSERT INTO outbox (event_id, topic, type, data) SELECT gen_random_uuid(), %(topic)s, 'saved', '1'",
        "INSERT INTO outbox_batch (seq, epoch, prev, snap, after, last, done, events) "
        "SELECT n, 1, '1:1:', '1:1:', n - 1, n, true, 1",
        "INSERT INTO outbox_stream (stream, seq, lanes, events) SELECT %(topic)s, n, 1, 1",
    ):
        values = {"topic": TOPIC, "first": first, "last": last}
        harness.db.execute(f"{statement} FROM generate_series(%(first)s::int, %(last)s) AS n", values)


@pytest.mark.parametrize("statistics", ["none", "empty", "few rows", "stale", "current"])
def test_no_statement_scans_the_published_events(harness: RelayHarness, statistics: str) -> None:
    store = Store()
    connection = harness.db
    disable_autovacuum(connection)
    analyzed_rows = {"few rows": 5, "stale": ROWS // 2, "current": ROWS}.get(statistics, 0)
    fill(harness, 1, analyzed_rows)
    if statistics != "none":
        connection.execute("VACUUM ANALYZE outbox, outbox_batch, outbox_stream")
    fill(harness, analyzed_rows + 1, ROWS)
    prev = harness.one("SELECT pg_current_snapshot()::text")
    harness.write(3)
    closed = Window(prev, prev, after=ROWS, open=False)
    window = store.windows.advance(connection, closed)
    batch = Batch(ROWS + 1, "", 1, window.prev, window.snap, window.after, ROWS + 3, done=True, events=3)
    calls: dict[str, Callable[[], object]] = {
        "poll": lambda: store.windows.poll(connection, closed, 500, 1 << 20),
        "poll and seal": lambda: store.windows.poll(connection, closed, 500, 1 << 20, seal_as=NextBatch(ROWS + 1, 1)),
        "advance": lambda: store.windows.advance(connection, closed),
        "page": lambda: store.windows.page(connection, window, 500, 1 << 20),
        "page of large events": lambda: store.windows.page(connection, window, 500, 1),
        "read_batch": lambda: store.windows.read_batch(connection, batch, TOPIC),
        "seal": lambda: store.batches.seal(connection, batch, [StreamPart(TOPIC, 1, 3)]),
        "newest": lambda: store.batches.newest(connection),
        "token": lambda: store.batches.token(connection, ROWS),
        "of_stream": lambda: store.batches.of_stream(connection, TOPIC, ROWS - 2, 10),
    }

    connection.prepare_threshold = None  # as behind a pooler
    reads = {(name, "custom"): count_reads(connection, call) for name, call in calls.items()}
    if not analyzed_rows:  # until its first ANALYZE, a partition may be scanned and sorted
        del reads["page", "custom"], reads["page of large events", "custom"]
    connection.prepare_threshold = 0
    store.windows.force_generic_plans(connection)
    reads |= {(name, "generic"): count_reads(connection, call) for name, call in calls.items()}
    scans = {each: number for each, number in reads.items() if number > MAX_READS}
    assert not scans, str(scans)
