"""Dropping partitions and deleting expired rows."""

from __future__ import annotations

import re
import threading
import uuid
from datetime import timedelta
from typing import Any

import psycopg
import pytest

from consumer.ledger import Ledger
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.maintenance import INTERVAL_SECONDS
from outbox.postgres import connections
from outbox.store import Store
from tests.support import loop_clock
from tests.support.ledger_retention import (
    DAY,
    aged_id,
    apply_old_events,
    consume,
    create_partition,
    ledger_rows,
    relay,
    replay_all,
)
from tests.support.relay_harness import TOPIC, RelayHarness, ledger
from tests.support.waiting import eventually


def letters(harness: RelayHarness) -> list[str]:
    return [row[0] for row in harness.db.execute("SELECT stream_id FROM public.dead_letters ORDER BY id")]


def insert_dead_letter(harness: RelayHarness, receipt: str, days: float, consumer: str = "ledger") -> None:
    harness.db.execute(
        "INSERT INTO public.dead_letters (consumer, stream, stream_id, reason, error, fields, created_at) "
        "VALUES (%s, %s, %s, 'undecodable', '', '{}', now() - %s * interval '1 day')",
        (consumer, TOPIC, receipt, days),
    )


@pytest.mark.long
def test_dead_letters_expire_only_if_configured(harness: RelayHarness) -> None:
    relay(harness)
    harness.write(20)
    relay(harness)
    relay(harness)
    for receipt, days, owner in (("old", 101, "ledger"), ("young", 99, "ledger"), ("theirs", 500, "other")):
        insert_dead_letter(harness, receipt, days, owner)
    consume(harness)
    assert letters(harness) == ["old", "young", "theirs"]
    harness.write(20)
    relay(harness)
    given: Any = {"database_url": harness.database_url, "redis_url": harness.redis_url, "key_prefix": harness.prefix}
    worker = Worker(ledger, ConsumerSettings(**given, block_seconds=0.01, batch_size=1, dead_letter_retention_days=100))
    with harness.connect() as operator:  # a locked dead letter does not block cleanup
        operator.execute("SELECT FROM public.dead_letters WHERE stream_id = 'old' FOR UPDATE")
        worker.run_once()
    assert letters(harness) == ["old", "young", "theirs"]
    loop_clock.advance(INTERVAL_SECONDS)
    worker.run_once()
    assert letters(harness) == ["young", "theirs"], "cleanup runs despite a backlog"
    assert harness.effects().total() < 40
    worker.close()


@pytest.mark.long
def test_a_dead_letter_does_not_expire_before_its_ledger_row(harness: RelayHarness) -> None:
    """A lagging group makes the outbox, and therefore the ledger, retain events of that age."""
    harness.transport().open("silent", [TOPIC])
    apply_old_events(harness, 120)
    insert_dead_letter(harness, "then", 119)
    insert_dead_letter(harness, "before", 130)
    relay(harness)
    consume(harness, dead_letter_retention_days=100)
    assert letters(harness) == ["then"]


@pytest.mark.long
def test_partition_size_and_count_follow_the_settings(harness: RelayHarness) -> None:
    relay(harness)
    consume(harness, ledger_partition_days=2, ledger_partitions_ahead=3)
    created = [found for found in Ledger("ledger").partitions.table.present(harness.db) if not found.default]
    assert [found.high - found.low for found in created] == [2 * DAY * 1000] * 4
    assert 6 * DAY <= Ledger("ledger").partitions.seconds_ahead(harness.db) <= 8 * DAY


@pytest.mark.long
def test_a_recently_processed_event_with_an_old_id_is_retained(harness: RelayHarness) -> None:
    event_id = aged_id(50)
    harness.write(id=event_id)
    relay(harness)
    assert consume(harness) == {str(event_id): 1}
    create_partition(harness, 60, 40)  # its row is moved there
    relay(harness)
    consume(harness)
    replay_all(harness)
    assert consume(harness) == {str(event_id): 1}
    assert Ledger("ledger").partitions.seconds_ahead(harness.db) > 7 * DAY, "empty future partitions remain"


@pytest.mark.long
def test_a_retained_partition_does_not_block_dropping_others(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.ledger.retention._MAX_LATE_ROWS", 0)
    old = [create_partition(harness, first, first - 9) for first in (80, 70, 60)]
    queries, now = Ledger("ledger"), Store().events.now(harness.db)
    for days, processed in ((75, "now"), (65, "2020-01-01"), (55, "now")):
        harness.db.execute(
            "INSERT INTO public.processed_messages (consumer, event_id, processed_at) VALUES ('ledger', %s, %s)",
            (aged_id(days), processed),
        )
    names = [queries.partitions.drop_expired(harness.db, now) for _ in range(2)]
    assert names == [old[1], None]
    later = Store().events.now(harness.db)
    assert [queries.partitions.drop_expired(harness.db, later) for _ in range(3)] == [old[0], old[2], None]


def test_a_partition_ending_after_the_cutoff_is_retained(harness: RelayHarness) -> None:
    name, queries, now = create_partition(harness, 30, 10), Ledger("ledger"), Store().events.now(harness.db)
    assert queries.partitions.drop_expired(harness.db, now - timedelta(days=11)) is None
    assert queries.partitions.drop_expired(harness.db, now) == name


def test_waiting_events_are_never_purged(harness: RelayHarness) -> None:
    """The ledger row prevents a second effect, even if another consumer cleans up while its own is down."""
    held, _ = create_partition(harness, 80, 71), create_partition(harness, 70, 61)
    queries, now, old = Ledger("ledger"), Store().events.now(harness.db), [aged_id(75), uuid.uuid4()]
    for event_id, outcome in (
        (old[0], "waiting"),
        (old[1], "waiting"),
        (aged_id(65), "applied"),
        (uuid.uuid4(), "dead"),
    ):
        harness.db.execute(
            "INSERT INTO public.processed_messages (consumer, event_id, outcome, processed_at) "
            "VALUES ('ledger', %s, %s, '2020-01-01')",
            (event_id, outcome),
        )
    harness.db.execute(
        "INSERT INTO public.message_failures (consumer, stream, stream_id, topic, event_id, fields, reason) "
        "SELECT 'ledger', 's', '1-0', 's', unnest(%s::uuid[]), '{}', 'failed'",
        (old,),
    )
    assert queries.partitions.drop_expired(harness.db, now) != held
    assert queries.partitions.drop_expired(harness.db, now) is None
    assert queries.cleanup.delete_expired(harness.db, now, 10) == 1
    assert {row[0] for row in harness.db.execute("SELECT event_id FROM public.processed_messages")} == set(old)
    harness.db.execute("DELETE FROM public.message_failures")
    assert queries.partitions.drop_expired(harness.db, now) == held


@pytest.mark.long
def test_the_search_for_recent_rows_reads_few_pages(harness: RelayHarness) -> None:
    name = create_partition(harness, 60, 40)
    harness.db.execute(f"""
        INSERT INTO public.{name} (consumer, event_id, processed_at)
        SELECT 'ledger', ('{str(aged_id(50))[:24]}' || lpad(to_hex(n), 12, '0'))::uuid, '2020-01-01'
        FROM generate_series(1, 80000) n
    """)  # noqa: S608 - constant names
    harness.db.execute(f"VACUUM ANALYZE public.{name}")
    with harness.connect() as connection:
        connection.execute("SET LOCAL enable_seqscan = off")
        plan = connection.execute(
            f"EXPLAIN (ANALYZE, BUFFERS) SELECT processed_at FROM public.{name} WHERE processed_at >= now() LIMIT 1"  # noqa: S608
        ).fetchall()
    shown = "\n".join(line for (line,) in plan)
    (read,) = re.findall(r"Heap Blocks: lossy=(\d+)", shown) or ["0"]
    assert "Bitmap Index Scan on processed_messages" in shown
    assert int(read) < 256, "of about 700 pages"
    assert Ledger("ledger").partitions.drop_expired(harness.db, Store().events.now(harness.db)) == name


def test_a_concurrent_insert_prevents_dropping_an_old_partition(harness: RelayHarness) -> None:
    """The row is invisible when the partition is first checked, and committed before the drop."""
    busy = create_partition(harness, 60, 50)
    queries, now = Ledger("ledger"), Store().events.now(harness.db)
    with psycopg.connect(harness.database_url) as writer, harness.connect(autocommit=True) as other:
        queries.processed.insert(writer, [aged_id(55)])
        dropping = threading.Thread(target=lambda: queries.partitions.drop_expired(other, now))
        dropping.start()
        waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted AND pid = %s"
        eventually(lambda: harness.one(waiting, other.info.backend_pid) or not dropping.is_alive())
        writer.commit()
        dropping.join()
    assert ledger_rows(harness) == 1
    assert harness.one("SELECT tableoid::regclass::text FROM public.processed_messages") == busy


@pytest.mark.long
def test_cleanup_continues_promptly_while_expired_rows_remain(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.worker.maintenance._PURGE_ROWS", 10)
    monkeypatch.setattr("consumer.worker.maintenance._PURGE_SECONDS", 0.0)
    relay(harness)
    apply_old_events(harness, 40)
    harness.db.execute("DELETE FROM public.outbox")
    for _ in range(2):
        relay(harness)
        consume(harness)
        harness.db.execute("UPDATE public.consumer_retention SET begun_at = begun_at - interval '25 hours'")
    harness.db.execute("""
        INSERT INTO public.processed_messages (consumer, event_id, processed_at)
        SELECT 'ledger', gen_random_uuid(), now() - interval '4000 days' FROM generate_series(1, 45)
    """)
    given = {"database_url": harness.database_url, "redis_url": harness.redis_url, "key_prefix": harness.prefix}
    worker = Worker(ledger, ConsumerSettings(**given, block_seconds=0.01))  # type: ignore[arg-type]
    for _ in range(6):
        worker.run_once()
    worker.close()
    assert ledger_rows(harness) == 0


@pytest.mark.long
def test_expired_partitions_are_dropped_and_other_rows_deleted_in_batches(database_url: str) -> None:
    with connections.connect(database_url, "test", autocommit=True) as connection:
        queries = Ledger("ledger")
        day = 86_400_000
        row = connection.execute("SELECT (extract(epoch FROM now()) * 1000)::bigint").fetchone()
        assert row is not None
        start = row[0] - row[0] % day - 40 * day
        names = [f"processed_messages_{low}_{low + 20 * day}" for low in (start, start + 20 * day)]
        for name in names:
            low, high = (str(uuid.UUID(int=int(bound) << 80)) for bound in name.split("_")[2:])
            connection.execute(
                f"CREATE TABLE {name} PARTITION OF processed_messages FOR VALUES FROM ('{low}') TO ('{high}')"
            )
        old, young = uuid.UUID(int=(start + day) << 80), uuid.UUID(int=(start + 30 * day) << 80)
        other = [uuid.uuid4() for _ in range(3)]
        for event_id in (old, young, *other):
            connection.execute(
                "INSERT INTO processed_messages (consumer, event_id, processed_at) VALUES ('ledger', %s, %s)",
                (event_id, "2020-01-01" if event_id in (old, *other[:2]) else "now"),
            )
        now = Store().events.now(connection)
        before, later = now - timedelta(days=15), now + timedelta(days=365)
        assert queries.partitions.drop_expired(connection, before) == names[0]
        assert queries.partitions.drop_expired(connection, before) is None
        assert [queries.cleanup.delete_expired(connection, before, 1) for _ in range(3)] == [1, 1, 0]
        left = {event_id for (event_id,) in connection.execute("SELECT event_id FROM processed_messages")}
        assert left == {young, other[2]}
        with psycopg.connect(database_url) as busy:
            busy.execute("SELECT FROM processed_messages LIMIT 1")
            assert queries.partitions.drop_expired(connection, later) is None, "a reader holds a lock"
        assert queries.partitions.drop_expired(connection, later) == names[1]


def test_versions_of_inactive_keys_are_purged(harness: RelayHarness) -> None:
    harness.db.execute("""
        INSERT INTO public.entity_versions (consumer, topic, type, key, version, updated_at)
        VALUES ('ledger', 't', 't', 'old', 1, now() - interval '40 days'), ('ledger', 't', 't', 'new', 1, now())
    """)
    with harness.connect(autocommit=True) as connection:
        before = Store().events.now(connection) - timedelta(days=30)
        assert Ledger("ledger").cleanup.delete_expired(connection, before, 100) == 1
    assert harness.one("SELECT key FROM public.entity_versions") == "new"
