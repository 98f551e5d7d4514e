"""Every way to migrate may run at the same time as every other, at any default isolation level."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from outbox.migrate import migrate
from outbox.postgres import schema
from tests.support.waiting import eventually


def run_script(url: str, branch: schema.Branch, name: str) -> None:
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(schema.upgrade_sql(branch, schema=name).encode())


def run_in_transaction(url: str, branch: schema.Branch, name: str) -> None:
    with psycopg.connect(url) as connection:
        migrate(connection, branch, schema=name)


def run_command(url: str, branch: schema.Branch, name: str) -> None:
    schema.upgrade(url, branch, schema=name)


@pytest.mark.long
@pytest.mark.parametrize("level", ["read committed", "serializable"])
@pytest.mark.parametrize("first", ["outbox", "consumer"])
def test_migrations_wait_for_each_other(empty_database_url: str, level: str, first: schema.Branch) -> None:
    url = empty_database_url
    ways: list[Callable[[str, schema.Branch, str], None]] = [run_script, run_in_transaction, run_command]
    branches: list[schema.Branch] = ["outbox", "consumer"]
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with psycopg.connect(url, autocommit=True) as watcher, ThreadPoolExecutor(6) as pool:
        watcher.execute(f"ALTER DATABASE {watcher.info.dbname} SET default_transaction_isolation = '{level}'")
        with psycopg.connect(url) as holder:
            migrate(holder, first, schema="shared")
            runs = [pool.submit(way, url, branch, "shared") for way in ways for branch in branches]
            eventually(lambda: watcher.execute(waiting).fetchone() == (len(runs),))
        for run in runs:
            run.result()
        for branch in branches:
            assert schema.check_revision(watcher, branch, "shared") == schema.head(branch)


@pytest.mark.long
def test_script_upgrades_existing_tables(empty_database_url: str) -> None:
    with psycopg.connect(empty_database_url, autocommit=True) as connection:
        for statement in schema.upgrade_statements("outbox"):
            connection.execute(statement.encode())
            if "SET version_num='outbox_0005'" in statement:
                break
        run_script(empty_database_url, "outbox", "public")
        assert schema.check_revision(connection, "outbox", "public") == schema.head("outbox")
