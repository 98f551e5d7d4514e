"""Only a role that was chosen for it, or that can read the table by itself, obtains a recorded table's snapshot."""

# ruff: noqa: S608 - the statements are composed of constants and generated role names

import psycopg
import pytest

from outbox.doctor.table_checks import check_recorded_tables
from outbox.postgres import schema
from outbox.store import Store
from tests.outbox.postgres.test_access import site  # noqa: F401 - a fixture
from tests.support.memory_transport import MemoryTransport

PATIENTS = """
    CREATE TABLE patients (id int PRIMARY KEY, diagnosis text);
    INSERT INTO patients SELECT n, 'private' FROM generate_series(1, 50) n;
    ALTER TABLE patients ENABLE ROW LEVEL SECURITY
"""
RECORD_PATIENTS = "SELECT outbox_record_changes('patients', 'patients', 'patient', ARRAY['diagnosis'])"


def rows_from_reader(db, role):
    """Return how many rows the table's reader gives the role, or None if it refuses."""
    [(reader,)] = db.execute("SELECT _outbox_reader_name('patients')")
    try:
        with db.transaction(force_rollback=True):
            db.execute(f"SET LOCAL ROLE {role}")
            return db.execute(f"SELECT count(*) FROM {reader}(NULL)").fetchone()[0]
    except psycopg.errors.InsufficientPrivilege:
        return None


def doctor_warnings(db):
    found = check_recorded_tables(db, Store(), MemoryTransport())
    return [each.what for each in found if each.code == "snapshot-rights"]


@pytest.mark.parametrize(
    ("grants", "rows"),
    [
        ("GRANT INSERT ON ALL TABLES IN SCHEMA public TO {role}", None),
        ("GRANT pg_read_all_data, pg_write_all_data TO {role}", None),
        ("GRANT SELECT, INSERT ON patients, outbox_snapshots TO {role}", None),
        ("GRANT INSERT ON outbox_snapshots TO {role}; ALTER ROLE {role} BYPASSRLS", None),
        ("GRANT SELECT ON patients TO {role}; ALTER ROLE {role} BYPASSRLS", None),
        ("GRANT SELECT, INSERT ON patients, outbox_snapshots TO {role}; ALTER ROLE {role} BYPASSRLS", 50),
        ("GRANT INSERT, INSERT (data) ON outbox_snapshots TO {role}", 50),
        ("GRANT INSERT ON outbox_snapshots TO {role}; ALTER TABLE outbox OWNER TO {role}", 50),
        ("GRANT INSERT ON outbox_snapshots TO {role}; ALTER TABLE patients OWNER TO {role}", 50),
    ],
)
def test_privilege_on_a_whole_table_does_not_open_the_reader(db, roles, grants, rows):
    _, role = roles
    db.execute(f"{PATIENTS}; {RECORD_PATIENTS}; {grants.format(role=role)}")
    assert rows_from_reader(db, role) == rows


@pytest.mark.parametrize("grantee", ["{1}", "PUBLIC", "{0}, {1}"])
def test_snapshot_is_refused_while_default_privileges_would_expose_its_pages(db, roles, grantee):
    grantee = grantee.format(*roles)
    db.execute(f"ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {grantee}; {PATIENTS}; {RECORD_PATIENTS}")
    assert (rows_from_reader(db, db.info.user), doctor_warnings(db)) == (50, [])

    db.execute(f"GRANT SELECT ON outbox_snapshots TO {grantee}")  # as a restore does
    assert rows_from_reader(db, db.info.user) is None
    with db.transaction(force_rollback=True):
        db.execute("ALTER TABLE patients DISABLE ROW LEVEL SECURITY")
        assert (rows_from_reader(db, db.info.user), doctor_warnings(db)) == (50, [])

    [warning] = doctor_warnings(db)
    db.execute(warning.partition("; run ")[2])
    assert (rows_from_reader(db, db.info.user), doctor_warnings(db)) == (50, [])


@pytest.mark.parametrize(
    ("columns", "change", "rows"),
    [
        ("id, diagnosis", "", 50),
        ("id, diagnosis", "ALTER TABLE patients RENAME diagnosis TO finding", 50),
        ("id", "ALTER TABLE patients DROP diagnosis", 50),
        ("id", "", None),
        ("diagnosis", "", None),
        ("id, diagnosis", "ALTER TABLE patients ENABLE ROW LEVEL SECURITY", None),
        ("id, diagnosis", RECORD_PATIENTS.replace("'diagnosis'", "'diagnosis', 'secret'"), None),
    ],
)
def test_snapshot_is_taken_beside_a_role_that_can_read_all_its_columns(db, roles, columns, change, rows):
    _, analyst = roles
    db.execute(f"""
        {PATIENTS}; {RECORD_PATIENTS};
        ALTER TABLE patients DISABLE ROW LEVEL SECURITY, ADD secret text;
        ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {analyst};
        GRANT SELECT ON outbox_snapshots TO {analyst};
        GRANT SELECT ({columns}) ON patients TO {analyst};
        {change}
    """)
    assert rows_from_reader(db, db.info.user) == rows


def test_remedy_for_a_refused_relay_works(db, roles):
    _, relay = roles
    db.execute(f"{PATIENTS}; {RECORD_PATIENTS}")
    refusal = db.value("SELECT _outbox_snapshot_refusal(%s, 'patients')", (relay,))
    db.execute(refusal.partition("; run ")[2])
    assert rows_from_reader(db, relay) == 50
    db.execute(f"GRANT SELECT, INSERT, UPDATE ON outbox_recordings, outbox_group TO {relay}; SET ROLE {relay}")
    assert doctor_warnings(db) == []


@pytest.mark.long
def test_new_site_gives_an_api_role_no_snapshot_and_keeps_its_relays_working(site, caplog):  # noqa: F811
    db = site.db
    anon = site.role("anon")
    site.role("authenticator", f"LOGIN NOINHERIT IN ROLE {anon}")
    application = site.role("application", "LOGIN BYPASSRLS")
    for role in anon, application:
        site.grant_by_default(role)
    schema.upgrade(site.url, "outbox")
    assert {anon in each.getMessage() for each in caplog.records if each.levelname == "WARNING"} == {True}
    db.execute(f"{PATIENTS}; {RECORD_PATIENTS}")
    assert "outbox_snapshots" not in site.accessible(anon)
    assert [rows_from_reader(db, role) for role in (anon, application)] == [None, 50]

    schema.upgrade(site.url, "consumer")
    site.apply_roles()
    assert rows_from_reader(db, f"{site.prefix}_relay") == 50
