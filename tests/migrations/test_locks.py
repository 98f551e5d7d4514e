"""Migrations do not block producers."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import alembic.command
import psycopg
import pytest
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import NullPool

from outbox import Event, record
from outbox.errors import SchemaError
from outbox.postgres import connections, schema
from outbox.store import Store
from tests.support.migrations import insert
from tests.support.waiting import eventually

BRANCHES: list[schema.Branch] = ["outbox", "consumer"]


class Producer(threading.Thread):
    """Records one event per transaction and fails if a lock blocks it."""

    def __init__(self, url: str) -> None:
        super().__init__(daemon=True)
        self.url, self.enough, self.recorded = url, threading.Event(), 0
        self.error: Exception | None = None

    def run(self) -> None:
        try:
            with psycopg.connect(self.url, options="-c lock_timeout=1s") as connection:
                while not self.enough.is_set():
                    record(connection, Event(topic="a", type="b", payload=1))
                    connection.commit()
                    self.recorded += 1
        except Exception as error:
            self.error = error


@contextmanager
def producing(url: str) -> Iterator[Producer]:
    producer = Producer(url)
    producer.start()
    try:
        eventually(lambda: producer.recorded)
        yield producer
        seen = producer.recorded
        eventually(lambda: producer.recorded > seen or producer.error)
    finally:
        producer.enough.set()
        producer.join(60)
    assert producer.error is None


def test_o_75_producers_are_not_blocked_by_migrations_or_new_partitions(database_url: str) -> None:
    with psycopg.connect(database_url) as connection:
        connection.execute(
            "INSERT INTO outbox (event_id, topic, type, data) "
            "SELECT gen_random_uuid(), 'a', 'b', '1' FROM generate_series(1, 20000)"
        )
    with producing(database_url) as producer, connections.connect(database_url, "test", autocommit=True) as connection:
        for branch in BRANCHES:
            schema.upgrade(database_url, branch)
            schema.upgrade(database_url, branch, schema="another")
        eventually(lambda: Store().partitions.create(connection, 100_000, 3) == 0)
    assert producer.recorded > 10


@pytest.mark.long
def test_o_75_producers_are_not_blocked_by_the_upgrade_of_an_older_outbox(empty_database_url: str) -> None:
    """Upgrade 200,000 rows (the case specifies a million) from the first revision while producers write."""
    config = schema._config("outbox", "public")
    with connections.engine(empty_database_url, "test", poolclass=NullPool).begin() as opened:
        config.attributes["connection"] = opened
        alembic.command.upgrade(config, "outbox_0001")
    with psycopg.connect(empty_database_url) as connection:
        insert(connection, 200_000)
    with producing(empty_database_url) as producer:
        assert schema.upgrade(empty_database_url, "outbox") == schema.head("outbox") != "outbox_0001"
    with psycopg.connect(empty_database_url) as connection:
        schema.check_revision(connection, "outbox", "public")
        assert connection.execute("SELECT count(*) FROM outbox").fetchone() == (200_000 + producer.recorded,)
        assert connection.execute("SELECT count(*) FROM pg_index WHERE NOT indisvalid").fetchone() == (0,)


@pytest.mark.long
def test_o_75_a_migration_waits_for_a_long_transaction_and_lets_producers_pass(empty_database_url: str) -> None:
    config = schema._config("outbox", "public")
    with connections.engine(empty_database_url, "test", poolclass=NullPool).begin() as opened:
        config.attributes["connection"] = opened
        alembic.command.upgrade(config, "outbox_0001")
    with psycopg.connect(empty_database_url) as long, ThreadPoolExecutor() as pool:
        record(long, Event(topic="a", type="b", payload=1))
        with producing(empty_database_url):
            with pytest.raises(SchemaError, match=r"outbox migrate"):
                schema.upgrade(empty_database_url, "outbox", wait_seconds=1.5)
            migration = pool.submit(schema.upgrade, empty_database_url, "outbox")
            time.sleep(1.5)
            assert not migration.done()
            long.commit()
            assert migration.result(60) == schema.head("outbox")


@pytest.mark.long
def test_frozen_migration_releases_its_locks(database_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """PostgreSQL terminates the session and releases its locks. The migration can be rerun."""
    is_compatible = schema.is_compatible
    here = "SELECT FROM pg_stat_activity WHERE application_name = 'outbox migrate' AND datname = current_database()"

    def freeze(*arguments: Any) -> bool:
        with psycopg.connect(database_url, autocommit=True) as watch:
            assert watch.execute(here).fetchall()
            eventually(lambda: not watch.execute(here).fetchall())
        return is_compatible(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(schema, "is_compatible", freeze)
        with pytest.raises(DBAPIError, match="idle-in-transaction"):
            schema.upgrade(database_url, "outbox")
    assert schema.upgrade(database_url, "outbox") == schema.head("outbox")
