"""The migration that makes ``outbox_snapshots`` unlogged."""

from unittest import mock

import alembic.command
import psycopg
import pytest
from sqlalchemy.pool import NullPool

from outbox import Event, record
from outbox.errors import SchemaError
from outbox.postgres import connections, schema
from tests.outbox.recorded_tables.database import connect
from tests.support.restore import records

pytestmark = pytest.mark.long


@pytest.fixture
def db(migrated_databases):
    """A database that was downgraded to the revision before, and has a snapshot."""
    url = migrated_databases("outbox")
    config = schema._config("outbox", "public")
    with connections.engine(url, "test", poolclass=NullPool).begin() as opened:
        config.attributes["connection"] = opened
        with mock.patch.object(schema, "is_compatible", return_value=False):  # or the runner would do nothing
            alembic.command.downgrade(config, "outbox_0019")
    with connect(url, autocommit=True) as connection:
        assert _is_logged(connection)
        connection.execute("INSERT INTO outbox_snapshots VALUES ('products', 1, 0, 0, '')")
        yield connection


def _is_logged(db):
    return db.value("SELECT relpersistence = 'p' FROM pg_class WHERE oid = 'outbox_snapshots'::regclass")


def _is_published(db):
    return db.value("SELECT count(*) > 0 FROM pg_publication_tables WHERE tablename = 'outbox_snapshots'")


def test_table_is_emptied_and_leaves_a_publication_of_all_tables(db, caplog):
    db.execute("CREATE PUBLICATION move FOR ALL TABLES")
    schema.upgrade(db.url, "outbox")
    assert not _is_logged(db)
    assert not _is_published(db)
    assert db.value("SELECT count(*) FROM outbox_snapshots") == 0
    assert not records(caplog, "migrate")


def test_publication_that_lists_the_table_is_unchanged_and_the_remedy_works(db, caplog):
    db.execute('CREATE PUBLICATION "Move" FOR TABLE outbox, outbox_snapshots')
    db.execute("CREATE PUBLICATION archive FOR TABLE outbox_snapshots")
    assert schema.upgrade(db.url, "outbox") == schema.head("outbox")
    assert _is_published(db)
    [warning] = records(caplog, "migrate")
    db.execute(warning.getMessage().partition("run: ")[2])
    assert not _is_logged(db)


def test_migration_waits_for_a_scan_but_not_for_a_producer(db):
    with psycopg.connect(db.url) as other:
        other.execute("INSERT INTO outbox_snapshots VALUES ('products', 2, 0, 0, '')")
        with pytest.raises(SchemaError):
            schema.upgrade(db.url, "outbox", wait_seconds=0)
        other.commit()
        record(other, Event(topic="a", type="b", payload=1))
        schema.upgrade(db.url, "outbox", wait_seconds=0)
    assert not _is_logged(db)
