"""The generated roles reach no other database of the server."""

# ruff: noqa: S608 - the statements are composed of constants

import subprocess
import sys

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from consumer.cli import app as consumer_app
from consumer.ledger.roles import ROLES as CONSUMER_ROLES
from outbox import Event, record
from outbox.cli import app as outbox_app
from outbox.doctor.role_checks import check_roles
from outbox.embedded import postgres_servers
from outbox.postgres.roles import ROLES
from outbox.store import Store
from outbox.store.recorded_tables import recorded_tables
from tests.faults.test_upgrade import release  # noqa: F401 - a fixture
from tests.outbox.installations import install_both
from tests.support import cached_cli
from tests.support.snippets import shown

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("role_scope")]  # run `create_databases` once per version

APPS = {"outbox": outbox_app, "consumer": consumer_app}
#: The logins of the manual's example, without their database's name.
LOGINS = {
    "shop": "outbox_writer",
    "publisher": "outbox_relay",
    "wallet": "outbox_consumer, outbox_writer",
    "admin": "outbox_operator",
    "dashboard": "outbox_monitor",
}
RECORD_PATIENTS = """
    CREATE TABLE patients (id int PRIMARY KEY, diagnosis text);
    SELECT outbox_record_changes('patients', 'patients', 'patient', ARRAY['diagnosis']);
    INSERT INTO patients VALUES (1, 'private')
"""


def create_databases(url):
    with psycopg.connect(url, autocommit=True) as connection:
        for name in ("production", "staging"):
            connection.execute(f"CREATE ROLE {name}_owner LOGIN")
            connection.execute(f"CREATE DATABASE {name} OWNER {name}_owner")
            install_both(make_conninfo(url, dbname=name, user=f"{name}_owner"))


class Server:
    """A server with the migrated databases ``production`` and ``staging``, each with an owner of its own."""

    def __init__(self, own_postgres, **options):
        settings = {"jit": "off"}  # compiling the queries on the catalogs costs more than running them
        self.url = own_postgres(setup=create_databases, settings=settings, **options).url

    def connect(self, database, user="postgres"):
        return psycopg.connect(make_conninfo(self.url, dbname=database, user=user), autocommit=True)

    def run(self, database, statements, user="postgres"):
        with self.connect(database, user) as connection:
            cursor = connection.execute(statements)
            return None if cursor.description is None else cursor.fetchall()

    def apply(self, database, *options, branches=APPS, user="postgres"):
        for branch in branches:
            self.run(database, cached_cli.invoke(APPS[branch], ["roles", *options]).stdout, user)

    def warnings(self, database, user="postgres"):
        with self.connect(database, user) as connection:
            found = [*check_roles(connection, "outbox", ROLES), *check_roles(connection, "consumer", CONSUMER_ROLES)]
        return {finding.code for finding in found if finding.level != "ok"}

    def usable_tables(self, database, login):
        return self.tables_by_login(database, {login: login})[login]

    def tables_by_login(self, database, logins):
        """Replace each login in a dictionary with the tables that it can use."""
        query = """
            SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p', 'v')
            AND has_any_column_privilege(%s, oid, 'SELECT, INSERT, UPDATE')
        """
        with self.connect(database) as connection:
            return {key: {name for (name,) in connection.execute(query, [login])} for key, login in logins.items()}


@pytest.fixture(params=sorted(postgres_servers()))  # role rules changed in PostgreSQL 16
def server(request, own_postgres):
    return Server(own_postgres, binaries=postgres_servers()[request.param])


def test_second_database_needs_a_prefix(server):
    for _ in range(2):
        server.apply("production")
    for branch in APPS:
        with pytest.raises(psycopg.errors.RaiseException, match="privileges in database production") as refusal:
            server.apply("staging", branches=[branch])
        assert f"`{branch} roles --prefix NAME`" in refusal.value.diag.message_hint
    assert server.usable_tables("staging", "outbox_monitor") == set()

    server.apply("staging", "--prefix", "staging")
    server.apply("production")
    assert server.usable_tables("production", "staging_relay") == set()
    assert server.warnings("production") == server.warnings("staging") == set()


def test_databases_can_share_a_chosen_prefix(server):
    for database in ("production", "staging"):
        server.apply(database, "--prefix", "shards")
    assert (
        server.usable_tables("production", "shards_relay") == server.usable_tables("staging", "shards_relay") != set()
    )
    assert server.warnings("production") == set()


def test_roles_of_a_dropped_database_can_be_reused(server):
    server.apply("staging")
    server.run("postgres", "DROP DATABASE staging WITH (FORCE)")
    server.run("postgres", "GRANT CONNECT ON DATABASE production TO outbox_relay")
    server.apply("production")
    assert "outbox" in server.usable_tables("production", "outbox_relay")


def test_script_succeeds_if_it_may_not_revoke_the_statistics(own_postgres):
    server = Server(own_postgres)
    server.run("postgres", "ALTER ROLE staging_owner CREATEROLE")
    server.apply("staging", user="staging_owner")
    server.run("postgres", "GRANT pg_read_all_stats TO outbox_monitor")
    server.apply("staging", user="staging_owner")
    may_revoke = server.run("postgres", "SHOW server_version_num") < [("160000",)]
    assert server.warnings("staging") == (set() if may_revoke else {"roles-statistics"})


@pytest.mark.parametrize("commit", ["22e96207"], ids=["0.8.0"])
def test_manual_separates_the_databases_of_an_earlier_release(server, release):  # noqa: F811 - the fixture
    scripts = [
        subprocess.run([sys.executable, "-m", branch, "roles"], cwd=release, capture_output=True, check=True).stdout
        for branch in APPS
    ]
    for database in ("production", "staging"):
        for script in scripts:
            server.run(database, script)
        for login, roles in LOGINS.items():
            server.run(database, f"CREATE ROLE {database}_{login} LOGIN IN ROLE {roles}")
        server.run(database, RECORD_PATIENTS, f"{database}_owner")
    with server.connect("staging", "staging_publisher") as relay:
        assert Store().partitions.create(relay, 1000, 1)
    of_staging, of_production = (
        {login: f"{database}_{login}" for login in [*LOGINS, "owner"]} for database in ("staging", "production")
    )
    before = server.tables_by_login("staging", of_staging)
    assert server.warnings("staging", "staging_publisher") == {"roles-shared", "roles-statistics"}
    with pytest.raises(psycopg.errors.RaiseException, match="privileges in database staging"):
        server.apply("production")

    expected = {login: set(tables) for login, tables in before.items()}

    def assert_staging_works():
        assert server.tables_by_login("staging", of_staging) == expected
        server.run("staging", "UPDATE patients SET diagnosis = diagnosis || '.'", "staging_owner")
        with server.connect("staging", "staging_shop") as shop, shop.transaction():
            record(shop, Event(topic="t", type="e", payload=1))
        with server.connect("staging", "staging_publisher") as relay:
            [table] = recorded_tables(relay, "public")
            assert relay.execute(f"SELECT * FROM {table.reader}(NULL)").fetchall()

    server.apply("staging", "--prefix", "staging")
    assert_staging_works()
    server.run("staging", shown("docs/operations/roles.md", "separate"))
    for producer in "shop", "wallet":
        expected[producer].add("outbox_delayed")  # the new writer role may record delayed events
    assert_staging_works()
    members = server.run("staging", shown("docs/operations/roles.md", "members"))
    assert {member for member, _ in members} == {f"production_{login}" for login in before}
    server.apply("production")

    no_tables = {login: set() for login in before}
    assert server.tables_by_login("production", of_staging) == no_tables
    assert server.tables_by_login("staging", of_production) == no_tables
    assert server.warnings("production") == server.warnings("staging") == set()
    assert server.run("postgres", "SELECT FROM pg_roles WHERE rolname ~ '^(production|staging)' "
                      "AND pg_has_role(oid, 'pg_read_all_stats', 'MEMBER')") == []  # fmt: skip
    with server.connect("staging", "staging_publisher") as relay:
        assert Store().partitions.create(relay, 1000, 3)
    server.run(
        "staging", "ALTER TABLE outbox ADD later text; ALTER TABLE processed_messages ADD later text", "staging_owner"
    )
