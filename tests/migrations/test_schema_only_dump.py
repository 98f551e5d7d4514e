"""A database that was loaded from ``pg_dump --schema-only`` is refused with a remedy that works."""

import os
import re
import subprocess
from collections import Counter
from functools import partial
from textwrap import dedent

import alembic.command
import psycopg
import pytest
from sqlalchemy import NullPool

from outbox.embedded import postgres_servers
from outbox.errors import SchemaError
from outbox.migrate import migrate
from outbox.postgres import connections, schema
from outbox.store import Store
from tests.support.relay_harness import RelayHarness, drain
from tests.support.snippets import shown

pytestmark = pytest.mark.long

#: Older than this version's, so that assuming the newest revision would fail.
DUMPED = {"outbox": "outbox_0012", "consumer": "consumer_0017"}


def run_alembic(command, url, branch, revision, name="public"):
    config = schema._config(branch, name)
    with connections.engine(url, "test", poolclass=NullPool).begin() as connection:
        config.attributes["connection"] = connection
        command(config, revision)


def load_dump(source, target, name="public"):
    with psycopg.connect(source) as connection:
        version = f" {connection.info.server_version // 10_000}."
    installed = [path for path in postgres_servers().values() if os.access(path / "pg_dump", os.X_OK)]
    matching = [path for path in installed if version in subprocess.check_output([path / "pg_dump", "-V"], text=True)]
    if not matching:
        pytest.skip("no pg_dump for this server")
    for branch, revision in DUMPED.items():
        run_alembic(alembic.command.upgrade, source, branch, revision, name)
    with connections.connect(source, "test", autocommit=True) as connection:
        Store(name).partitions.create(connection, 1000, 1)
    dump = subprocess.check_output([matching[0] / "pg_dump", "--schema-only", source])
    subprocess.check_output([matching[0] / "psql", "-Xq", "--set=ON_ERROR_STOP=1", target], input=dump)


def refusal(action):
    with pytest.raises(SchemaError, match="have no revision") as raised:
        action()
    return str(raised.value)


def test_every_way_to_migrate_gives_a_remedy_that_works(empty_databases):
    source = empty_databases()
    target = empty_databases()
    name = "Tenant é"
    load_dump(source, target, name)
    for branch in DUMPED:
        message = refusal(partial(schema.upgrade, target, branch, schema=name))
        with connections.engine(target, "test", poolclass=NullPool).begin() as caller:
            assert refusal(partial(migrate, caller, branch, schema=name)) == message
        with psycopg.connect(target, autocommit=True) as database, psycopg.connect(source) as dumped:
            with pytest.raises(psycopg.errors.RaiseException, match=re.escape(message)):
                database.execute(schema.upgrade_sql(branch, schema=name).encode())
            database.rollback()
            query, inserts = re.findall("`(.*?)`", message)
            [(revision,)] = dumped.execute(query)
            database.execute(inserts.replace("REVISION", revision))
            assert schema.upgrade(target, branch, schema=name) == schema.head(branch)
            assert Store(name).epochs.identity(database)


def test_documented_remedy_keeps_the_events_recorded_meanwhile(empty_databases, redis_url, prefix):
    target = empty_databases()
    load_dump(empty_databases(), target)
    with RelayHarness(target, redis_url, prefix) as harness:
        ids = harness.write(2)
        refusal(harness.relay().run_once)
        refusal(harness.consume)
        inserts = dedent(shown("docs/how-to/upgrade.md", "revisions"))
        harness.db.execute(re.sub(r"REVISION_OF_(\w+)", lambda word: DUMPED[word[1].lower()], inserts))
        with harness.db.transaction():
            migrate(harness.db)
        ids += harness.write()
        drain(harness.relay())
        assert harness.consume() == Counter(ids)


def test_empty_version_table_without_the_others_is_migrated(empty_database_url):
    run_alembic(alembic.command.upgrade, empty_database_url, "outbox", "outbox_0001")
    with psycopg.connect(empty_database_url) as connection:
        connection.execute("DROP TABLE outbox, outbox_batch, outbox_stream, outbox_epoch CASCADE")
        connection.execute("DROP FUNCTION outbox_record, outbox_json; DELETE FROM outbox_schema_version")
    assert schema.upgrade(empty_database_url, "outbox") == schema.head("outbox")
