"""Partition creation with concurrent readers and writers."""

from __future__ import annotations

import threading

import psycopg
import pytest

from outbox.store import Store
from tests.outbox.store.window_reader import Reader
from tests.support.catalog import existing_partitions
from tests.support.relay_harness import RelayHarness
from tests.support.waiting import eventually


def partitions(harness: RelayHarness) -> list[str]:
    return [n for n in existing_partitions(harness.db, "public", "outbox") if n != "outbox_default"]


def test_new_partitions_take_over_default_partition_rows(harness: RelayHarness) -> None:
    harness.write(30)
    reader = Reader(harness)
    reader.read()
    rows = harness.one("SELECT array_agg((position, xid::text, event_id)::text ORDER BY position) FROM public.outbox")
    assert Store().partitions.create(harness.db, 20, 2) == 4
    assert partitions(harness) == ["outbox_0_20", "outbox_20_40", "outbox_40_60", "outbox_60_80"]
    assert harness.one("SELECT count(*) FROM ONLY public.outbox_default") == 0
    assert (
        harness.one("SELECT array_agg((position, xid::text, event_id)::text ORDER BY position) FROM public.outbox")
        == rows
    )
    reader.assert_repeatable()
    assert reader.read() == []  # moved rows are not read again
    assert Store().partitions.create(harness.db, 20, 2) == 0


@pytest.mark.long
def test_partitions_are_created_during_writes(harness: RelayHarness) -> None:
    stop, failures, written = threading.Event(), [], []

    def write() -> None:
        try:
            with psycopg.connect(harness.database_url) as connection:
                while not stop.wait(0.005):
                    written.extend(harness.write(10, connection))
                    connection.commit()
        except Exception as error:
            failures.append(error)

    threads = [threading.Thread(target=write) for _ in range(3)]
    reader, seen = Reader(harness), []
    for thread in threads:
        thread.start()

    def enough() -> bool:
        Store().partitions.create(harness.db, 500, 1)
        seen.extend(reader.read())
        return len(partitions(harness)) > 4

    try:
        eventually(enough)
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    seen.extend(reader.read())
    assert not failures
    assert sorted(seen) == sorted(written)
    reader.assert_repeatable()


def test_partition_creation_yields_to_an_open_writer(harness: RelayHarness) -> None:
    writer = harness.connect()
    harness.write(connection=writer)
    assert Store().partitions.create(harness.db, 10, 2) == 0
    harness.db.execute("SET statement_timeout = '60s'")
    harness.write()
    writer.commit()
    assert Store().partitions.create(harness.db, 10, 2) == 3


def test_a_reader_that_waits_for_the_move_of_rows_loses_none(harness: RelayHarness) -> None:
    """The reader lists the partitions, then blocks on the default partition while it is emptied."""
    ids = harness.write(3)
    mover, reader, seen = harness.connect(), Reader(harness), []
    pid = reader.connection.info.backend_pid
    assert Store().partitions.create(mover, 10, 1) == 2  # not committed
    thread = threading.Thread(target=lambda: seen.extend(reader.read()))
    thread.start()
    eventually(lambda: harness.one("SELECT cardinality(pg_blocking_pids(%s)) > 0", pid))
    mover.commit()
    thread.join()
    seen += reader.read()
    assert seen == ids


def test_a_writer_that_waits_for_a_new_partition_is_not_refused(harness: RelayHarness) -> None:
    """The writer has already chosen the default partition when it blocks on the lock."""
    mover, writer, failures = harness.connect(), harness.connect(), []

    def write() -> None:
        try:
            harness.write(connection=writer)
            writer.commit()
        except psycopg.Error as error:
            failures.append(error)

    assert Store().partitions.create(mover, 10, 1) == 2  # not committed
    thread = threading.Thread(target=write)
    thread.start()
    eventually(lambda: harness.one("SELECT cardinality(pg_blocking_pids(%s)) > 0", writer.info.backend_pid))
    mover.commit()
    thread.join()
    assert not failures
    assert harness.one("SELECT count(*) FROM public.outbox_0_10") == 1
