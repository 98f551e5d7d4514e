"""Migrations do not block producers."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

import alembic.command
import psycopg
import pytest
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import NullPool

from outbox import Event, record
from outbox.errors import SchemaError
from outbox.migrate import migrate
from outbox.postgres import connections, schema
from outbox.store import Store
from tests.support.migrations import insert
from tests.support.waiting import eventually

BRANCHES: list[schema.Branch] = ["outbox", "consumer"]


class Producer(threading.Thread):
    """Records one event per transaction until `enough` is set."""

    def __init__(self, url: str) -> None:
        super().__init__(daemon=True)
        self.url, self.enough, self.recorded = url, threading.Event(), 0
        self.error: Exception | None = None

    def run(self) -> None:
        try:
            with psycopg.connect(self.url) as connection:
                while not self.enough.wait(0.01):
                    record(connection, Event(topic="a", type="b", payload=1))
                    connection.commit()
                    self.recorded += 1
        except Exception as error:
            self.error = error

    def wait_for_commits(self) -> None:
        """Wait until a transaction that begins after this call has committed."""
        seen = self.recorded
        eventually(lambda: self.recorded > seen + 1 or self.error)
        assert self.error is None


@contextmanager
def producing(url: str) -> Iterator[Producer]:
    producer = Producer(url)
    producer.start()
    try:
        producer.wait_for_commits()
        yield producer
        producer.wait_for_commits()
    finally:
        producer.enough.set()
        producer.join(60)
    assert producer.error is None


def migrate_to(url: str, branch: schema.Branch, revision: str) -> None:
    config = schema._config(branch, "public")
    with connections.engine(url, "test", poolclass=NullPool).begin() as opened:
        config.attributes["connection"] = opened
        alembic.command.upgrade(config, revision)


@pytest.mark.long
def test_producers_are_not_blocked_by_migrations_or_new_partitions(database_url: str) -> None:
    with psycopg.connect(database_url) as connection:
        insert(connection, 20_000)
    with producing(database_url), connections.connect(database_url, "test", autocommit=True) as connection:
        with psycopg.connect(database_url) as uncommitted:  # any lock that blocks producers would wait for this one
            record(uncommitted, Event(topic="a", type="b", payload=1))
            for branch in BRANCHES:
                schema.upgrade(database_url, branch, wait_seconds=0)
                schema.upgrade(database_url, branch, schema="another", wait_seconds=0)
        eventually(lambda: Store().partitions.create(connection, 100_000, 3))


@pytest.mark.long
def test_the_upgrade_of_an_older_outbox_reads_none_of_its_rows(empty_database_url: str) -> None:
    """Its locks therefore block producers only briefly, whatever the size of the outbox."""
    migrate_to(empty_database_url, "outbox", "outbox_0001")
    rows_read = (
        "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_xact_user_tables "
        "WHERE relid IN (SELECT relid FROM pg_partition_tree('outbox'))"
    )
    with psycopg.connect(empty_database_url) as connection:
        insert(connection, 1000)
        migrate(connection, "outbox")
        assert connection.execute(rows_read).fetchone() == (0,)
        connection.execute("CREATE INDEX ON outbox (source)")  # shows that a scan would be detected
        assert connection.execute(rows_read).fetchone() == (1000,)


@pytest.mark.long
def test_a_migration_waits_for_a_long_transaction_and_lets_producers_pass(empty_database_url: str) -> None:
    migrate_to(empty_database_url, "outbox", "outbox_0001")
    blocked = (
        "SELECT FROM pg_stat_activity "
        "WHERE datname = current_database() AND application_name = 'outbox migrate' AND wait_event_type = 'Lock'"
    )
    with psycopg.connect(empty_database_url, autocommit=True) as watcher:
        with (
            producing(empty_database_url) as producer,
            ThreadPoolExecutor() as pool,
            psycopg.connect(empty_database_url) as long,
        ):
            record(long, Event(topic="a", type="b", payload=1))
            with pytest.raises(SchemaError, match=r'ALTER TABLE "public".outbox .*outbox migrate'):
                schema.upgrade(empty_database_url, "outbox", wait_seconds=0.1)
            migration = pool.submit(schema.upgrade, empty_database_url, "outbox", wait_seconds=300)
            eventually(lambda: watcher.execute(blocked).fetchall())
            producer.wait_for_commits()
            assert not migration.done()
            long.commit()
            assert migration.result(60) == schema.head("outbox")
        schema.check_revision(watcher, "outbox", "public")
        assert watcher.execute("SELECT count(*) FROM outbox").fetchone() == (producer.recorded + 1,)
        assert watcher.execute("SELECT count(*) FROM pg_index WHERE NOT indisvalid").fetchone() == (0,)


@pytest.mark.long
def test_upgrade_from_0_8_0_lets_a_worker_with_a_locked_version_finish(empty_database_url: str) -> None:
    """`Order.NEXT` wakes an event's successors while it holds the version."""
    migrate_to(empty_database_url, "consumer", "consumer_0021")
    blocked = "SELECT FROM pg_locks WHERE relation = 'entity_versions'::regclass AND NOT granted"
    with psycopg.connect(empty_database_url) as connection, ThreadPoolExecutor() as pool:
        with psycopg.connect(empty_database_url) as worker:
            worker.execute("LOCK TABLE entity_versions IN ROW EXCLUSIVE MODE")
            migration = pool.submit(migrate, connection, "consumer")
            eventually(lambda: worker.execute(blocked).fetchall())
            worker.execute("LOCK TABLE message_failures, dead_letters IN ROW EXCLUSIVE MODE NOWAIT")
        migration.result(60)
        schema.check_revision(connection, "consumer", "public")


@pytest.mark.long
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_index_that_was_built_in_advance_is_rebuilt_only_if_invalid(
    empty_database_url: str, is_interrupted: bool
) -> None:
    migrate_to(empty_database_url, "outbox", "outbox_0028")
    state = "SELECT indisvalid, pg_relation_filenode(indexrelid) FROM pg_index WHERE indexrelid = %s::regclass"
    with psycopg.connect(empty_database_url, autocommit=True) as operator:
        with psycopg.connect(empty_database_url) as producer, suppress(psycopg.errors.LockNotAvailable):
            if is_interrupted:
                producer.execute("LOCK TABLE outbox_delayed IN ROW EXCLUSIVE MODE")
                operator.execute("SET lock_timeout = '10ms'")
            operator.execute(
                "CREATE INDEX CONCURRENTLY outbox_delayed_ready ON outbox_delayed (greatest(due_at, created_at)) "
                "WHERE NOT starts_with(topic, 'queue/')"
            )
        [(_, first_file)] = operator.execute(state, ["outbox_delayed_ready"])
        schema.upgrade(empty_database_url, "outbox")
        [(is_valid, file)] = operator.execute(state, ["outbox_delayed_ready"])
    assert is_valid
    assert (file != first_file) == is_interrupted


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
