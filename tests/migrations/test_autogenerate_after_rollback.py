"""Alembic's autogenerate keeps the tables of later releases."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from outbox import schema
from tests.faults.test_upgrade import PREVIOUS, release  # noqa: F401 - a fixture

pytestmark = pytest.mark.long

#: A later release's table, and the application's tables with similar names and comments.
TABLES = """
    CREATE TABLE outbox_later (id int PRIMARY KEY, topic text);
    CREATE INDEX outbox_later_topic ON outbox_later (topic);
    COMMENT ON TABLE outbox_later IS 'Managed by outbox-consumer. Holds something new.';
    CREATE TABLE outbox_archive (LIKE outbox_later INCLUDING ALL);
    CREATE TABLE consumer_orders ();
    COMMENT ON TABLE consumer_orders IS 'Not Managed by outbox-consumer'
"""
AUTOGENERATE = """
import os, sqlalchemy
from alembic.autogenerate import produce_migrations
from alembic.migration import MigrationContext
from outbox import schema
with sqlalchemy.create_engine(os.environ["URL"]).connect() as connection:
    context = MigrationContext.configure(connection, opts={"include_object": schema.include_object})
    operations = produce_migrations(context, sqlalchemy.MetaData()).upgrade_ops.ops
    print(*sorted({operation.table_name for operation in operations}))
"""


@pytest.fixture
def url(database_url: str) -> str:
    with psycopg.connect(database_url) as connection:
        connection.execute(TABLES)
    return database_url.replace("postgresql:", "postgresql+psycopg:")


@pytest.mark.filterwarnings("ignore:Did not recognize type", "ignore:Can't validate argument")  # SQLAlchemy reflection
@pytest.mark.parametrize("is_mapped", [False, True])
def test_only_the_applications_tables_are_changed(url: str, is_mapped: bool) -> None:
    declared = sa.MetaData()
    if is_mapped:
        sa.Table("outbox_later", declared, sa.Column("id", sa.Integer, primary_key=True))
    with sa.create_engine(url, poolclass=sa.NullPool).connect() as connection:
        context = MigrationContext.configure(connection, opts={"include_object": schema.include_object})
        changes = compare_metadata(context, declared)
    assert {(change[0], change[-1].name) for change in changes} == {
        ("remove_index", "outbox_archive_topic_idx"),
        ("remove_table", "outbox_archive"),
        ("remove_table", "consumer_orders"),
    }


@pytest.mark.parametrize("commit", [PREVIOUS])
def test_previous_release_keeps_the_later_tables(url: str, release: Path) -> None:  # noqa: F811 - the fixture
    """This also fails if a migration adds a table without the comment."""
    command = [sys.executable, "-c", AUTOGENERATE]  # imports the packages in its working directory
    done = subprocess.run(command, cwd=release, env=os.environ | {"URL": url}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["consumer_orders", "outbox_archive"]
