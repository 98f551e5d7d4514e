"""The ledger's indexes, schema and partitions, as a worker uses them."""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
import sqlalchemy
from psycopg import sql
from sqlalchemy import text

from consumer.ledger import Ledger
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.envelope import uuid7
from outbox.postgres import connections
from outbox.postgres import schema as schemas
from tests.support.catalog import existing_partitions
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import flush_statistics
from tests.support.wallet import (
    APPLIED,
    DEAD,
    DUPLICATE,
    TOPIC,
    Database,
    deliveries,
    drain,
    entry,
    stored_outcomes,
    wallet,
)


@pytest.fixture
def database_template(_outbox_template: str) -> str:
    """Without partitions, because some of these tests watch their creation."""
    return _outbox_template


@pytest.fixture
def shared_tables() -> None:
    """Not shared, because some of these tests read the database's statistics."""


@pytest.mark.long
def test_the_ledgers_lookups_use_its_primary_key(database: Database, database_url: str) -> None:
    """100,000 rows instead of two million; prepared statements with generic plans too, as after many executions."""
    with psycopg.connect(database_url, autocommit=True) as connection:
        Ledger("ledger").partitions.create(connection, 7, 2)
        connection.execute(
            "INSERT INTO public.processed_messages (consumer, event_id) "
            "SELECT 'ledger', gen_random_uuid() FROM generate_series(1, 100000)"
        )
        connection.execute("ANALYZE public.processed_messages")

    def scans() -> Any:
        flush_statistics(database.connection)  # include this connection's scans
        database.connection.execute("SELECT pg_stat_clear_snapshot()")
        return database.one(
            "SELECT sum(seq_scan), sum(seq_tup_read), sum(idx_scan) FROM pg_stat_user_tables "
            "WHERE relname = 'processed_messages_default'"
        )

    present = set(database.all("SELECT event_id FROM public.processed_messages LIMIT 300"))
    for threshold, plans in ((None, "auto"), (0, "force_generic_plan")):
        with psycopg.connect(database_url, autocommit=True, prepare_threshold=threshold) as connection:
            connection.execute(sql.SQL("SET plan_cache_mode = {}").format(plans))
            before = scans()
            ledger = Ledger("ledger")
            for _ in range(12):
                absent = {uuid.uuid4() for _ in range(200)}
                assert stored_outcomes(ledger, connection, [*present, *absent]).keys() == present
                assert ledger.processed.insert(connection, present | absent) == absent
            flush_statistics(connection)
            connection.execute("SELECT 1")
            after = scans()
        # A lookup without the index reads the whole table. Tolerate small unrelated scans.
        assert after[1] - before[1] < 100_000, (threshold, before, after)
        assert after[2] > before[2] + 1000


@pytest.mark.long
@pytest.mark.parametrize("schema", ["tenant_a", "TenantA", "tenant-a", "select", "té", "a.b c$"])
def test_unusual_schema_names(schema: str, empty_database_url: str) -> None:
    schemas.upgrade(empty_database_url, "consumer", schema=schema)
    engine = connections.engine(empty_database_url, "odd")
    database = Database(empty_database_url)
    batch = deliveries(entry(), entry("renamed", {"name": "B"}, version=2), entry(data=b"{"), entry("renamed"))
    try:
        worker = Worker(
            wallet(),
            ConsumerSettings(
                database_url=empty_database_url, redis_url="redis://unused", schema_name=schema, block_seconds=0.02
            ),
            transport=(transport := MemoryTransport()),
            engine=engine,
        )
        for delivery in batch:
            transport.add(TOPIC, dict(delivery.fields))
        assert worker.run_once() == {APPLIED: 2, DEAD: 2}
        tables = set(
            database.all("SELECT relname FROM pg_class WHERE relnamespace = quote_ident(%s)::regnamespace", schema)
        )
        assert {"processed_messages", "entity_versions", "dead_letters", "processed_messages_default"} <= tables
        assert sum(re.fullmatch(r"processed_messages_\d+_\d+", name) is not None for name in tables) == 5
        count = sql.SQL("SELECT count(*) FROM {}").format(sql.Identifier(schema, "processed_messages"))
        assert database.connection.execute(count).fetchone() == (3,)
        in_public = database.all("SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY 1")
        assert in_public == ["accounts", "effects", "names"]  # only the test's tables
    finally:
        engine.dispose()
        database.connection.close()


@pytest.mark.long
def test_rows_go_to_the_partition_of_their_time(
    database: Database, engine: sqlalchemy.Engine, start: Callable[..., Worker]
) -> None:
    transport = MemoryTransport()
    ids = {"now": uuid7(), "random": uuid.uuid4(), "old": uuid.UUID("01000000-0000-7000-8000-000000000000")}
    for event_id in ids.values():
        transport.add(TOPIC, entry(id=event_id))
    worker = start(wallet(), transport)
    assert drain(worker, transport, deliveries=3) == {APPLIED: 3}
    rows = dict(database.all("SELECT event_id, tableoid::regclass::text FROM public.processed_messages"))
    where = {name: rows[event_id] for name, event_id in ids.items()}
    # A version 4 id is random and may fall into a partition, with odds of some 10**-7 for four weeks of 8,900 years.
    assert where["random"] == where["old"] == "processed_messages_default"
    low, high = map(int, where["now"].rsplit("_", 2)[1:])
    assert low <= ids["now"].int >> 80 < high
    assert high - low == 7 * 86_400_000
    for event_id in ids.values():
        transport.add(TOPIC, entry(id=event_id))
    assert drain(worker, transport, deliveries=3) == {DUPLICATE: 3}


@pytest.mark.long
def test_partitions_are_created_once_and_receive_existing_rows(database: Database, engine: sqlalchemy.Engine) -> None:
    Processor(wallet(), engine).process(deliveries(entry(), entry()))
    where = "SELECT DISTINCT tableoid::regclass::text FROM public.processed_messages"
    assert database.all(where) == ["processed_messages_default"]
    ledger = Ledger("ledger")
    assert [ledger.partitions.create(database.connection, 7, 2) for _ in range(2)] == [3, 0]
    assert database.one(where) != "processed_messages_default"
    assert ledger.partitions.create(database.connection, 1, 30) > 0  # a new width continues the range
    assert database.processed == {"applied": 2}


@pytest.mark.long
def test_an_empty_search_path(database: Database, database_url: str) -> None:
    url = f"{database_url}?options=-c%20search_path%3D"
    engine = connections.engine(url, "lost")
    with engine.connect() as connection:
        assert connection.execute(text("SHOW search_path")).scalar() in ("", '""')
    transport = MemoryTransport()
    worker = Worker(
        wallet(),
        ConsumerSettings(database_url=url, redis_url="redis://unused", block_seconds=0.02),
        transport=transport,
        engine=engine,
    )
    for fields in (entry(), entry("renamed", {"name": "B"}, version=2), entry(data=b"{"), entry("renamed")):
        transport.add(TOPIC, fields)
    assert worker.run_once() == {APPLIED: 2, DEAD: 2}
    assert len(existing_partitions(database.connection, "public", "processed_messages")) == 6
    engine.dispose()
