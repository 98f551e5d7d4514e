"""The migration after which altered types and disabled triggers are noticed."""

from unittest import mock

import alembic.command
import pytest
from sqlalchemy.pool import NullPool

from outbox.postgres import connections, schema
from tests.outbox.recorded_tables.database import PARTITIONED, connect

pytestmark = pytest.mark.long


@pytest.fixture
def db(migrated_databases):
    """A database that was upgraded after the functions of 0.8.0 had recorded a table."""
    url = migrated_databases("outbox")
    config = schema._config("outbox", "public")
    with connections.engine(url, "test", poolclass=NullPool).begin() as opened:
        config.attributes["connection"] = opened
        with mock.patch.object(schema, "is_compatible", return_value=False):  # or the runner would do nothing
            alembic.command.downgrade(config, "outbox_0021")
    with connect(url, autocommit=True) as connection:
        connection.execute(f"CREATE TYPE state AS ENUM ('open'); {PARTITIONED.replace('note text', 'note state')}")
        connection.record(columns=["note"])
        connection.execute("INSERT INTO products VALUES (1, 1, 'open')")
        assert "labels" not in connection.value("SELECT shape::text FROM outbox_recordings")
        schema.upgrade(url, "outbox")
        yield connection


def test_upgrade_causes_no_report_and_no_resync(db):
    db.maintain()
    assert db.problems(["products"]) == []
    assert db.value("SELECT changed FROM outbox_recordings") == 0


@pytest.mark.parametrize(
    "change",
    [
        "ALTER TYPE state RENAME VALUE 'open' TO 'active'",
        "ALTER TABLE low DISABLE TRIGGER USER; DELETE FROM low; ALTER TABLE low ENABLE TRIGGER USER",
    ],
)
def test_change_is_reported_before_any_relay_has_run(db, change):
    db.execute(change)
    assert [problem.level for problem in db.problems(["products"])] == ["error"]
