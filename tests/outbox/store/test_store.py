"""Windows between snapshots, sealed batches and partitions, on a real PostgreSQL."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any

import psycopg
import pytest

from consumer.ledger import Ledger
from outbox import Event, record
from outbox.embedded import PostgresServer
from outbox.envelope import ROW, uuid7
from outbox.errors import AlreadySealed
from outbox.postgres import schema as schemas
from outbox.store import BEGINNING, POSITION, Batch, Connection, Group, Store, StreamPart, Window
from tests.support.catalog import existing_partitions
from tests.support.relay_harness import TOPIC, RelayHarness
from tests.support.waiting import eventually

START = Window(BEGINNING, BEGINNING, 0, False)
MIB = 1 << 20
EVENT_ID = ROW.index("event_id")


@pytest.fixture
def bench(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as made:
        yield made


class Reader:
    """Reads window after window as the relay does, without sealing; keeps the batches."""

    def __init__(self, bench: RelayHarness, rows: int = 1000, size_bytes: int = MIB) -> None:
        self.connection, self.store = bench.connect(autocommit=True), Store()
        self.rows, self.size_bytes, self.window = rows, size_bytes, START
        self.batches: list[tuple[Batch, list[str]]] = []
        self.store.windows.force_generic_plans(self.connection)  # as the relay

    def read(self) -> list[str]:
        """Ids of everything new."""
        return [event_id for page in self.pages() for event_id in page]

    def pages(self) -> list[list[str]]:
        pages = []
        while True:
            if self.window.open:
                rows, done = self.store.windows.page(self.connection, self.window, self.rows, self.size_bytes)
            else:
                self.window, rows, done = self.store.windows.poll(
                    self.connection, self.window, self.rows, self.size_bytes
                )
                if not self.window.open:
                    return pages
            window = self.window
            assert rows or done
            last = rows[-1][POSITION] if rows else window.after + 1
            batch = Batch(
                len(self.batches) + 1, "", 1, window.prev, window.snap, window.after, last, done, max(len(rows), 1)
            )
            self.window = batch.rest
            if rows:
                pages.append([row[EVENT_ID] for row in rows])
                self.batches.append((batch, pages[-1]))
            if done:
                return pages

    def check_again(self) -> None:
        """Every batch reads as it did the first time."""
        for batch, ids in self.batches:
            assert [row[EVENT_ID] for row in self.store.windows.read_batch(self.connection, batch, TOPIC)] == ids


class Explaining:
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


# --- windows ---


def test_a_late_commit_is_read_when_it_commits_and_never_twice(bench: RelayHarness) -> None:
    reader = Reader(bench)
    late = bench.connect()
    before = bench.write()
    held = bench.write(connection=late)
    after = bench.write()
    assert reader.read() == before + after
    assert reader.read() == []
    late.commit()
    assert reader.read() == held
    assert reader.read() == []
    reader.check_again()  # the first batch spans the position of the late one


def test_rolled_back_rows_and_subtransactions(bench: RelayHarness) -> None:
    reader, writer = Reader(bench), bench.connect()
    bench.write(3, writer)
    writer.rollback()
    kept = bench.write(connection=writer)
    with writer.transaction():
        kept += bench.write(connection=writer)
        with pytest.raises(ZeroDivisionError), writer.transaction():
            bench.write(connection=writer)
            raise ZeroDivisionError
    assert reader.read() == []
    writer.commit()
    assert reader.read() == kept
    reader.check_again()


def test_a_prepared_transaction_is_read_when_it_is_committed(
    own_postgres: Callable[..., PostgresServer], redis_url: str
) -> None:
    url = own_postgres(settings={"max_prepared_transactions": "4"}).url
    schemas.upgrade(url, "outbox")
    with RelayHarness(url, redis_url) as bench:
        reader, writer = Reader(bench), bench.connect()
        writer.tpc_begin(writer.xid(1, "held", "test"))
        held = bench.write(connection=writer)
        writer.tpc_prepare()
        others = bench.write(2)
        assert reader.read() == others
        writer.tpc_commit()
        assert reader.read() == held
        reader.check_again()


def test_interleaved_transactions_are_read_exactly_once_in_position_order_of_their_window(bench: RelayHarness) -> None:
    """Ten writers that begin, write and end in every order; compared with what committed."""
    reader, expected, seen = Reader(bench, rows=7), [], []
    writers = [bench.connect() for _ in range(10)]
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
            open_events.setdefault(number, []).extend(bench.write(1 + step % 3, writer))
        if step % 5 == 0:
            seen += reader.read()
    for writer in writers:
        writer.rollback()
    seen += reader.read()
    assert len(expected) > 50
    assert sorted(seen) == sorted(expected)
    reader.check_again()


def test_sealed_rows_stay_whatever_happens_since(bench: RelayHarness) -> None:
    reader, late = Reader(bench, rows=4), bench.connect()
    bench.write()
    bench.write(3, late)
    bench.write(9)
    reader.read()
    late.rollback()
    bench.write(3, late)
    bench.write(5)
    reader.read()
    late.commit()
    reader.read()
    bench.db.execute("VACUUM FREEZE public.outbox")
    bench.db.execute("CLUSTER public.outbox_default USING outbox_default_pkey")
    assert sum(len(ids) for _, ids in reader.batches) == 18
    reader.check_again()


def test_uncommitted_bulk_rows_are_not_walked(bench: RelayHarness) -> None:
    bulk, reader = bench.connect(), Reader(bench)
    bench.write()
    assert len(reader.read()) == 1
    bulk.execute(
        "INSERT INTO public.outbox (event_id, topic, type, data) "
        "SELECT gen_random_uuid(), %s, 'bulk', '' FROM generate_series(1, 30000)",
        (TOPIC,),
    )
    explaining = Explaining(reader.connection)
    for _ in range(3):  # the bulk's transaction is beyond what prev knows: the upper bound keeps it out
        reader.window = reader.store.windows.advance(explaining, reader.window)  # type: ignore[arg-type]
    bench.write()
    assert len(reader.read()) == 1
    for _ in range(3):  # and now it is one that prev knows to be running
        reader.window = reader.store.windows.advance(explaining, reader.window)  # type: ignore[arg-type]
    # Once it may be: when a later transaction of anybody in the whole server has ended meanwhile.
    assert sorted(explaining.buffers)[-2] < 20, explaining.buffers
    bulk.commit()
    assert len(reader.read()) == 30_000


# --- bounds ---


def test_pages_are_bounded_in_rows(bench: RelayHarness) -> None:
    bench.write(25)
    assert [len(page) for page in Reader(bench, rows=10).pages()] == [10, 10, 5]


def test_a_full_last_page_is_followed_by_an_empty_one(bench: RelayHarness) -> None:
    bench.write(20)
    reader = Reader(bench, rows=10)
    assert [len(page) for page in reader.pages()] == [10, 10]
    assert reader.read() == []


def test_pages_end_with_the_event_that_reaches_the_bytes(bench: RelayHarness) -> None:
    bench.write(7, payload="x" * 398)  # 400 bytes with its quotes
    assert [len(page) for page in Reader(bench, size_bytes=1000).pages()] == [3, 3, 1]


def test_a_page_that_has_exactly_its_bytes_is_not_the_last(bench: RelayHarness) -> None:
    bench.write(3, payload="x" * 498)
    assert [len(page) for page in Reader(bench, size_bytes=1000).pages()] == [2, 1]


def test_a_page_with_a_large_event_is_bounded_in_rows_too(bench: RelayHarness) -> None:
    bench.write(payload="x" * 500)
    bench.write(11)
    assert [len(page) for page in Reader(bench, rows=10, size_bytes=1000).pages()] == [10, 2]


def test_large_events_that_commit_late_bring_nothing_else_again(bench: RelayHarness) -> None:
    """They are read by another statement."""
    reader, late, open_ = Reader(bench, rows=10, size_bytes=1000), bench.connect(), bench.connect()
    held = bench.write(connection=late, payload="x" * 500)
    published = bench.write(2)
    assert reader.read() == published
    bench.write(connection=open_)
    late.commit()
    assert reader.read() == held
    reader.check_again()


def test_one_huge_event_is_a_page_by_itself(bench: RelayHarness) -> None:
    bench.write(payload="x" * 500_000)
    bench.write(2)
    bench.write(payload="x" * 500_000)
    bench.write(1)
    assert [len(page) for page in Reader(bench, size_bytes=1024).pages()] == [1, 3, 1]


# --- sealing ---


def test_late_and_early_transactions_come_in_order_of_their_positions(bench: RelayHarness) -> None:
    """The index finds one transaction's rows after the other's."""
    reader, first, second = Reader(bench), bench.connect(), bench.connect()
    ids = [id for connection in (first, second, first, second) for id in bench.write(connection=connection)]
    first.commit()
    second.commit()
    assert reader.read() == ids


def test_plans_use_indexes_as_long_as_the_session_lasts(bench: RelayHarness) -> None:
    Store().windows.force_generic_plans(bench.db)
    settings = [bench.one(f"SHOW {name}") for name in ("plan_cache_mode", "enable_seqscan", "enable_sort", "jit")]
    assert settings == ["force_generic_plan", "off", "off", "off"]


def test_of_two_that_seal_one_number_the_second_is_refused(bench: RelayHarness) -> None:
    bench.write(2)
    store, first, second = Store(), bench.connect(autocommit=True), bench.connect(autocommit=True)
    window = store.windows.advance(first, START)
    batch = Batch(1, "", 1, window.prev, window.snap, window.after, window.after + 2, True, 2)
    sealed = store.batches.seal(first, batch, [StreamPart(TOPIC, 1, 2)])
    with pytest.raises(AlreadySealed):
        store.batches.seal(second, batch, [StreamPart("other", 1, 2)])
    assert store.batches.newest(second) == sealed
    assert store.batches.token(second, 1) == sealed.token
    assert [head.stream for head in store.batches.heads(second)] == [TOPIC]  # nothing of the refused one


@pytest.mark.parametrize("stale", [1, 2])
def test_a_number_that_retention_has_deleted_is_not_sealed_again(bench: RelayHarness, stale: int) -> None:
    """By a relay that was frozen for as long as that: the window that it has read lies in batches that others sealed."""
    store, connection = Store(), bench.connect(autocommit=True)
    window = store.windows.advance(connection, START)
    for number in (1, 2, 3):
        store.batches.seal(connection, Batch(number, "", 1, window.prev, window.snap, number - 1, number, True, 1), [])
    assert store.retention.delete_batches(connection, 3, 0, 10) == 2
    with pytest.raises(AlreadySealed):
        store.batches.seal(connection, Batch(stale, "", 1, window.prev, window.snap, stale - 1, stale, True, 1), [])
    assert store.batches.oldest_seq(connection) == 3


def test_a_pause_lasts_since_its_reason_began(bench: RelayHarness) -> None:
    """Whoever writes it down again."""
    store, db = Store(), bench.db
    store.pauses.save(db, {"full": "length", "fuller": "length", "well": "memory"})
    db.execute("UPDATE public.outbox_pause SET since = since - interval '1 hour'")
    store.pauses.save(db, {"full": "length", "fuller": "memory", "well": None})
    assert {name: (pause.reason, pause.seconds >= 3600) for name, pause in store.pauses.all(db).items()} == {
        "full": ("length", True), "fuller": ("memory", False),
    }  # fmt: skip


def test_a_group_that_stands_still_is_seen_once_a_minute(bench: RelayHarness) -> None:
    store, db, group = Store(), bench.db, [Group(TOPIC, "wallet", 5)]
    seen = "SELECT seen_at > now() - interval '1 hour', acked_at > now() - interval '1 hour' FROM public.outbox_group"
    store.groups.save(db, group)
    for ago, again in (("50 seconds", False), ("70 seconds", True)):
        db.execute("UPDATE public.outbox_group SET acked_at = 'epoch', seen_at = now() - %s::interval", (ago,))
        before = bench.one("SELECT seen_at FROM public.outbox_group")
        store.groups.save(db, group)
        assert (bench.one("SELECT seen_at FROM public.outbox_group") > before) == again
        assert db.execute(seen).fetchall() == [(True, False)]


def test_a_strangers_batch_may_have_any_number(bench: RelayHarness) -> None:
    bench.write()
    bench.relay().run_once()
    newest = Store().batches.newest(bench.db)
    assert newest is not None
    ours = f"1:{newest.token[:8]}"
    assert Store().batches.known_labels(bench.db, [ours, "1:abcdef01", f"{2**63}:abcdef01"]) == {ours}


def test_a_range_begins_after_its_first_and_ends_with_its_last(bench: RelayHarness) -> None:
    """Of batches and of positions alike."""
    store, db, relay = Store(), bench.db, bench.relay(batch_rows=2)
    ids = bench.write(6)
    relay.run_once()
    bench.write(topic="other", key="B")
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
        (6, False), (2, False), (1, False), (0, True),
    ]  # fmt: skip

    rows = db.execute("SELECT position, event_id, created_at FROM public.outbox ORDER BY position").fetchall()
    (first, *_), (second, event_id, _), *_, (last, _, recorded_at) = rows
    assert store.events.positions(db) == (first, last)
    assert [store.events.find(db, event_id, *each) is not None for each in ((0, last), (first, second), (second, last))] == [
        True, True, False,
    ]  # fmt: skip
    newest = [
        store.events.newest(db, *which, 0, last, 2)
        for which in ((None, None), (TOPIC, None), (None, "B"), (TOPIC, "B"))
    ]
    assert [[str(row.id) for row in some] for some in newest] == [
        [str(rows[-1][1]), ids[-1]], [ids[-1], ids[-2]], [str(rows[-1][1])], [],
    ]  # fmt: skip
    assert [row.position for row in store.events.newest(db, None, None, first, second, 9)] == [second]
    assert store.events.position_at(db, recorded_at) == last
    assert store.events.position_at(db, rows[0][2]) == first


# --- partitions ---


def partitions(bench: RelayHarness) -> list[str]:
    return [n for n in existing_partitions(bench.db, "public", "outbox") if n != "outbox_default"]


def test_partitions_are_made_ahead_and_rows_of_the_default_one_moved(bench: RelayHarness) -> None:
    bench.write(30)
    reader = Reader(bench)
    reader.read()
    rows = bench.one("SELECT array_agg((position, xid::text, event_id)::text ORDER BY position) FROM public.outbox")
    assert Store().partitions.create(bench.db, 20, 2) == 4
    assert partitions(bench) == ["outbox_0_20", "outbox_20_40", "outbox_40_60", "outbox_60_80"]
    assert bench.one("SELECT count(*) FROM ONLY public.outbox_default") == 0
    assert (
        bench.one("SELECT array_agg((position, xid::text, event_id)::text ORDER BY position) FROM public.outbox")
        == rows
    )
    reader.check_again()
    assert reader.read() == []  # what was moved is not new
    assert Store().partitions.create(bench.db, 20, 2) == 0


def test_partitions_are_made_while_writers_write(bench: RelayHarness) -> None:
    stop, failures, written = threading.Event(), [], []

    def write() -> None:
        try:
            with psycopg.connect(bench.database_url) as connection:
                while not stop.is_set():
                    written.extend(bench.write(3, connection))
                    connection.commit()
        except Exception as error:
            failures.append(error)

    threads = [threading.Thread(target=write) for _ in range(3)]
    reader, seen = Reader(bench), []
    for thread in threads:
        thread.start()

    def enough() -> bool:
        Store().partitions.create(bench.db, 500, 1)
        seen.extend(reader.read())
        return len(partitions(bench)) > 4

    try:
        eventually(enough, 20)
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    seen.extend(reader.read())
    assert not failures
    assert sorted(seen) == sorted(written)
    reader.check_again()


def test_a_partition_waits_for_an_open_writer_and_keeps_nobody_waiting(bench: RelayHarness) -> None:
    writer = bench.connect()
    bench.write(connection=writer)
    assert Store().partitions.create(bench.db, 10, 2) == 0
    bench.db.execute("SET statement_timeout = '2s'")
    bench.write()
    writer.commit()
    assert Store().partitions.create(bench.db, 10, 2) == 3


def test_a_reader_that_waits_for_the_move_of_rows_loses_none(bench: RelayHarness) -> None:
    """The reader has its list of partitions when it comes to the lock on the default one, which is then emptied."""
    ids = bench.write(3)
    mover, reader, seen = bench.connect(), Reader(bench), []
    pid = reader.connection.info.backend_pid
    assert Store().partitions.create(mover, 10, 1) == 2  # not committed
    thread = threading.Thread(target=lambda: seen.extend(reader.read()))
    thread.start()
    eventually(lambda: bench.one("SELECT cardinality(pg_blocking_pids(%s)) > 0", pid))
    mover.commit()
    thread.join()
    seen += reader.read()
    assert seen == ids


def test_a_writer_that_waits_for_a_new_partition_is_not_refused(bench: RelayHarness) -> None:
    """Also where no row is moved: the writer has chosen the default partition when it comes to the lock."""
    mover, writer, failures = bench.connect(), bench.connect(), []

    def write() -> None:
        try:
            bench.write(connection=writer)
            writer.commit()
        except psycopg.Error as error:
            failures.append(error)

    assert Store().partitions.create(mover, 10, 1) == 2  # not committed
    thread = threading.Thread(target=write)
    thread.start()
    eventually(lambda: bench.one("SELECT cardinality(pg_blocking_pids(%s)) > 0", writer.info.backend_pid))
    mover.commit()
    thread.join()
    assert not failures
    assert bench.one("SELECT count(*) FROM public.outbox_0_10") == 1


@pytest.mark.parametrize("name", ["public", "TenantA", "té", "s" * 63])
def test_relays_are_counted_by_their_schema(database_url: str, name: str) -> None:
    store, other = Store(name), Store("another")
    with schemas.connect(database_url, store.application) as connection:
        assert store.status.relay_count(connection) == 1
        assert other.relays(connection) == 0


def test_relays_of_another_database_are_not_counted(database_url: str, empty_database_url: str) -> None:
    store = Store()
    with (
        schemas.connect(database_url, store.application) as connection,
        schemas.connect(empty_database_url, store.application),
    ):
        assert store.status.relay_count(connection) == 1


def test_sizes_are_those_of_our_tables_alone(bench: RelayHarness) -> None:
    bench.db.execute("CREATE TABLE public.theirs AS SELECT 1")
    assert set(Store().sizes(bench.db, "public")) == {
        "outbox", "outbox_batch", "outbox_stream", "processed_messages", "entity_versions", "message_failures", "dead_letters",
    }  # fmt: skip


def test_only_jobs_have_a_time_to_run(bench: RelayHarness) -> None:
    headers = {"runat": "2026-01-01T00:00:00Z"}
    with bench.db.transaction():
        record(bench.db, Event(topic=TOPIC, type="opened", payload=1, headers=headers))
    with bench.db.transaction():
        (found,) = Store().events.recorded(bench.db, [TOPIC], datetime(2020, 1, 1, tzinfo=UTC))
    assert found.run_at is None


def test_ledgers_are_looked_at_for_consumers_that_are_known_or_named(bench: RelayHarness) -> None:
    event_id, ledger = uuid7(), "INSERT INTO public.processed_messages (consumer, event_id) VALUES (%s, %s)"
    for consumer in ("known", "named", "neither"):
        bench.db.execute(ledger, (consumer, event_id))
    Ledger("known").remember(bench.db, 3600, {TOPIC: (None, 0)})
    rows = Store().ledger_rows(bench.db, "public", event_id, ["named"])
    assert rows is not None
    assert [row.consumer for row in rows] == ["known", "named"]


def test_a_ledger_that_our_role_may_not_read_is_none(bench: RelayHarness) -> None:
    role = f"r{bench.prefix[:-1]}"
    bench.db.execute(f"CREATE ROLE {role}; GRANT SELECT ON public.consumer_retention TO {role}; SET ROLE {role}")
    try:
        assert Store().ledger_rows(bench.db, "public", uuid7(), ["wallet"]) is None
    finally:
        bench.db.execute(f"RESET ROLE; DROP OWNED BY {role}; DROP ROLE {role}")
