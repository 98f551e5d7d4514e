"""Concurrent maintenance causes neither long lock waits nor deadlocks."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psycopg
import pytest

from consumer.ledger import Ledger
from outbox.postgres import connections
from outbox.relay.retention import purge_expired
from outbox.retry import Stop
from outbox.store import Expiry, Store
from tests.support.relay_harness import RelayHarness, drain
from tests.support.waiting import eventually, fault_seconds, flush_statistics

#: Counts sessions with excessive lock waits, and all sessions.
_SAMPLES = """
    SELECT count(*) FILTER (WHERE EXISTS (
               SELECT FROM pg_locks l WHERE l.pid = s.pid
                AND waitstart < clock_timestamp() - interval '200 ms')), count(*)
    FROM pg_stat_activity s WHERE datname = current_database() AND pid <> pg_backend_pid()
"""


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as made:
        yield made


@pytest.mark.long
def test_five_relays_and_five_cleaners_do_not_pile_up(harness: RelayHarness) -> None:
    """Run eight short rounds instead of five minutes of one-second rounds, with 50 events each.

    Continuous cleanup without retention maximizes contention. Brief waits are expected, so only long ones count.
    """
    stop = Stop()
    threads: list[threading.Thread] = []
    failures: list[BaseException] = []

    def run(work: Callable[[], None]) -> None:
        def guarded() -> None:
            try:
                work()
            except BaseException as error:  # reported by the test
                failures.append(error)

        threads.append(threading.Thread(target=guarded))
        threads[-1].start()

    with ExitStack() as stack:
        stack.callback(lambda: [thread.join(60) for thread in threads])
        stack.callback(stop.set)
        harness.fill(5_000)
        relays = [
            harness.relay(partition_rows=1000, check_seconds=0.1, trim_seconds=0.2, stream_keep_seconds=0)
            for _ in range(5)
        ]
        for relay in relays:
            stack.callback(relay.stop)
            run(relay.run)
        for _ in range(5):
            run(lambda: _clean(harness, stop))
        eventually(lambda: harness.one("SELECT count(*) FROM public.outbox_batch") > 0)
        before = harness.one(_DEADLOCKS)
        rounds, congested = int(fault_seconds(8, 300)), 0
        for _ in range(rounds):
            harness.write(50)
            harness.fill(1000)  # one more partition
            samples = []
            for _ in range(10):
                samples.append(harness.one(_SAMPLES))
                time.sleep(fault_seconds(0.04, 0.1))
            assert max(sessions for _, sessions in samples) <= 11 + len(threads)
            congested += any(waiting > 2 for waiting, _ in samples)
            eventually(lambda: harness.one(_SAMPLES)[0] <= 2)
        assert failures == []
        # A stalled lock holder congests one round, however long it stalls. A lock queue recurs.
        assert congested <= max(2, rounds / 20)
        eventually(lambda: set(harness.outbox()) <= set(harness.ids()))
    flush_statistics(harness.db)
    assert harness.one(_DEADLOCKS) == before
    assert failures == []


_DEADLOCKS = "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()"


def _clean(harness: RelayHarness, stop: Stop) -> None:
    """Run relay and consumer maintenance continuously on a separate connection."""
    store, ledger = Store(), Ledger("ledger")
    with connections.connect(harness.database_url, "cleaner", autocommit=True) as connection:
        while not stop.is_set():
            store.partitions.create(connection, 1000, 3)
            if newest := store.batches.newest(connection):
                purge_expired(store, connection, Expiry(newest.rest, 0), newest.seq)
            ledger.partitions.create(connection, 7, 4)
            ledger.retention.register(connection, 86_400, {"b": (int(time.time()), 0), "a": (None, 0)})
            before = ledger.retention.needed_since(connection, 0)
            ledger.partitions.drop_expired(connection, before)
            ledger.cleanup.delete_expired(connection, before, 1000)
            time.sleep(0.03)


def test_sampling_detects_a_blocked_session(harness: RelayHarness) -> None:
    with psycopg.connect(harness.database_url) as held, psycopg.connect(harness.database_url) as waits:
        held.execute("LOCK TABLE public.outbox")
        thread = threading.Thread(target=lambda: waits.execute("LOCK TABLE public.outbox"))
        thread.start()
        eventually(lambda: harness.one(_SAMPLES)[0] == 1)
        held.rollback()
        thread.join(60)


@pytest.mark.long
def test_expiry_check_locks_no_partition_while_it_waits_for_the_outbox(harness: RelayHarness) -> None:
    """A drop locks the outbox first. The opposite order would block all writers until the drop's lock timeout."""
    store = Store()
    store.partitions.create(harness.db, 1000, 3)
    harness.fill(2500)
    drain(harness.relay(partition_rows=1000))
    oldest = next(found for found in store.retention._partitions.present(harness.db) if found.ours)
    expiry = Expiry(store.batches.newest(harness.db).rest, 0)
    with (
        ThreadPoolExecutor() as pool,
        psycopg.connect(harness.database_url, autocommit=True) as checking,
        psycopg.connect(harness.database_url) as dropping,
    ):
        dropping.execute("LOCK TABLE ONLY public.outbox")
        has_expired = pool.submit(store.retention._has_expired, checking, oldest, expiry, 2500)
        eventually(lambda: harness.one(_SAMPLES)[0] == 1)
        dropping.execute(f"LOCK TABLE {oldest.name} NOWAIT")
        dropping.rollback()
        assert has_expired.result()
