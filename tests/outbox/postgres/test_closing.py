"""Every route of migration closes the tables, and none stops an application's writes without an operator's choice."""

# ruff: noqa: F811 - fixtures are imported; statements are composed of generated role names

import subprocess

import psycopg
import pytest
import sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations

from consumer import Consumer
from consumer.operations import doctor as consumer_doctor
from consumer.settings import ConsumerSettings
from outbox import Event, doctor, record
from outbox.cli import app
from outbox.doctor.postgres_checks import tables
from outbox.embedded import postgres_servers
from outbox.errors import SchemaError, SettingsError
from outbox.migrate import migrate
from outbox.postgres import schema
from outbox.postgres.caller_migration import upgrade_step
from outbox.postgres.closing import Choices
from outbox.postgres.partitions import Partitions
from outbox.settings import RelaySettings
from tests.outbox.installations import statements_until
from tests.outbox.postgres.test_access import site  # noqa: F401 - a fixture
from tests.outbox.recorded_tables.test_snapshot_privileges import PATIENTS, RECORD_PATIENTS, rows_from_reader
from tests.support import cached_cli

pytestmark = pytest.mark.long

BRANCHES = "outbox", "consumer"
REFUSED = SchemaError, psycopg.errors.ObjectNotInPrerequisiteState


def with_command(site):
    for branch in BRANCHES:
        schema.upgrade(site.url, branch)


def with_script(site):
    with psycopg.connect(site.url, autocommit=True) as connection:
        for branch in BRANCHES:
            connection.execute(schema.upgrade_sql(branch).encode())


def in_own_transaction(site):
    with psycopg.connect(site.url) as connection:
        migrate(connection)


def with_alembic(site):
    engine = sqlalchemy.create_engine("postgresql+psycopg2://", creator=lambda: psycopg2_connection(site))
    with engine.begin() as connection:
        migrate(Operations(MigrationContext.configure(connection)).get_bind())
    engine.dispose()


def psycopg2_connection(site):
    return pytest.importorskip("psycopg2").connect(site.url)


def as_django_does(site):
    for branch in BRANCHES:
        with psycopg.connect(site.url) as connection:
            assert upgrade_step(connection, branch, "public")


ROUTES = with_command, with_script, in_own_transaction, with_alembic, as_django_does


def install_0_8_0(site):
    """Create the tables with the default privileges that 0.8.0 left on them."""
    for branch in BRANCHES:
        site.db.execute("".join(statements_until(branch, f"{branch}_0021")).encode())
    assert revisions(site) == ("outbox_0021", "consumer_0021")


def revisions(site):
    return site.db.execute("SELECT * FROM outbox_schema_version, consumer_schema_version").fetchone()


def api_role(site, name):
    """Create a role that has default privileges, and that the login `name`_login can set but does not inherit."""
    role = site.role(name)
    site.role(f"{name}_login", f"LOGIN NOINHERIT IN ROLE {role}")
    site.grant_by_default(role)
    return role


def write_as(site, role):
    """Record an event in both ways, and change the ledger."""
    with site.db.transaction():
        site.db.execute(f"SET LOCAL ROLE {role}")
        record(site.db, Event(topic="orders", type="order.placed", payload=1))
        site.db.execute("SELECT outbox_record('orders', 'order.placed', '1')")
        site.db.execute("DELETE FROM processed_messages WHERE consumer = 'nobody'")


def public_relations(site):
    relations = {name for (name,) in site.db.execute("SELECT relname FROM pg_class")}
    return site.accessible("public") & relations


@pytest.mark.parametrize("route", ROUTES)
def test_first_installation_is_closed_to_all_but_logins(site, route):
    anon = api_role(site, "anon")
    application = site.role("application", "LOGIN")
    site.grant_by_default(application)
    site.db.execute("ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO PUBLIC")
    site.db.execute("ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO PUBLIC")
    site.db.execute("CREATE TABLE outbox_of_the_application (id serial)")

    route(site)
    site.create_partitions(0)

    own = {"outbox_of_the_application", "outbox_of_the_application_id_seq"}
    assert site.accessible(anon) == own
    assert public_relations(site) == own
    write_as(site, application)


def test_functions_of_a_recorded_table_serve_no_closed_role(site):
    anon = api_role(site, "anon")
    with_command(site)
    site.db.execute(f"{PATIENTS}; {RECORD_PATIENTS}")
    assert rows_from_reader(site.db, anon) is None
    [(recorder, renewer)] = site.db.execute(
        "SELECT _outbox_recorder_name('patients'), _outbox_renewer_name('patients')"
    )
    assert recorder not in site.accessible(anon) | site.accessible("public")
    with pytest.raises(psycopg.errors.InsufficientPrivilege), site.db.transaction():
        site.db.execute(f"SET LOCAL ROLE {anon}; SELECT {renewer}()")


@pytest.mark.parametrize("route", ROUTES)
def test_upgrade_changes_nothing_until_each_role_that_a_login_can_set_is_decided(site, route):
    anon = api_role(site, "anon")
    authenticated = api_role(site, "authenticated")
    unused = site.role("unused")
    site.grant_by_default(unused)
    install_0_8_0(site)
    before = site.accessible(unused)

    with pytest.raises(REFUSED, match=f"give {anon}, {authenticated} access .* `outbox migrate` with `--keep ROLE`"):
        route(site)

    assert revisions(site) == ("outbox_0021", "consumer_0021")
    assert site.accessible(unused) == before
    for branch in BRANCHES:
        choices = Choices(keep=[authenticated], revoke=[anon])
        site.db.execute("".join(schema.choice_statements(branch, "public", choices)).encode())
    route(site)
    assert revisions(site) == (schema.head("outbox"), schema.head("consumer"))
    assert site.accessible(anon) | site.accessible(unused) == set()
    write_as(site, authenticated)


@pytest.mark.parametrize("as_script", [False, True])
@pytest.mark.parametrize("is_new", [False, True])
def test_migrate_takes_the_choices(site, is_new, as_script):
    anon = api_role(site, "anon")
    authenticated = api_role(site, "authenticated")
    if not is_new:
        install_0_8_0(site)
    for result in site.run("migrate", "--keep", authenticated, "--revoke", anon, *["--sql"] * as_script):
        if as_script:
            site.db.execute(result.stdout.encode())
    assert site.accessible(anon) == set()
    write_as(site, authenticated)
    assert site.reported(authenticated) == [False, False]


def test_roles_scripts_take_the_choices_on_the_old_schema(site):
    anon = api_role(site, "anon")
    authenticated = api_role(site, "authenticated")
    install_0_8_0(site)
    with pytest.raises(REFUSED, match=f"give {authenticated} access"):
        site.apply_roles("--revoke", anon)
    site.db.execute("ROLLBACK")
    site.apply_roles("--keep", authenticated, "--revoke", anon)
    with_command(site)
    assert site.accessible(anon) == set()
    write_as(site, authenticated)


def test_incomplete_choice_changes_nothing(site):
    anon = api_role(site, "anon")
    authenticated = api_role(site, "authenticated")
    install_0_8_0(site)
    before = site.accessible(anon)
    result = cached_cli.invoke(app, ["migrate", "--revoke", anon], env={"DATABASE_URL": site.url})
    assert result.exit_code != 0
    assert f"give {authenticated} access" in f"{result.stderr}{result.exception}"
    assert site.accessible(anon) == before


@pytest.mark.parametrize("name", ["Our out.box", "a$do$"])
def test_names_are_quoted(site, name):
    kept = site.role("Kept's 100% {0} $do$")
    closed = site.role("Closed's; {1}")
    site.db.execute(f'ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO "{kept}", "{closed}"')
    schema.upgrade(site.url, "outbox", schema=name)
    site.db.execute(schema.upgrade_sql("outbox", schema=name, choices=Choices(keep=[kept])).encode())
    can_read = "SELECT has_table_privilege(%s, %s, 'SELECT')"
    found = [site.db.execute(can_read, [role, f'"{name}".outbox_events']).fetchone() for role in (kept, closed)]
    assert found == [(True,), (False,)]


def test_role_cannot_be_both_kept_and_revoked():
    with pytest.raises(SettingsError, match="both"):
        Choices(keep=["public"], revoke=["PUBLIC"])


def test_doctor_lists_the_roles_before_the_upgrade(site):
    anon = api_role(site, "anon")
    install_0_8_0(site)
    for branch in BRANCHES:
        found = {each.code: each for each in tables(site.db, branch, "public", {})}
        assert found["default-privileges"].level == "error"
        assert anon in found["default-privileges"].what
        assert f"`{branch} migrate` with `--keep ROLE`" in found["default-privileges"].do


def test_doctors_check_the_generated_roles_before_the_upgrade(site, redis_url, prefix):
    install_0_8_0(site)
    monitor = site.role("monitor", "IN ROLE pg_read_all_stats")
    site.role("operator")
    site.db.execute(f"GRANT SELECT ON outbox TO {monitor}")
    given = {"database_url": site.url, "redis_url": redis_url, "key_prefix": prefix}
    of_relay = doctor.examine(RelaySettings(**given))
    of_consumer = consumer_doctor.examine(Consumer("any", topics=["t"]), ConsumerSettings(**given))
    for findings in of_relay, of_consumer:
        assert {"schema-revision", "roles-statistics"} <= {found.code for found in findings if found.level != "ok"}


def test_first_installation_says_how_to_keep_a_role(site, caplog):
    application = api_role(site, "application")
    with_command(site)
    assert caplog.text.count(f"--keep {application}") == len(BRANCHES)


def test_keep_reopens_a_first_installation_but_widens_no_narrowed_grant(site):
    application = api_role(site, "application")
    narrowed = api_role(site, "narrowed")
    with_command(site)
    site.db.execute(f"GRANT INSERT ON outbox, processed_messages TO {narrowed}")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        write_as(site, application)

    site.run("migrate", "--keep", application, "--keep", narrowed)

    write_as(site, application)
    assert "outbox_snapshots" not in site.accessible(application)
    assert site.accessible(narrowed) == {"outbox", "processed_messages"}
    site.run("migrate", "--revoke", application)
    assert site.accessible(application) == set()


@pytest.mark.parametrize("route", ROUTES)
def test_migration_without_a_missing_revision_leaves_later_grants(site, route):
    authenticated = api_role(site, "authenticated")
    route(site)
    site.db.execute(f"GRANT INSERT ON outbox TO {authenticated}")
    route(site)
    assert site.accessible(authenticated) == {"outbox"}


@pytest.mark.parametrize("route", [with_command, with_script, as_django_does])
def test_tables_are_closed_again_after_a_restore(site, route, tmp_path):
    anon = api_role(site, "anon")
    authenticated = api_role(site, "authenticated")
    unused = site.role("unused")
    site.grant_by_default(unused)
    site.run("migrate", "--keep", authenticated)
    binaries = postgres_servers()[max(postgres_servers())]
    subprocess.run([binaries / "pg_dump", "-f", tmp_path / "dump", site.url], check=True)
    site.db.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public; GRANT USAGE ON SCHEMA public TO PUBLIC")
    for role in anon, unused:
        site.grant_by_default(role)
    subprocess.run([binaries / "psql", "-f", tmp_path / "dump", site.url], check=True, capture_output=True)
    assert "outbox" in site.accessible(anon)

    with pytest.raises(REFUSED, match=f"give {anon} access"):
        route(site)
    site.db.execute(f"REVOKE {anon} FROM {anon}_login")
    route(site)

    assert site.accessible(anon) | site.accessible(unused) == set()
    write_as(site, authenticated)


#: Each runs after 0.8.0 is installed. The role `group` has default privileges, and `login` can log in.
DEPENDENCIES = {
    "set_role": "GRANT {group} TO {login}",
    "set_a_role_that_inherits": "GRANT {group} TO {other}; GRANT {other} TO {login}",
    "superuser_that_is_a_member": "ALTER ROLE {login} SUPERUSER; GRANT {group} TO {login}",
    "security_definer": """
        CREATE FUNCTION place() RETURNS void LANGUAGE sql SECURITY DEFINER AS '';
        ALTER FUNCTION place OWNER TO {group}""",
    "function_only": """
        GRANT {group} TO {login}; REVOKE ALL ON ALL TABLES IN SCHEMA public FROM {group};
        ALTER FUNCTION outbox_record SECURITY DEFINER; REVOKE ALL ON FUNCTION outbox_record FROM PUBLIC""",
    "public_writes": "GRANT ALL ON outbox TO PUBLIC",
    "writer_reads_through_public": """
        ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC;
        GRANT SELECT ON outbox TO PUBLIC; GRANT INSERT ON outbox TO {login}""",
}
NO_DEPENDENCIES = {
    "no_member": "",
    "superuser": "ALTER ROLE {login} SUPERUSER",
    "login_of_another_database": "GRANT {group} TO {login}; REVOKE CONNECT ON DATABASE {database} FROM PUBLIC",
    "tables_were_revoked": "GRANT {group} TO {login}; REVOKE ALL ON ALL TABLES IN SCHEMA public FROM {group}",
    "public_reads": """
        ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC;
        GRANT SELECT ON outbox TO PUBLIC; GRANT INSERT, SELECT (event_id) ON outbox TO {login}""",
}


def site_of_0_8_0(site, change):
    names = {"group": site.role("group"), "other": site.role("other"), "login": site.role("login", "LOGIN NOINHERIT")}
    site.grant_by_default(names["group"])
    install_0_8_0(site)
    site.db.execute(change.format(**names, database=site.db.info.dbname))
    return names["group"]


@pytest.mark.parametrize("case", DEPENDENCIES)
def test_upgrade_needs_a_choice_if_an_application_may_depend_on_the_grants(site, case):
    group = site_of_0_8_0(site, DEPENDENCIES[case])
    role = "PUBLIC" if "public" in case else group
    with pytest.raises(SchemaError, match=f"give {role} access"):
        schema.upgrade(site.url, "outbox")
    privileges = """
        SELECT name, has_table_privilege(%(role)s, name, 'INSERT'), has_table_privilege(%(role)s, name, 'SELECT')
        FROM unnest(ARRAY['outbox', 'outbox_events']) AS name
    """
    before = site.db.execute(privileges, {"role": role.lower()}).fetchall()
    schema.upgrade(site.url, "outbox", choices=Choices(keep=[role]))
    assert site.db.execute(privileges, {"role": role.lower()}).fetchall() == before


@pytest.mark.parametrize("case", NO_DEPENDENCIES)
def test_upgrade_needs_no_choice_otherwise(site, case):
    group = site_of_0_8_0(site, NO_DEPENDENCIES[case])
    with_command(site)
    assert site.accessible(group) | public_relations(site) == set()


@pytest.mark.parametrize("is_new", [False, True])
def test_role_that_the_migration_assumes_needs_no_choice(site, is_new):
    anon = site.role("anon")
    owner = site.role("owner")
    login = site.role("login", f"LOGIN NOINHERIT IN ROLE {owner}")
    site.db.execute(f"GRANT ALL ON SCHEMA public TO {owner}; SET SESSION AUTHORIZATION {login}; SET ROLE {owner}")
    site.grant_by_default(anon)
    site.grant_by_default(owner)
    if not is_new:
        install_0_8_0(site)
    with site.db.transaction():
        migrate(site.db)
    site.db.execute("RESET SESSION AUTHORIZATION")
    assert site.accessible(anon) == set()
    write_as(site, owner)


def test_previous_owner_closes_the_tables_that_the_roles_scripts_have_transferred(site):
    unused = site.role("unused")
    owner = site.role("owner", "LOGIN")
    site.db.execute(f"GRANT ALL ON SCHEMA public TO {owner}; SET ROLE {owner}")
    install_0_8_0(site)
    site.db.execute("RESET ROLE")
    site.apply_roles()
    site.create_partitions(0)
    site.db.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {unused}")
    with site.db.transaction():
        site.db.execute(f"SET LOCAL ROLE {owner}")
        migrate(site.db)
    assert site.accessible(unused) == set()
    assert "outbox" in site.accessible(f"{site.prefix}_monitor")


def test_migration_fails_if_its_role_cannot_close_a_partition(site):
    site_of_0_8_0(site, "CREATE TABLE outbox_0_10 PARTITION OF outbox FOR VALUES FROM (0) TO (10)")
    owner = site.role("owner")
    names = "SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p', 'v')"
    site.db.execute(f"GRANT ALL ON SCHEMA public TO {owner}")
    for (name,) in site.db.execute(f"{names} AND relname <> 'outbox_0_10'").fetchall():
        site.db.execute(f"ALTER TABLE {name} OWNER TO {owner}")
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="cannot revoke"), site.db.transaction():
        site.db.execute(f"SET LOCAL ROLE {owner}; {schema.statement_before('outbox', 'public')}")
        site.db.execute(schema.statement_after("outbox", "public").encode())


def test_no_partition_is_created_with_the_privileges_that_a_migration_is_revoking(site):
    group = site_of_0_8_0(site, "")
    partitions = Partitions("public", "outbox", "position")
    with psycopg.connect(site.url) as migrating:
        migrating.execute(schema.statement_before("outbox", "public").encode())
        migrating.execute(schema.statement_after("outbox", "public").encode())
        partitions.create(site.db, 0, 0, 1000, 0)
    partitions.create(site.db, 0, 0, 1000, 0)
    assert site.db.execute("SELECT has_table_privilege(%s, 'outbox_0_1000', 'SELECT')", [group]).fetchone() == (False,)
