"""A write runs no DDL. Maintenance renews the trigger function, and the status says if it cannot."""

# ruff: noqa: S608 - the statements are composed of constants

import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from outbox.cli import app
from outbox.postgres import roles as role_scripts
from outbox.store.recording_maintenance import RecordingMaintenance
from tests.outbox.recorded_tables.database import LOG_DDL, PARTITIONED, PRODUCTS, connect, saved
from tests.support import cached_cli
from tests.support.snippets import shown
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

RENAME = "ALTER TABLE products RENAME cents TO price"
BODY = "SELECT prosrc FROM pg_proc p JOIN _outbox_definitions() ON oid = recorder"
REFUSE_DDL = """
    CREATE SEQUENCE attempts;
    CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$
        BEGIN PERFORM nextval('public.attempts'); RAISE 'the schema is frozen'; END $$;
    CREATE EVENT TRIGGER refuse ON ddl_command_start EXECUTE FUNCTION refuse()
"""


def recorded(db, table=PRODUCTS):
    db.execute(f"{table}; INSERT INTO products VALUES (1, 1), (11, 11)")
    db.record()
    db.maintain()


def migrate(db):
    """Run the command, and return its warnings."""
    done = cached_cli.invoke(app, ["migrate"], env={"DATABASE_URL": db.url})
    assert done.exit_code == 0, done.output
    return done.stderr


def is_write_slow(db, statement="UPDATE products SET price = price + 1 WHERE id = 1"):
    """Return whether the statement builds its steps, and roll it back."""
    calls = "SELECT coalesce(pg_stat_get_xact_function_calls('_outbox_steps'::regproc), 0)"
    with db.transaction(force_rollback=True):
        db.execute("SET LOCAL track_functions = 'pl'")
        before = db.value(calls)
        db.execute(statement)
        return db.value(calls) > before


@pytest.mark.core
@pytest.mark.parametrize("table", [PRODUCTS, PARTITIONED], ids=["plain", "partitioned"])
def test_only_maintenance_renews_and_only_once(db, table):
    db.execute("SET LOCAL track_functions = 'pl'")  # a transaction decides that at a function's first call
    recorded(db, table)
    db.execute(f"{RENAME}; {LOG_DDL}")
    db.execute("UPDATE products SET price = 2 WHERE id = 1")
    assert db.take_events() == [saved(1, 2)]
    assert is_write_slow(db)
    assert db.take_ddl() == []

    db.maintain()
    db.maintain()
    assert db.take_ddl() == ["CREATE FUNCTION"]
    assert not is_write_slow(db)


def test_change_that_leaves_the_listed_columns_needs_no_renewal(own_db):
    recorded(own_db)
    body = own_db.value(BODY)
    for change in [
        "ALTER TABLE products ADD other float DEFAULT random()",
        "ALTER TABLE products DROP note",
        "ALTER TABLE products ALTER cents TYPE int USING cents * 2",
        "VACUUM FULL products",
        "TRUNCATE products",
    ]:
        own_db.execute(change)
        assert not is_write_slow(own_db, "INSERT INTO products VALUES (2, 2)"), change
        own_db.maintain()
        assert own_db.value(BODY) == body, change


def test_equal_schemas_have_equal_trigger_functions_whatever_their_history(own_db, migrated_databases):
    table = "CREATE TYPE size AS ENUM ('s'); CREATE TABLE products (id size PRIMARY KEY, {})"
    own_db.execute(table.format("old int, cents int"))
    own_db.record()
    own_db.execute("ALTER TABLE products DROP old, ALTER cents TYPE numeric")
    own_db.maintain()
    with connect(migrated_databases("outbox"), autocommit=True) as other:
        other.execute(table.format("cents numeric"))
        other.record()
        assert other.value(BODY) == own_db.value(BODY)


@pytest.mark.parametrize("table", [PRODUCTS, PARTITIONED], ids=["plain", "partitioned"])
def test_open_session_follows_a_type_that_is_replaced_under_its_name(own_db, table):
    """Alembic's usual way to remove a value from an enum leaves the trigger function's text the same."""
    own_db.execute("CREATE TYPE size AS ENUM ('s', 'm', 'l')")
    own_db.execute(table.replace("cents int", "cents size"))
    own_db.record()
    own_db.execute("INSERT INTO products VALUES (1, 's'); UPDATE products SET cents = 'm'")
    own_db.execute("""
        ALTER TYPE size RENAME TO old_size;
        CREATE TYPE size AS ENUM ('s', 'm');
        ALTER TABLE products ALTER cents TYPE size USING cents::text::size;
        DROP TYPE old_size;
        DELETE FROM outbox
    """)
    assert not is_write_slow(own_db, "UPDATE products SET cents = 's'")
    own_db.execute("UPDATE products SET cents = 's'")
    assert own_db.take_events() == [saved(1, "s")]


def test_locks_of_a_blue_green_deployment_suspend_the_renewal_but_not_the_report(own_db):
    recorded(own_db)
    own_db.execute(f"{RENAME}; {LOG_DDL}")
    with connect(own_db.url, autocommit=True) as operator:
        operator.execute(shown("docs/operations/hosted-services.md", "suspend"))
        own_db.maintain()
        assert own_db.take_ddl() == []
        [problem] = own_db.problems()
        assert problem.level == "warning"
        assert "suspends DDL" in problem.what
        operator.execute("SELECT pg_advisory_unlock_all()")
    own_db.maintain()
    assert own_db.take_ddl() == ["CREATE FUNCTION"]
    assert own_db.problems() == []


def test_refused_renewal_is_reported_and_no_write_repeats_it(own_db):
    recorded(own_db)
    own_db.execute(f"{RENAME}; {REFUSE_DDL}")
    assert own_db.problems() == []
    own_db.maintain()
    for price in range(3):
        own_db.execute("UPDATE products SET price = %s WHERE id = 11", (price,))
    assert own_db.take_events() == [saved(11, price) for price in range(3)]
    assert own_db.value("SELECT last_value FROM attempts") == 1
    [problem] = own_db.problems()
    assert "the schema is frozen" in problem.what
    assert "the schema is frozen" in migrate(own_db)

    own_db.execute("DROP EVENT TRIGGER refuse")
    assert "warning" not in migrate(own_db)
    assert own_db.problems() == []
    assert not is_write_slow(own_db)


@pytest.mark.parametrize(
    "holder",
    [
        "LOCK TABLE products",
        "LOCK TABLE low",
        "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO pg_monitor",
        "SELECT FROM outbox_recordings FOR UPDATE",
    ],
)
def test_maintenance_gives_way_to_a_lock_without_a_trace(own_db, holder):
    recorded(own_db, PARTITIONED)
    own_db.execute(f"{RENAME}; SET statement_timeout = '20s'")
    with connect(own_db.url) as other:
        other.execute(holder)
        assert not RecordingMaintenance("public").maintain(own_db, "products")
        assert "was not maintained" in migrate(own_db)
        other.rollback()
    assert is_write_slow(own_db)
    assert own_db.problems() == []
    own_db.maintain()
    assert not is_write_slow(own_db)


def test_writes_pass_a_maintenance_and_the_next_one_replaces_it_if_it_is_killed(own_db):
    recorded(own_db)
    own_db.execute("ALTER TABLE products ALTER cents TYPE bigint USING cents * 100; SET lock_timeout = '5s'")
    write = "UPDATE products SET cents = 7 WHERE id = 1"
    with closing(connect(own_db.url)) as killed:
        assert killed.value("SELECT _outbox_maintain('products')")
        own_db.execute(write)
        assert own_db.value("SELECT pg_terminate_backend(%s, 20000)", (killed.info.backend_pid,))
    assert own_db.take_events() == [saved(1, 7)]
    assert own_db.value("SELECT changed FROM outbox_recordings") == 0

    own_db.maintain()
    assert own_db.value("SELECT changed FROM outbox_recordings") > 0
    assert not is_write_slow(own_db, write)


def test_renewal_that_has_waited_for_a_call_does_not_undo_it(own_db):
    recorded(own_db)
    renewer = own_db.value("SELECT _outbox_renewer_name('products')")
    with connect(own_db.url) as migration, ThreadPoolExecutor(1) as pool:
        migration.record(columns=["note"])
        renewal = pool.submit(own_db.execute, f"SELECT {renewer}()")
        try:
            eventually(migration.is_blocking)
        finally:
            migration.commit()
        assert isinstance(renewal.exception(), psycopg.errors.LockNotAvailable)
    own_db.execute("INSERT INTO products VALUES (2, 2, 'new')")
    assert own_db.take_events() == [("saved", "2", {"note": "new"})]


def test_relay_maintains_another_roles_table_and_a_stranger_cannot(own_db):
    prefix = f"r{secrets.token_hex(4)}"
    own_db.execute(role_scripts.script("outbox", role_scripts.ROLES, prefix=prefix))
    own_db.execute(f"""
        CREATE ROLE {prefix}_stranger IN ROLE pg_read_all_data;
        CREATE ROLE {prefix}_owner IN ROLE {prefix}_writer;
        GRANT CREATE ON SCHEMA public TO {prefix}_owner;
        SET ROLE {prefix}_owner;
        {PARTITIONED}
    """)
    own_db.record()
    own_db.execute("CREATE TABLE later PARTITION OF products DEFAULT; INSERT INTO products VALUES (1, 1), (21, 1)")
    own_db.execute(f"{RENAME}; SET ROLE {prefix}_stranger")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        own_db.execute(f"SELECT {own_db.value('''SELECT _outbox_renewer_name('products')''')}()")

    own_db.execute(f"SET ROLE {prefix}_relay")
    own_db.maintain()
    own_db.execute("RESET ROLE")
    assert not is_write_slow(own_db)
    assert own_db.problems() == []
    own_db.execute("DROP TABLE later")
    [problem] = own_db.problems()
    assert "later was detached or dropped" in problem.what


def test_relay_maintains_again_once_it_is_granted_the_missing_privilege(db, roles):
    _, relay = roles
    recorded(db)
    db.execute(f"GRANT SELECT ON outbox_recordings TO {relay}; SET ROLE {relay}")
    before = RecordingMaintenance("public").survey(db)["products"]
    db.execute(f"RESET ROLE; GRANT UPDATE ON outbox_recordings TO {relay}; SET ROLE {relay}")
    assert RecordingMaintenance("public").survey(db)["products"].digest != before.digest


def test_reader_ignores_the_constraint_of_another_tables_partition(db):
    recorded(db, PARTITIONED)
    db.execute("""
        CREATE TABLE other (unknown int) PARTITION BY LIST (unknown);
        CREATE TABLE other_1 PARTITION OF other FOR VALUES IN (1)
    """)
    keys = f"SELECT ARRAY(SELECT key FROM {db.value('''SELECT _outbox_reader_name('products')''')}(9, %s::regclass))"
    assert db.value(keys, ("high",)) == ["11"]
    assert db.value(keys, ("other_1",)) == []
