"""Snapshot windows and page limits."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from outbox.embedded import PostgresServer
from outbox.store import Connection, Store
from tests.outbox.installations import install_outbox
from tests.outbox.store.window_reader import Reader
from tests.support.relay_harness import TOPIC, RelayHarness


class ExplainingConnection:
    """A connection that counts the buffers of each statement, by running it once more under EXPLAIN."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.buffers: list[int] = []

    def execute(self, statement: Any, parameters: Any = None) -> Any:
        text = "EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) " + statement.as_string(self.connection)
        row = self.connection.execute(text, parameters).fetchone()  # type: ignore[arg-type]
        assert row is not None
        plan = row[0][0]["Plan"]
        self.buffers.append(plan["Shared Hit Blocks"] + plan["Shared Read Blocks"])
        return self.connection.execute(statement, parameters)


def test_a_late_commit_is_read_when_it_commits_and_never_twice(harness: RelayHarness) -> None:
    reader = Reader(harness)
    late = harness.connect()
    before = harness.write()
    held = harness.write(connection=late)
    after = harness.write()
    assert reader.read() == before + after
    assert reader.read() == []
    late.commit()
    assert reader.read() == held
    assert reader.read() == []
    reader.assert_repeatable()  # the first batch spans the position of the late one


def test_rolled_back_rows_and_subtransactions(harness: RelayHarness) -> None:
    reader, writer = Reader(harness), harness.connect()
    harness.write(3, writer)
    writer.rollback()
    kept = harness.write(connection=writer)
    with writer.transaction():
        kept += harness.write(connection=writer)
        with pytest.raises(ZeroDivisionError), writer.transaction():
            harness.write(connection=writer)
            raise ZeroDivisionError
    assert reader.read() == []
    writer.commit()
    assert reader.read() == kept
    reader.assert_repeatable()


@pytest.mark.long
def test_a_prepared_transaction_is_read_when_it_is_committed(
    own_postgres: Callable[..., PostgresServer], redis_url: str
) -> None:
    url = own_postgres(setup=install_outbox, settings={"max_prepared_transactions": "4"}).url
    with RelayHarness(url, redis_url) as harness:
        reader, writer = Reader(harness), harness.connect()
        writer.tpc_begin(writer.xid(1, "held", "test"))
        held = harness.write(connection=writer)
        writer.tpc_prepare()
        others = harness.write(2)
        assert reader.read() == others
        writer.tpc_commit()
        assert reader.read() == held
        reader.assert_repeatable()


@pytest.mark.long
def test_interleaved_transactions_are_read_exactly_once_in_position_order_of_their_window(
    harness: RelayHarness,
) -> None:
    """Ten writers interleave inserts, commits and rollbacks."""
    reader, expected, seen = Reader(harness, rows=7), [], []
    writers = [harness.connect() for _ in range(10)]
    open_events: dict[int, list[str]] = {}
    for step in range(200):
        number = step * 7 % 10
        writer = writers[number]
        if step % 3 == 0 and number in open_events:
            if step % 4 == 0:
                writer.rollback()
            else:
                writer.commit()
                expected += open_events[number]
            del open_events[number]
        else:
            open_events.setdefault(number, []).extend(harness.write(1 + step % 3, writer))
        if step % 5 == 0:
            seen += reader.read()
    for writer in writers:
        writer.rollback()
    seen += reader.read()
    assert len(expected) > 50
    assert sorted(seen) == sorted(expected)
    reader.assert_repeatable()


def test_sealed_batches_always_return_the_same_rows(harness: RelayHarness) -> None:
    reader, late = Reader(harness, rows=4), harness.connect()
    harness.write()
    harness.write(3, late)
    harness.write(9)
    reader.read()
    late.rollback()
    harness.write(3, late)
    harness.write(5)
    reader.read()
    late.commit()
    reader.read()
    harness.db.execute("VACUUM FREEZE public.outbox")
    harness.db.execute("CLUSTER public.outbox_default USING outbox_default_pkey")
    assert sum(len(ids) for _, ids in reader.batches) == 18
    reader.assert_repeatable()


@pytest.mark.long
def test_uncommitted_bulk_rows_are_not_walked(harness: RelayHarness) -> None:
    bulk, reader = harness.connect(), Reader(harness)
    harness.write()
    assert len(reader.read()) == 1
    bulk.execute(
        "INSERT INTO public.outbox (event_id, topic, type, data) "
        "SELECT gen_random_uuid(), %s, 'bulk', '' FROM generate_series(1, 30000)",
        (TOPIC,),
    )
    explaining = ExplainingConnection(reader.connection)
    for _ in range(3):  # the upper xid bound excludes the bulk transaction
        reader.window = reader.store.windows.advance(explaining, reader.window)  # type: ignore[arg-type]
    harness.write()
    assert len(reader.read()) == 1
    for _ in range(3):  # prev now lists it as running
        reader.window = reader.store.windows.advance(explaining, reader.window)  # type: ignore[arg-type]
    # One scan is allowed: it occurs when any later transaction on the server finishes.
    assert sorted(explaining.buffers)[-2] < 20, explaining.buffers
    bulk.commit()
    assert len(reader.read()) == 30_000


def test_pages_are_bounded_in_rows(harness: RelayHarness) -> None:
    harness.write(25)
    assert [len(page) for page in Reader(harness, rows=10).pages()] == [10, 10, 5]


def test_a_full_last_page_is_followed_by_an_empty_one(harness: RelayHarness) -> None:
    harness.write(20)
    reader = Reader(harness, rows=10)
    assert [len(page) for page in reader.pages()] == [10, 10]
    assert reader.read() == []


def test_page_ends_at_the_byte_limit(harness: RelayHarness) -> None:
    harness.write(7, payload="x" * 398)  # 400 bytes with its quotes
    assert [len(page) for page in Reader(harness, size_bytes=1000).pages()] == [3, 3, 1]


def test_page_exactly_at_the_byte_limit_is_not_the_last(harness: RelayHarness) -> None:
    harness.write(3, payload="x" * 498)
    assert [len(page) for page in Reader(harness, size_bytes=1000).pages()] == [2, 1]


def test_a_page_with_a_large_event_is_bounded_in_rows_too(harness: RelayHarness) -> None:
    harness.write(payload="x" * 500)
    harness.write(11)
    assert [len(page) for page in Reader(harness, rows=10, size_bytes=1000).pages()] == [10, 2]


def test_late_large_events_cause_no_duplicates(harness: RelayHarness) -> None:
    """Large events use a different query."""
    reader, late, open_ = Reader(harness, rows=10, size_bytes=1000), harness.connect(), harness.connect()
    held = harness.write(connection=late, payload="x" * 500)
    published = harness.write(2)
    assert reader.read() == published
    harness.write(connection=open_)
    late.commit()
    assert reader.read() == held
    reader.assert_repeatable()


def test_one_huge_event_is_a_page_by_itself(harness: RelayHarness) -> None:
    harness.write(payload="x" * 500_000)
    harness.write(2)
    harness.write(payload="x" * 500_000)
    harness.write(1)
    assert [len(page) for page in Reader(harness, size_bytes=1024).pages()] == [1, 3, 1]


@pytest.mark.core
def test_late_and_early_transactions_come_in_order_of_their_positions(harness: RelayHarness) -> None:
    """The index finds one transaction's rows after the other's."""
    reader, first, second = Reader(harness), harness.connect(), harness.connect()
    ids = [id for connection in (first, second, first, second) for id in harness.write(connection=connection)]
    first.commit()
    second.commit()
    assert reader.read() == ids


def test_plans_use_indexes_as_long_as_the_session_lasts(harness: RelayHarness) -> None:
    Store().windows.force_generic_plans(harness.db)
    settings = [harness.one(f"SHOW {name}") for name in ("plan_cache_mode", "enable_seqscan", "enable_sort", "jit")]
    assert settings == ["force_generic_plan", "off", "off", "off"]
