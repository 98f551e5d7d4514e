"""An upgrade from any release gives no role new access, and takes none that a role needs."""

import os
import subprocess
import sys

import psycopg
import pytest

from outbox.migrate import migrate
from outbox.postgres import schema
from tests.faults.test_upgrade import EXTENDED, RELEASES, release  # noqa: F401 - a fixture
from tests.outbox.postgres.test_access import site  # noqa: F401 - a fixture
from tests.outbox.recorded_tables.test_snapshot_privileges import PATIENTS, RECORD_PATIENTS, rows_from_reader

pytestmark = pytest.mark.long

#: Each privilege on a table, view or sequence, including those on single columns.
ACCESS = """
    SELECT relname, privilege
    FROM pg_class, unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE', 'TRUNCATE', 'TRIGGER']) AS privilege
    WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p', 'v', 'S') AND CASE
        WHEN privilege IN ('SELECT', 'INSERT', 'UPDATE') THEN has_any_column_privilege(%(role)s, oid, privilege)
        ELSE has_table_privilege(%(role)s, oid, privilege)
    END
"""
TABLES_OF_0_7_0 = "outbox_recordings, outbox_snapshots, consumer_copies"


def with_command(site):  # noqa: F811 - the fixture's value
    for branch in "outbox", "consumer":
        schema.upgrade(site.url, branch)


def with_script(site):  # noqa: F811
    for branch in "outbox", "consumer":
        site.db.execute(schema.upgrade_sql(branch).encode())


def in_own_transaction(site):  # noqa: F811
    with psycopg.connect(site.url) as connection:
        migrate(connection)


CASES = [
    *(pytest.param(each, with_command, marks=pytest.mark.extended if each in EXTENDED else ()) for each in RELEASES),
    ("86081b1", with_script),
    ("86081b1", in_own_transaction),
]


@pytest.mark.parametrize(("commit", "upgrade"), CASES)
def test_each_role_has_the_same_access_after_the_upgrade(commit, upgrade, release, site):  # noqa: F811
    db = site.db
    anon = site.role("anon")
    producer = site.role("producer", "LOGIN")
    backup = site.role("backup", "LOGIN BYPASSRLS")
    application = site.role("application", "LOGIN BYPASSRLS")
    relay = site.role("hand_made_relay", "LOGIN")
    roles = anon, producer, backup, application, relay
    for role in anon, producer, application:
        site.grant_by_default(role)
    for kind in "TABLES", "SEQUENCES":
        db.execute(f"ALTER DEFAULT PRIVILEGES GRANT SELECT ON {kind} TO {backup}")
    for package in "outbox", "consumer":
        command = [sys.executable, "-m", package, "migrate"]
        subprocess.run(command, cwd=release, env=os.environ | {"DATABASE_URL": site.url}, check=True)
    assert db.execute("TABLE outbox_schema_version").fetchone() == RELEASES[commit][:1]

    db.execute(PATIENTS)
    can_record = RELEASES[commit][0] >= "outbox_0016"
    if can_record:
        db.execute(RECORD_PATIENTS)
    for kind in "TABLES", "SEQUENCES", "FUNCTIONS":
        db.execute(f"REVOKE ALL ON ALL {kind} IN SCHEMA public FROM {anon}, {producer}")
    db.execute(f"GRANT INSERT ON outbox TO {producer}; GRANT SELECT, INSERT ON outbox, outbox_batch TO {relay}")

    def access():
        return {role: set(db.execute(ACCESS, {"role": role})) for role in roles}

    if commit == "22e96207":  # as its doctor advises
        db.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE, INSERT (data) ON outbox_snapshots TO {relay}")
    if commit == "79d3a988":  # as its migrations have left a site that was revoked before
        db.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_snapshots TO {relay}")
        before = access()
        db.execute(f"GRANT ALL ON {TABLES_OF_0_7_0} TO {anon}")
        assert rows_from_reader(db, anon) == 50
    else:
        before = access()

    upgrade(site)

    after = access()
    earlier_tables = {table for table, _ in before[application]}
    tables = {table for table, _ in db.execute(ACCESS, {"role": db.info.user})}
    for role in roles:
        assert {each for each in after[role] if each[0] in earlier_tables} == before[role], role
    assert after[anon] == set()
    assert {privilege for _, privilege in after[producer]} == {"INSERT"}
    assert {table for table, _ in after[producer] if not table.startswith("outbox")} == set()
    assert after[backup] == {(table, "SELECT") for table in tables}
    assert after[application] == set(db.execute(ACCESS, {"role": db.info.user})) - unavailable_on_sequences(db)

    if not can_record:
        db.execute(RECORD_PATIENTS)
    assert [rows_from_reader(db, role) for role in roles] == [None, None, None, 50, 50]


def unavailable_on_sequences(db):
    """Return what only a superuser has."""
    sequences = db.execute("SELECT relname FROM pg_class WHERE relkind = 'S'").fetchall()
    return {(name, privilege) for (name,) in sequences for privilege in ("INSERT", "DELETE", "TRUNCATE", "TRIGGER")}
