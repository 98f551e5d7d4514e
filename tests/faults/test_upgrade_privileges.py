"""A new site and an upgrade from any release end closed, give no role new access, and stop no application."""

# ruff: noqa: F811, S608 - fixtures are imported; statements are composed of generated role names

import os
import sys

import pytest

from outbox.postgres import schema
from outbox.postgres.closing import Choices
from tests.faults.test_upgrade import RELEASES, release, release_case  # noqa: F401 - a fixture
from tests.outbox.postgres.test_access import site  # noqa: F401 - a fixture
from tests.outbox.postgres.test_closing import (
    BRANCHES,
    REFUSED,
    api_role,
    in_own_transaction,
    public_relations,
    revisions,
    with_command,
    with_script,
    write_as,
)
from tests.outbox.recorded_tables.test_snapshot_privileges import PATIENTS, RECORD_PATIENTS, rows_from_reader
from tests.support import forkserver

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


def install(release, site):
    for package in BRANCHES:
        command = [sys.executable, "-m", package, "migrate"]
        forkserver.run(command, packages=release, cwd=release, env=os.environ | {"DATABASE_URL": site.url}, check=True)


CASES = [
    *(release_case(each, with_command) for each in RELEASES),
    release_case("86081b1", with_script),
    release_case("86081b1", in_own_transaction),
]
#: Later releases close a site when they install it.
OPEN_CASES = [case for case in CASES if RELEASES[case.values[0]][0] < "outbox_0022"]


@pytest.mark.parametrize(("commit", "upgrade"), CASES)
def test_each_role_has_the_same_access_after_the_upgrade(commit, upgrade, release, site):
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
    install(release, site)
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

    if RELEASES[commit][0] >= "outbox_0021":  # as its doctor advises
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
        expected = set(before[role])
        gains_delays = "outbox_delayed" in earlier_tables and RELEASES[commit][0] < "outbox_0028"
        if ("outbox", "INSERT") in expected and gains_delays:
            expected.add(("outbox_delayed", "INSERT"))  # a producer may record delayed events
        assert {each for each in after[role] if each[0] in earlier_tables} == expected, role
    assert after[anon] == set()
    assert {privilege for _, privilege in after[producer]} == {"INSERT"}
    assert {table for table, _ in after[producer] if not table.startswith("outbox")} == set()
    assert after[backup] == {(table, "SELECT") for table in tables}
    assert after[application] == set(db.execute(ACCESS, {"role": db.info.user})) - unavailable_on_sequences(db)

    if not can_record:
        db.execute(RECORD_PATIENTS)
    assert [rows_from_reader(db, role) for role in roles] == [None, None, None, 50, 50]


class OpenSite:
    """Default privileges for PUBLIC, an API role, a backup role, and applications that rely on them in three ways."""

    def __init__(self, site):
        self.site = site
        self.anon = api_role(site, "anon")
        self.assumed = api_role(site, "assumed")
        self.direct = site.role("direct", "LOGIN BYPASSRLS")
        group = site.role("group")
        self.member = site.role("member", f"LOGIN IN ROLE {group}")
        self.backup = site.role("backup", "LOGIN BYPASSRLS")
        site.grant_by_default(self.direct)
        site.grant_by_default(group)
        for kind in "TABLES", "SEQUENCES":
            site.db.execute(f"ALTER DEFAULT PRIVILEGES GRANT SELECT ON {kind} TO PUBLIC, {self.backup}")

    def write(self):
        """These are statements that every release's tables accept."""
        for role in self.assumed, self.direct, self.member:
            with self.site.db.transaction():
                self.site.db.execute(f"SET LOCAL ROLE {role}")
                self.site.db.execute("SELECT outbox_record('orders', 'order.placed', '1')")
                self.site.db.execute("UPDATE processed_messages SET consumer = consumer")

    def check(self):
        site = self.site
        site.create_partitions(1000)
        assert site.accessible(self.anon) | public_relations(site) == set()
        for role in self.assumed, self.direct, self.member:
            write_as(site, role)
        relations = {table for table, _ in site.db.execute(ACCESS, {"role": site.db.info.user})}
        assert set(site.db.execute(ACCESS, {"role": self.backup})) == {(table, "SELECT") for table in relations}

        site.db.execute(f"{PATIENTS}; {RECORD_PATIENTS}")
        assert rows_from_reader(site.db, self.anon) is None
        with site.db.transaction():
            site.db.execute(f"SET LOCAL ROLE {self.direct}; INSERT INTO patients VALUES (51, 'private')")
        assert site.db.execute("SELECT count(*) FROM outbox WHERE topic = 'patients'").fetchone() == (1,)


def test_new_site_is_closed_and_its_applications_write(site):
    roles = OpenSite(site)
    site.run("migrate", "--keep", roles.assumed)
    roles.check()


@pytest.mark.parametrize(("commit", "upgrade"), OPEN_CASES)
def test_open_site_is_closed_by_the_upgrade_and_its_applications_write(commit, upgrade, release, site):
    roles = OpenSite(site)
    install(release, site)
    site.db.execute("CREATE TABLE outbox_0_1000 PARTITION OF outbox FOR VALUES FROM (0) TO (1000)")
    before = site.accessible(roles.anon)
    roles.write()

    with pytest.raises(REFUSED, match=f"give {roles.anon}, {roles.assumed} access"):
        upgrade(site)

    assert revisions(site) == RELEASES[commit]
    assert site.accessible(roles.anon) == before
    roles.write()
    for branch in BRANCHES:
        choices = Choices(keep=[roles.assumed], revoke=[roles.anon])
        if upgrade is with_script:
            site.db.execute(schema.upgrade_sql(branch, choices=choices).encode())
        else:
            schema.upgrade(site.url, branch, choices=choices)
        roles.write()
    roles.check()


def unavailable_on_sequences(db):
    """Return what only a superuser has."""
    sequences = db.execute("SELECT relname FROM pg_class WHERE relkind = 'S'").fetchall()
    return {(name, privilege) for (name,) in sequences for privilege in ("INSERT", "DELETE", "TRUNCATE", "TRIGGER")}
