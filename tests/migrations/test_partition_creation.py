"""Partition creation on a migrated outbox."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest

from outbox import Event, Writer, record
from outbox.postgres import connections, schema
from outbox.store import Store
from tests.support.catalog import existing_partitions
from tests.support.migrations import NAMES, OUTBOX, insert, tables


def placed(connection: psycopg.Connection[Any]) -> dict[str, int]:
    """Rows of the outbox by partition."""
    return dict(connection.execute("SELECT tableoid::regclass::text, count(*) FROM outbox GROUP BY 1").fetchall())


@pytest.mark.long
def test_partitions_are_created_in_advance_once(database: psycopg.Connection[Any]) -> None:
    assert Store().partitions.create(database, 1000, 2) == 3
    assert Store().partitions.create(database, 1000, 2) == 0
    names = existing_partitions(database, "public", "outbox")
    assert names == ["outbox_0_1000", "outbox_1000_2000", "outbox_2000_3000", "outbox_default"]
    insert(database, 1500)
    assert placed(database) == {"outbox_0_1000": 999, "outbox_1000_2000": 501}
    assert Store().partitions.create(database, 1000, 2) == 1
    insert(database, 5000)
    assert placed(database)["outbox_default"] == 2501
    assert Store().partitions.create(database, 1000, 2) > 0
    insert(database, 1)
    newest = database.execute("SELECT tableoid::regclass::text FROM outbox ORDER BY position DESC LIMIT 1").fetchone()
    assert newest == ("outbox_6000_7000",)


@pytest.mark.long
def test_rows_of_the_default_partition_are_moved_as_they_are(database: psycopg.Connection[Any]) -> None:
    record_many = Writer()
    for n in range(3):
        with database.transaction():
            events = [Event(topic="a", type="b", payload=n, headers={"a": "b"}) for _ in range(400)]
            record_many.record(database, *events)
    rows = database.execute("SELECT * FROM outbox ORDER BY position").fetchall()
    assert Store().partitions.create(database, 1000, 1) == 3
    assert placed(database) == {"outbox_0_1000": 999, "outbox_1000_2000": 201}
    assert database.execute("SELECT * FROM outbox ORDER BY position").fetchall() == rows
    assert len({str(row[1]) for row in rows}) == 3


@pytest.mark.long
def test_too_many_rows_to_move_stay_where_they_are(database: psycopg.Connection[Any]) -> None:
    insert(database, 12_000)
    Store().partitions.create(database, 20_000, 1)
    insert(database, 1)
    assert placed(database) == {"outbox_default": 12_001}
    assert "outbox_20000_40000" in existing_partitions(database, "public", "outbox")


def test_partitions_are_like_their_parent(database: psycopg.Connection[Any]) -> None:
    Store().partitions.create(database, 1000, 1)
    # Partitions inherit only row triggers.
    query = "SELECT tgname, tgtype, tgfoid FROM pg_trigger WHERE tgrelid = %s::regclass AND tgtype & 1 = 1 ORDER BY 1"
    names = {t: database.execute(query, (t,)).fetchall() for t in ("outbox", "outbox_0_1000")}
    assert names["outbox"] == names["outbox_0_1000"] != []
    assert len(database.execute("SELECT 1 FROM pg_indexes WHERE tablename = 'outbox_0_1000'").fetchall()) == 2


@pytest.mark.long
def test_concurrent_callers_create_each_partition_once(database_url: str) -> None:
    barrier = threading.Barrier(6)

    def make(_n: int) -> int:
        with connections.connect(database_url, "test", autocommit=True) as connection:
            barrier.wait()
            made = 0
            while len(existing_partitions(connection, "public", "outbox")) < 9:
                made += Store().partitions.create(connection, 1000, 7)
            return made

    with ThreadPoolExecutor(6) as pool:
        assert sum(pool.map(make, range(6))) == 8


def test_a_writer_that_holds_the_default_partition_is_not_waited_for(
    database: psycopg.Connection[Any], database_url: str
) -> None:
    with psycopg.connect(database_url) as writer:
        record(writer, Event(topic="a", type="b", payload=1))
        assert Store().partitions.create(database, 1000, 2) == 0
        with psycopg.connect(database_url) as another:  # other writers are not blocked
            another.execute("SET lock_timeout = '1s'")
            record(another, Event(topic="a", type="b", payload=2))
        writer.commit()
    assert Store().partitions.create(database, 1000, 2) == 3
    assert placed(database) == {"outbox_0_1000": 2}


@pytest.mark.long
def test_partitions_are_created_in_quoted_schemas(empty_database_url: str) -> None:
    for name in NAMES:
        schema.upgrade(empty_database_url, "outbox", schema=name)
    with connections.connect(empty_database_url, "test", autocommit=True) as connection:
        connection.execute("SET search_path = ''")
        for name in NAMES:
            assert Store(name).partitions.create(connection, 1000, 1) == 2
    assert {len(names) for names in tables(empty_database_url).values()} == {len(OUTBOX) + 2}
    assert set(tables(empty_database_url)) == set(NAMES)
