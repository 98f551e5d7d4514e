"""Retention removes only expired, published and acknowledged events."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest

from outbox import record
from outbox.postgres import connections
from outbox.relay.retention import Dropped, purge_expired
from outbox.store import BEGINNING, Batch, Expiry, Store, Window
from outbox.transport import ListTransport
from tests.support.catalog import existing_partitions
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually, flush_statistics

GROUP = "wallet"
OLD = 3600.0


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as created:
        assert Store().partitions.create(created.db, 1000, 3) == 4
        yield created


def partitions(harness: RelayHarness) -> list[str]:
    return existing_partitions(harness.db, "public", "outbox")


def fill(harness: RelayHarness, events: int, *, old: bool = True) -> None:
    harness.fill(events)
    if old:
        age(harness)


def age(harness: RelayHarness) -> None:
    """Backdate all events and batches by two hours, so that they have expired but are not overdue."""
    harness.db.execute("UPDATE public.outbox SET created_at = created_at - interval '2 hours'")
    harness.db.execute(
        "UPDATE public.outbox_batch SET sealed_by = pg_current_xact_id(), sealed_at = sealed_at - interval '2 hours'"
    )


def acknowledge(harness: RelayHarness, count: int = 100_000) -> int:
    """Read and acknowledge entries, and return their number."""
    transport = harness.transport()
    transport.open(GROUP, [TOPIC])
    found = transport.read(GROUP, "one", [TOPIC], count, 0.01)
    transport.ack(GROUP, found)
    return len(found)


def relay(harness: RelayHarness, **options: object) -> None:
    """Run a new relay through publishing, inspection and retention."""
    defaults = {"retention_seconds": 60, "trim_seconds": 0.001, "check_seconds": 0.001, "batch_rows": 100}
    created = harness.relay(**(defaults | {"partition_rows": 1000} | options))
    for _ in range(2):  # the second pass inspects the entries of the first
        drain(created)
    created.close()


@pytest.mark.long
def test_expired_published_partitions_are_dropped(harness: RelayHarness) -> None:
    fill(harness, 2500)
    relay(harness)
    age(harness)
    relay(harness)
    assert partitions(harness)[0:2] == ["outbox_2000_3000", "outbox_3000_4000"]
    assert harness.one("SELECT min(position) FROM public.outbox") == 2000
    assert harness.one("SELECT count(*) FROM public.outbox_batch") == 1, "the newest stays"
    fill(harness, 10, old=False)
    relay(harness)
    assert harness.length() == 2510


@pytest.mark.long
def test_unexpired_events_are_retained(harness: RelayHarness) -> None:
    fill(harness, 2500, old=False)
    relay(harness)
    relay(harness)
    assert harness.one("SELECT count(*) FROM public.outbox") == 2500
    assert harness.one("SELECT count(*) FROM public.outbox_batch") == 25


@pytest.mark.long
def test_unacknowledged_events_are_retained(harness: RelayHarness) -> None:
    acknowledge(harness)
    fill(harness, 3500)
    relay(harness)
    age(harness)
    relay(harness)
    assert harness.one("SELECT count(*) FROM public.outbox") == 3500
    assert acknowledge(harness, 1500) == 1500
    relay(harness)
    relay(harness)
    assert harness.one("SELECT min(position) FROM public.outbox") == 1501
    assert harness.one("SELECT min(seq) FROM public.outbox_batch") <= 15
    acknowledge(harness)
    relay(harness)
    relay(harness)
    assert harness.one("SELECT min(position) FROM public.outbox") == 3000


@pytest.mark.long
def test_jobs_without_a_consumer_are_retained(harness: RelayHarness) -> None:
    """Redis would have the only copy."""
    fill(harness, 2500)
    harness.db.execute("UPDATE public.outbox SET topic = 'queue/mail', type = 'send'")
    lists = ListTransport.from_url(harness.redis_url, prefix=harness.prefix)
    relay(harness)
    age(harness)
    relay(harness)
    assert harness.one("SELECT min(position) FROM public.outbox") < 1000
    lists.open("mailer", ["queue/mail"])
    while found := lists.read("mailer", "one", ["queue/mail"], 500, 0):
        lists.ack("mailer", found)
    relay(harness)
    assert harness.one("SELECT min(position) FROM public.outbox") == 2000
    lists.close()


@pytest.mark.long
def test_unpublished_events_are_retained(harness: RelayHarness) -> None:
    """A failing stream's rows are interleaved with those of a healthy stream."""
    harness.redis.set(harness.key(), "not a stream")
    fill(harness, 2500)
    harness.write(3, topic="other")
    age(harness)
    relay(harness)
    age(harness)
    relay(harness)
    assert harness.length("other") == 3
    assert harness.one("SELECT count(*) FROM public.outbox") == 2503
    harness.redis.delete(harness.key())
    relay(harness)
    relay(harness)
    assert harness.length() == 2500
    assert harness.one("SELECT min(position) FROM public.outbox") == 2000


@pytest.mark.core
@pytest.mark.long
def test_a_transaction_that_wrote_early_and_commits_late_loses_nothing(harness: RelayHarness) -> None:
    with harness.connect() as late:
        event = harness.event()
        record(late, event)
        fill(harness, 2500)
        relay(harness)
        age(harness)
        relay(harness)
        assert partitions(harness)[0] == "outbox_0_1000", "a writer is still in it"
        late.commit()
    assert str(event.id) not in harness.ids()
    relay(harness)
    assert str(event.id) in harness.ids()
    relay(harness)
    assert partitions(harness)[0] == "outbox_2000_3000"


@pytest.mark.long
def test_an_uncommitted_position_below_a_dropped_partition_is_not_lost(harness: RelayHarness) -> None:
    """A row whose partition was dropped after its position was assigned goes to the default partition."""
    harness.db.execute("SELECT nextval(pg_get_serial_sequence('public.outbox', 'position'))")
    fill(harness, 2500)
    relay(harness)
    age(harness)
    relay(harness)
    assert partitions(harness)[0] == "outbox_2000_3000"
    harness.db.execute("""
        INSERT INTO public.outbox (position, event_id, topic, type, data) OVERRIDING SYSTEM VALUE
        VALUES (1, gen_random_uuid(), 'late', 't', '1')
    """)
    relay(harness)
    assert harness.length("late") == 1


@pytest.mark.long
def test_default_partition_rows_are_deleted_in_chunks(database_url: str, redis_url: str, prefix: str) -> None:
    with RelayHarness(database_url, redis_url, prefix) as harness:
        harness.fill(12_000)
        age(harness)
        relay(harness, partition_rows=1_000_000)
        age(harness)
        snap = harness.one("SELECT pg_current_snapshot()::text")
        dropped = [purge_expired(Store(), harness.db, Expiry(Window(snap, snap, 0, False), OLD), 1) for _ in range(4)]
        assert [some.rows for some in dropped] == [5000, 5000, 2000, 0]
        assert [some.has_more for some in dropped] == [True, True, False, False]
        assert dropped[-1] == Dropped([], 0, 0)


@pytest.mark.long
def test_a_pass_is_repeated_only_if_it_reached_its_limit(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under steady load, a batch expires during every pass, so repeating until none is found would never end."""
    monkeypatch.setattr("outbox.relay.retention._LIMIT", 3)
    fill(harness, 500, old=False)
    relay(harness)
    age(harness)
    snap = harness.one("SELECT pg_current_snapshot()::text")
    expiry = Expiry(Window(snap, snap, 0, False), OLD)
    newest = harness.one("SELECT max(seq) FROM public.outbox_batch")
    passes = [purge_expired(Store(), harness.db, expiry, newest) for _ in range(2)]
    assert [(each.batches, each.has_more) for each in passes] == [(3, True), (1, False)]


@pytest.mark.long
def test_default_partition_cleanup_uses_the_index(database_url: str, redis_url: str, prefix: str) -> None:
    with RelayHarness(database_url, redis_url, prefix) as harness:
        harness.fill(100_000)
        harness.db.execute("ANALYZE public.outbox_default")

        def scans() -> Any:
            flush_statistics(harness.db)
            harness.db.execute("SELECT pg_stat_clear_snapshot()")
            return harness.one("SELECT seq_scan FROM pg_stat_user_tables WHERE relname = 'outbox_default'")

        snap, before = harness.one("SELECT pg_current_snapshot()::text"), scans()
        for _ in range(3):
            assert purge_expired(Store(), harness.db, Expiry(Window(snap, snap, 0, False), 0), 1).rows == 5000
        assert scans() == before


@pytest.mark.long
def test_concurrent_retention_drops_each_partition_once(harness: RelayHarness) -> None:
    fill(harness, 3500, old=False)
    relay(harness)
    age(harness)
    snap = harness.one("SELECT pg_current_snapshot()::text")
    names: list[str] = []
    failures: list[BaseException] = []
    stop = threading.Event()

    def write() -> None:
        with psycopg.connect(harness.database_url, autocommit=True) as connection:
            while not stop.wait(0.005):
                with connection.transaction():
                    record(connection, harness.event())

    def drop() -> None:
        try:
            with connections.connect(harness.database_url, "test", autocommit=True) as connection:
                while len(names) < 3 and not stop.wait(0.001):
                    names.extend(
                        purge_expired(Store(), connection, Expiry(Window(snap, snap, 0, False), OLD), 10**9).partitions
                    )
        except BaseException as error:
            failures.append(error)

    writer, droppers = threading.Thread(target=write), [threading.Thread(target=drop) for _ in range(5)]
    for thread in (writer, *droppers):
        thread.start()
    try:
        eventually(lambda: len(names) >= 3 or failures)
    finally:
        stop.set()
        for thread in (writer, *droppers):
            thread.join()
    assert not failures
    assert sorted(names) == ["outbox_0_1000", "outbox_1000_2000", "outbox_2000_3000"]
    relay(harness)
    assert set(harness.outbox()) <= set(harness.ids())


@pytest.mark.long
def test_bulk_retention_runs_alongside_producers_and_a_relay(database_url: str, redis_url: str, prefix: str) -> None:
    """Uses 60,000 rows instead of the case's million, a quarter of them in the default partition."""
    with RelayHarness(database_url, redis_url, prefix) as harness, ExitStack() as stack:
        assert Store().partitions.create(harness.db, 15_000, 2) == 3
        harness.db.execute("""
            INSERT INTO public.outbox (position, event_id, topic, type, data, created_at) OVERRIDING SYSTEM VALUE
            SELECT i, gen_random_uuid(), 'old', 't', '1', now() - interval '1 day' FROM generate_series(0, 59999) i
        """)
        harness.db.execute("SELECT setval(pg_get_serial_sequence('public.outbox', 'position'), 59999)")
        snap = harness.one("SELECT pg_current_snapshot()::text")
        store, settled = Store(), Window(snap, snap, 0, False)
        batch = Batch(1, "", 1, BEGINNING, snap, 0, 59_999, True, 60_000)  # sealed, and in no stream
        store.batches.seal(harness.db, batch, [])
        relay = harness.relay(partition_rows=15_000)
        threads = [threading.Thread(target=relay.run)]
        stack.callback(lambda: [thread.join(60) for thread in threads])
        stack.callback(relay.stop)
        threads[0].start()
        ids: list[str] = []
        stop, dropped, failures = threading.Event(), list[Dropped](), list[BaseException]()
        stack.callback(stop.set)

        def clean() -> None:
            try:
                with connections.connect(database_url, "test", autocommit=True) as connection:
                    while not stop.wait(0.001):
                        dropped.append(purge_expired(Store(), connection, Expiry(settled, OLD), 1))
            except BaseException as error:
                failures.append(error)

        def write(until: Callable[[], bool]) -> None:
            """Write about 100 events per second."""
            while not until():
                ids.extend(harness.write(1))
                time.sleep(0.01)  # limits the write rate

        def gone() -> bool:
            return bool(failures) or sum(some.rows + 15_000 * len(some.partitions) for some in dropped) >= 60_000

        deadlocks = harness.one("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()")
        eventually(lambda: "outbox_60000_75000" in partitions(harness))
        write(lambda: len(ids) >= 20)
        for _ in range(3):
            threads.append(threading.Thread(target=clean))
            threads[-1].start()
        write(gone)
        stop.set()
        threads[-1].join(60)
        assert failures == []
        assert sum(len(some.partitions) for some in dropped) == 3
        assert sum(some.rows for some in dropped) == 15_000
        assert max(some.rows for some in dropped) == 5000
        eventually(lambda: harness.ids() == ids)
        assert harness.outbox() == ids
        assert harness.length("old") == 0
        flush_statistics(harness.db)
        assert harness.one("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()") == deadlocks
