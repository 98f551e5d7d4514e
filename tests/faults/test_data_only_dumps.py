"""The manual's steps load a data-only dump into a migrated database without losing or repeating anything."""

# ruff: noqa: S608 - the statements are composed of constants

import secrets
import shlex
from collections import Counter
from contextlib import closing

import pytest

from outbox.postgres import schema
from tests.faults.recorded.services import Service, client_programs
from tests.faults.test_restore_in_place import SingleDatabase, finish
from tests.support.relay_harness import TABLES, drain
from tests.support.restore import expire_lease
from tests.support.snippets import shown

pytestmark = pytest.mark.long

PAGE = "docs/how-to/upgrade.md"
#: pg_dump writes one table before the outbox, and the other after it.
RECORDED = ("customers", "products")
MIGRATION = """
    CREATE TABLE customers (id int PRIMARY KEY, cents int) PARTITION BY RANGE (id);
    CREATE TABLE customers_rest PARTITION OF customers DEFAULT;
    CREATE TABLE products (id int PRIMARY KEY, cents int);
    SELECT outbox_record_changes('customers', 'customers', 'customer', ARRAY['cents']);
    SELECT outbox_record_changes('products', 'products', 'product', ARRAY['cents']);
    SELECT outbox_record('deployments', 'migrated', '{}')
"""
#: The tables that the dump omits, and the partitions, whose rows are compared through their parents.
NOT_COMPARED = "relispartition OR relname IN ('outbox_schema_version', 'consumer_schema_version', 'outbox_recordings')"


@pytest.fixture
def old(stack, empty_databases, own_valkey, tmp_path):
    """A database with partitions, applied events, a dead letter and an unpublished event."""
    service = stack.enter_context(Service(empty_databases(), own_valkey().url))
    migrate(service)
    site = SingleDatabase(service, client_programs(service.db), tmp_path)
    with closing(service.relay()) as relay, closing(site.worker()) as worker:
        service.write(3)
        finish(site, relay, worker)
    for table in RECORDED:
        service.db.execute(f"INSERT INTO {table} SELECT n, n FROM generate_series(1, 50) n")
    service.db.execute(
        "INSERT INTO dead_letters (consumer, stream, stream_id, reason, error, fields) "
        "VALUES ('other', 'orders', '1-0', 'rejected', '', '{}')"
    )
    service.write()
    for table in ("outbox", "processed_messages"):
        assert service.one(f"SELECT count(*) FROM {table} WHERE tableoid <> '{table}_default'::regclass")
    return site


@pytest.fixture
def owner(old, empty_database_url):
    """The name of a role that is no superuser, and may create tables in `empty_database_url`."""
    name = f"owner_{secrets.token_hex(4)}"
    with Service(empty_database_url, old.harness.redis_url) as admin:
        admin.db.execute(f"CREATE ROLE {name}; GRANT ALL ON SCHEMA public TO {name}")
        yield name
        admin.db.execute(f"DROP OWNED BY {name} CASCADE; DROP ROLE {name}")


def migrate(service):
    for branch in ("outbox", "consumer"):
        schema.upgrade(service.database_url, branch)
    service.db.execute(TABLES)
    service.db.execute(MIGRATION)


def run_step(site, name, database_url, omitted=""):
    """Run a command of the manual on a database, whose name is the last argument."""
    command = shown(PAGE, name).replace("\\\n", "")
    assert omitted in command
    _prompt, program, *options, _database = shlex.split(command.replace(omitted, ""))
    done = site.run(program, *options, database_url, cwd=site.dump.parent)
    assert done.returncode == 0, done.stderr


def contents(service):
    """Return the rows of each table, and the value of each sequence."""
    tables = service.column(
        "SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p') "
        f"AND NOT ({NOT_COMPARED})"
    )
    rows = {table: sorted(service.db.execute(f"SELECT r::text FROM {table} r")) for table in tables}
    return rows, dict(service.db.execute("SELECT sequencename, last_value FROM pg_sequences").fetchall())


def assert_moved(old, new):
    assert contents(new) == contents(old.harness)

    expire_lease(new)
    site = SingleDatabase(new, old.programs, old.dump.parent)
    assert not site.is_applied()
    relay = new.relay()
    with closing(site.worker()) as worker:
        finish(site, relay, worker)
    assert new.effects() == Counter(old.harness.outbox())

    for table in RECORDED:
        new.db.execute(f"UPDATE {table} SET cents = 0 WHERE id = 1")
        drain(relay)
        assert len(new.outbox(table)) == 51
        assert set(new.ids(table)) == set(new.outbox(table))
    assert not new.problems() & {"table-unrecorded", "stale-relay", "events-lost", "database-copy"}


def test_a_superuser_loads_a_data_only_dump(old, stack, empty_database_url):
    new = stack.enter_context(Service(empty_database_url, old.harness.redis_url))
    migrate(new)

    run_step(old, "dump-data", old.harness.database_url)
    run_step(old, "load-data", new.database_url)

    assert_moved(old, new)


def test_the_owner_loads_a_data_only_dump(old, owner, empty_database_url):
    with Service(f"{empty_database_url}?options=-crole%3D{owner}", old.harness.redis_url) as new:
        assert new.one("SHOW is_superuser") == "off"
        migrate(new)

        run_step(old, "dump-data", old.harness.database_url)
        for table in RECORDED:
            new.db.execute(shown(PAGE, "disable-triggers").replace("products", table))
        run_step(old, "load-data", new.database_url, omitted="--command 'SET session_replication_role = replica'")
        for table in RECORDED:
            new.db.execute(shown(PAGE, "enable-triggers").replace("products", table))

        assert_moved(old, new)
