"""Sealing: completeness, order and database cost."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from outbox import record
from outbox.embedded import PostgresServer
from outbox.relay import Counts
from outbox.store import Store, Window
from tests.outbox.installations import install_outbox
from tests.outbox.relay.groups import assert_all_applied
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually, flush_statistics


@pytest.mark.long
def test_batches_for_many_streams_are_larger(harness: RelayHarness) -> None:
    relay = harness.relay(batch_rows=4)
    with harness.db.transaction():
        record(harness.db, *(harness.event(topic=f"{TOPIC}-{n % 5}") for n in range(44)))
    assert relay.run_once() == Counts(sealed=44, published=44)
    sizes = [events for (events,) in harness.db.execute("SELECT events FROM public.outbox_batch ORDER BY seq")]
    assert sizes[0] == 4, "one event for each of four streams"
    assert sizes[1:] == [16, 16, 8], "four events per stream"


@pytest.mark.long
def test_new_relay_resumes_after_the_newest_batch(harness: RelayHarness) -> None:
    for _ in range(3):
        harness.write(5)
        assert drain(harness.relay(batch_rows=2)) == Counts(sealed=5, published=5)
    assert harness.ids() == harness.outbox()


@pytest.mark.long
def test_publishing_changes_no_rows_and_writes_little_wal(
    own_postgres: Callable[..., PostgresServer], redis_url: str, prefix: str
) -> None:
    url = own_postgres(setup=install_outbox, settings={"autovacuum": "off", "full_page_writes": "off"}).url
    with RelayHarness(url, redis_url, prefix) as harness:
        relay = harness.relay()
        drain(relay)
        harness.fill(5000)
        before = harness.one("SELECT pg_current_wal_insert_lsn()")
        assert drain(relay).published == 5000
        written = harness.one("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", before)
        assert written < 64 * 5000, written
        flush_statistics(harness.db)
        touched = (
            "SELECT sum(n_tup_upd + n_tup_del), sum(n_tup_ins) FROM pg_stat_user_tables "
            "WHERE relname ~ '^outbox_(def|[0-9])'"
        )
        assert harness.one(touched) == (0, 5000)
        assert harness.ids() == harness.outbox()


@pytest.mark.long
def test_late_commits_of_lower_positions_are_published(harness: RelayHarness) -> None:
    """Uses a fifth of the transactions of the acceptance case, and shorter ones."""
    relay, late = harness.relay(), harness.connect()
    held = harness.write(connection=late)
    first = harness.write()
    drain(relay)
    assert harness.ids() == first
    late.commit()
    drain(relay)
    assert harness.ids() == first + held

    def write(seed: int) -> None:
        chance = random.Random(seed)
        with psycopg.connect(harness.database_url) as connection:
            for _ in range(40):
                harness.write(connection=connection, key=f"w{seed}")
                time.sleep(chance.random() * 0.005)  # varies the commit order
                connection.commit()

    running = threading.Thread(target=relay.run)
    running.start()
    writers = [threading.Thread(target=write, args=(seed,)) for seed in range(8)]
    for thread in writers:
        thread.start()
    for thread in writers:
        thread.join()
    try:
        eventually(lambda: harness.length() >= 322)
    finally:
        relay.stop()
        running.join()
    assert sorted(harness.ids()) == sorted(harness.outbox())
    assert len(harness.ids()) == 322
    assert_all_applied(harness)


@pytest.mark.long
def test_rolled_back_positions_do_not_stall(harness: RelayHarness) -> None:
    relay, writer = harness.relay(), harness.connect()
    for _ in range(5):
        harness.write()
        for _ in range(10):
            harness.write(connection=writer)
            writer.rollback()
    harness.db.execute("SELECT nextval('public.outbox_position_seq') FROM generate_series(1, 1000)")
    last = harness.write()
    drain(relay)
    assert harness.ids() == harness.outbox()
    assert harness.ids()[-1:] == last
    assert len(harness.ids()) == 6
    assert_all_applied(harness)


@pytest.mark.core
@pytest.mark.parametrize("with_event", [False, True], ids=["unrelated", "with its own event"])
def test_open_transaction_does_not_delay_other_events(harness: RelayHarness, with_event: bool) -> None:
    relay, forgotten = harness.relay(), harness.connect()
    forgotten.execute("SELECT pg_current_xact_id()")
    held = harness.write(connection=forgotten) if with_event else []
    for _ in range(5):
        ids = harness.write()
        drain(relay)
        assert harness.ids()[-1:] == ids
    assert len(harness.ids()) == 5
    forgotten.commit()
    drain(relay)
    assert harness.ids()[5:] == held


@pytest.mark.core
def test_order_is_preserved_after_a_heap_shuffle(harness: RelayHarness) -> None:
    harness.fill(500, keys=1)
    harness.db.execute("UPDATE public.outbox SET source = 'x' WHERE position % 2 = 0 AND position <= 250")
    harness.db.execute("VACUUM public.outbox_default")
    heap = [row[0] for row in harness.db.execute("SELECT position FROM public.outbox ORDER BY ctid")]
    assert heap != sorted(heap)
    relay = harness.relay(batch_rows=100)
    drain(relay)
    assert [int(entry["version"]) for entry in harness.entries()] == list(range(1, 501))
    harness.redis.delete(harness.key())  # catch-up uses a different query
    relay._context.marker_check.trigger()
    eventually(lambda: drain(relay) and harness.length() >= 500)
    assert [int(entry["version"]) for entry in harness.entries()] == list(range(1, 501))


@pytest.mark.long
def test_long_snapshot_neither_blocks_publishing_nor_causes_bloat(harness: RelayHarness) -> None:
    """Shortened from five minutes to a thousand events."""
    reading = harness.connect()
    reading.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    reading.execute("SELECT count(*) FROM public.outbox, pg_current_xact_id()")
    relay = harness.relay()
    thread = threading.Thread(target=relay.run)
    thread.start()
    try:
        for number in range(1, 21):
            harness.write(50)
            eventually(lambda wanted=50 * number: harness.length() == wanted)
    finally:
        relay.stop()
        thread.join()
    growing = "relname ~ '^outbox' AND relname <> 'outbox_lease'"  # the lease is one row, updated every second
    assert harness.one(f"SELECT sum(n_dead_tup) FROM pg_stat_user_tables WHERE {growing}") == 0  # noqa: S608 - constant


@pytest.mark.long
def test_idle_polls_use_the_indexes(harness: RelayHarness) -> None:
    """Uses 60,000 rows instead of the case's two million, and forty polls instead of one minute."""
    relay = harness.relay(partition_rows=20_000, batch_rows=10_000)
    drain(relay)  # creates partitions
    harness.fill(60_000)
    harness.db.execute("ANALYZE public.outbox")
    connection, store = harness.connect(autocommit=True), Store()
    assert drain(relay).published == 60_000
    newest = store.batches.newest(connection)
    assert newest is not None
    window = Window(prev=newest.snap, snap=newest.snap, after=newest.last, open=False)

    def scans() -> Any:
        harness.db.execute("SELECT pg_stat_clear_snapshot()")
        return harness.one(
            "SELECT sum(seq_scan) FROM pg_stat_user_tables "
            "WHERE relname ~ '^outbox_(def|[0-9])' AND pg_relation_size(relid) > 65536"  # excludes empty ones
        )

    def buffers() -> Any:
        flush_statistics(connection)
        return harness.one(
            "SELECT sum(heap_blks_read + heap_blks_hit + idx_blks_read + idx_blks_hit) FROM pg_statio_user_tables "
            "WHERE relname ~ '^outbox'"
        )

    store.windows.advance(connection, window)
    # Flush the setup's statistics so that only the polls are counted.
    flush_statistics(harness.db)
    flush_statistics(relay._context._connection)  # type: ignore[union-attr]
    before, blocks = scans(), buffers()
    polls = 20
    for _ in range(polls):
        window = store.windows.advance(connection, window)
        assert not window.open
    assert buffers() - blocks < 50 * polls
    assert scans() == before
    for _ in range(polls):
        assert relay.run_once() == Counts()
    flush_statistics(relay._context._connection)  # type: ignore[union-attr]
    assert scans() == before
