"""Starting, changing and stopping a recording, and changes of the table's schema and privileges."""

# ruff: noqa: S608 - the statements are composed of constants

import secrets
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from outbox.migrate import migrate
from outbox.postgres import schema
from outbox.postgres.access import revoke_statements
from tests.outbox.recorded_tables.database import PARTITIONED, PRODUCTS, connect, deleted, saved
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

OBJECTS = "SELECT (SELECT count(*) FROM pg_proc) + (SELECT count(*) FROM pg_trigger)"


@pytest.mark.parametrize(
    ("table", "arguments", "message"),
    [
        ("CREATE TABLE products (id int UNIQUE, cents int)", {}, "public.products: it has no primary key"),
        ("CREATE VIEW products AS SELECT 1 AS cents", {}, "not a table"),
        ("CREATE UNLOGGED TABLE products (cents int PRIMARY KEY)", {}, "unlogged"),
        (f"{PRODUCTS}; CREATE TABLE child () INHERITS (products)", {}, "inherit"),
        (PARTITIONED, {"table": "low"}, "record public.products instead"),
        (PRODUCTS, {"table": "product"}, '"product" does not exist'),
        (PRODUCTS, {"columns": ["Cents"]}, "no column 'Cents'"),
        (PRODUCTS, {"columns": ["xmin"]}, "no column 'xmin'"),
        (PRODUCTS, {"columns": [None]}, "no column NULL"),
        (PRODUCTS, {"columns": ["cents", "note AS cents"]}, "'cents' is listed twice"),
        (PRODUCTS, {"topic": "my products"}, "topic 'my products' must be"),
        (PRODUCTS, {"topic": "queue/mail"}, "is a job queue"),
        (PRODUCTS, {"topic": None}, "must not be NULL"),
        (PRODUCTS, {"type": ""}, "type '' must have"),
        (PRODUCTS, {"type": "product.saved"}, "must omit the suffix"),
        (PRODUCTS, {"type": "x" * 193}, "1 to 192 characters"),
    ],
)
def test_invalid_call_is_refused_by_name(db, table, arguments, message):
    db.execute(table)
    with pytest.raises(psycopg.Error, match=message):
        db.record(**arguments)


def test_virtual_column_is_refused(db):
    if db.info.server_version < 180_000:
        pytest.skip("needs PostgreSQL 18")
    db.execute("CREATE TABLE products (id int PRIMARY KEY, cents int GENERATED ALWAYS AS (id) VIRTUAL)")
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="virtual column 'cents'"):
        db.record()


def test_two_tables_cannot_share_a_topic(db):
    db.execute(f"{PRODUCTS}; CREATE TABLE others (LIKE products INCLUDING ALL)")
    db.record()
    db.record("others", topic="product")
    with pytest.raises(psycopg.Error, match=r"public\.products already uses topic"):
        db.record("others")


@pytest.mark.parametrize("table", [PRODUCTS, PARTITIONED], ids=["plain", "partitioned"])
def test_another_call_replaces_the_columns_and_stopping_leaves_nothing(db, table):
    db.execute(table)
    objects = db.value(OBJECTS)
    db.record()
    db.execute("INSERT INTO products VALUES (1, 1, 'a'); ALTER TABLE products RENAME cents TO price")
    db.record(columns=["price AS cents", "note"])
    db.execute("UPDATE products SET note = 'b'")
    for _ in range(2):
        db.execute("SELECT outbox_stop_recording('products')")
    db.execute("UPDATE products SET note = 'c'; TRUNCATE products")
    assert db.take_events() == [saved(1, 1), ("saved", "1", {"cents": 1, "note": "b"})]
    assert db.value(OBJECTS) == objects


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ("ALTER TABLE shop.products RENAME cents TO price; ALTER TABLE shop.products RENAME id TO r", "shop.products"),
        ("ALTER TABLE shop.products ADD other int DEFAULT 1, DROP note", "shop.products"),
        ("ALTER TABLE shop.products ALTER note TYPE int USING 1", "shop.products"),
        ("ALTER TABLE shop.products RENAME TO items", "shop.items"),
        ("ALTER TABLE shop.products SET SCHEMA public", "public.products"),
        ("ALTER SCHEMA shop RENAME TO store", "store.products"),
        ("ALTER TABLE shop.products DROP CONSTRAINT products_pkey, ADD PRIMARY KEY (id)", "shop.products"),
    ],
)
def test_schema_change_alters_no_payload(db, change, name):
    db.execute(f"CREATE SCHEMA shop; {PRODUCTS}; ALTER TABLE products SET SCHEMA shop")
    db.record("shop.products")
    db.execute("INSERT INTO shop.products VALUES (1, 1)")
    db.execute(change)
    db.execute(f"INSERT INTO {name} VALUES (2, 2); TRUNCATE {name}")
    assert db.take_events() == [saved(1, 1), saved(2, 2), deleted(1), deleted(2)]
    assert db.faults() == {name: None}


@pytest.mark.parametrize(
    ("table", "change", "fault"),
    [
        (PRODUCTS, "ALTER TABLE products DROP note", "dropped"),
        (PARTITIONED, "ALTER TABLE products DROP note", "dropped"),
        (PRODUCTS, f"DROP TABLE products CASCADE; {PRODUCTS}", "dropped"),
        (PRODUCTS, "DROP TRIGGER outbox_truncate ON products", "dropped"),
        (PRODUCTS, "DROP TRIGGER outbox_updates ON products", "dropped"),
        (PRODUCTS, "DROP TRIGGER outbox_changes ON products", "dropped"),
        (PRODUCTS, "ALTER TABLE products DISABLE TRIGGER USER", "disabled"),
        (PRODUCTS, "ALTER TABLE products DISABLE TRIGGER outbox_truncate", "disabled"),
        (PRODUCTS, "ALTER TABLE products ENABLE REPLICA TRIGGER outbox_changes", "disabled"),
        (PARTITIONED, "ALTER TABLE low DISABLE TRIGGER outbox_changes", "disabled"),
        (PRODUCTS, "ALTER TABLE products DROP CONSTRAINT products_pkey, ADD PRIMARY KEY (id, cents)", "primary key"),
    ],
)
def test_broken_recording_is_reported_and_fails_no_write(db, table, change, fault):
    db.execute(table)
    db.record(columns=["cents", "note"])
    writes = "INSERT INTO products (id, cents) VALUES (1, 1); TRUNCATE products"
    db.execute(writes)
    db.execute(change)
    db.execute(writes)
    assert fault in db.faults()["public.products"]
    db.take_events()
    db.record()
    db.execute(writes)
    assert [action for action, _, _ in db.take_events()] == ["saved", "deleted"]
    assert db.faults() == {"public.products": None}


def test_table_that_takes_a_recorded_tables_name_is_reported_until_it_is_recorded(db):
    db.execute(PRODUCTS)
    db.record()
    db.execute(f"ALTER TABLE products RENAME TO old; {PRODUCTS}")
    assert "taken an earlier name" in db.faults()["public.products"]
    db.record(topic="new")
    assert db.faults() == {"public.old": None, "public.products": None}


def test_repeated_call_does_not_deadlock_with_a_writer_of_several_partitions(own_db):
    own_db.execute(PARTITIONED)
    own_db.record()
    with connect(own_db.url, autocommit=True) as migration, ThreadPoolExecutor() as pool:
        for first, second in (1, 11), (12, 2):
            with own_db.transaction():
                own_db.execute("INSERT INTO products VALUES (%s)", (first,))
                repeated = pool.submit(migration.record)
                eventually(own_db.is_blocking)
                own_db.execute("INSERT INTO products VALUES (%s)", (second,))
            repeated.result()
    assert len(own_db.take_events()) == 4


def test_site_that_withholds_execute_grants_only_the_public_functions(empty_database_url):
    owner = f"owner_{secrets.token_hex(4)}"
    with connect(empty_database_url) as db, db.transaction(force_rollback=True):
        db.execute("ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
        migrate(db, "outbox")
        db.execute(f"""
            CREATE ROLE {owner};
            GRANT CREATE ON SCHEMA public TO {owner};
            GRANT ALL ON outbox TO {owner};
            GRANT EXECUTE ON FUNCTION outbox_record, outbox_record_changes, outbox_stop_recording TO {owner};
            SET ROLE {owner};
            {PRODUCTS}
        """)
        db.record()
        db.execute("INSERT INTO products VALUES (1, 1); TRUNCATE products")
        assert db.take_events() == [saved(1, 1), deleted(1)]


def test_roles_script_takes_the_recording_role_for_one_in_use(db, roles):
    owner, _ = roles
    db.execute(f"GRANT ALL ON outbox TO {owner}; SET ROLE {owner}; {PRODUCTS}")
    db.record()
    db.execute("RESET ROLE")
    db.execute("".join(revoke_statements("outbox", "public", ["outbox"], keep=[], revoke=[])))
    db.execute("INSERT INTO products VALUES (1, 1)")
    assert db.take_events() == [saved(1, 1)]


def test_writer_needs_no_privilege_on_the_outbox_and_row_security_hides_nothing(db, roles):
    owner, app = roles
    db.execute(f"SET ROLE {owner}; {PRODUCTS}")
    db.record()
    db.execute(f"""
        GRANT INSERT ON products TO {app};
        ALTER TABLE products ENABLE ROW LEVEL SECURITY;
        CREATE POLICY blind ON products FOR INSERT WITH CHECK (true);
        SET ROLE {app};
        INSERT INTO products VALUES (1, 1)
    """)
    assert db.faults() == {"public.products": None}
    assert not db.value("SELECT bool_or(has_function_privilege(recorder, 'EXECUTE')) FROM _outbox_definitions()")
    db.execute("RESET ROLE")
    assert db.take_events() == [saved(1, 1)]


def test_owner_can_add_a_partition_after_another_role_started_the_recording(db, roles):
    owner, _ = roles
    db.execute(f"SET ROLE {owner}; {PARTITIONED}; RESET ROLE")
    db.record()
    db.execute(f"SET ROLE {owner}; CREATE TABLE later PARTITION OF products DEFAULT")
    db.execute("INSERT INTO later VALUES (30, 1); RESET ROLE")
    assert db.take_events() == [saved(30, 1)]


@pytest.mark.parametrize("change", ["ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY", "OWNER TO CURRENT_USER"])
def test_writes_are_recorded_after_the_role_has_lost_sight_of_the_rows(db, roles, change):
    db.execute(f"SET ROLE {roles[0]}; {PRODUCTS}")
    db.record()
    db.execute(f"RESET ROLE; ALTER TABLE products {change}")
    db.execute("INSERT INTO products VALUES (1, 1); UPDATE products SET id = 2")
    assert db.take_events() == [saved(1, 1), deleted(1), saved(2, 1)]
    assert "cannot read" in db.faults()["public.products"]
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        db.execute("TRUNCATE products")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("REVOKE ALL ON outbox FROM {owner}", "grant it the role outbox_writer"),
        ("SELECT outbox_record_changes('products', 't', 'p', '{{}}')", "only that role can stop or change it"),
        ("REVOKE CREATE ON SCHEMA public FROM {owner}, PUBLIC", "lacks CREATE on schema"),
        ("ALTER TABLE products OWNER TO CURRENT_USER", "does not own it"),
        ("ALTER TABLE products ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY", "BYPASSRLS"),
    ],
)
def test_missing_privilege_is_refused_by_name(db, roles, change, message):
    owner, _ = roles
    db.execute(f"SET ROLE {owner}; {PRODUCTS}; RESET ROLE; {change.format(owner=owner)}; SET ROLE {owner}")
    with pytest.raises(psycopg.Error, match=message):
        db.record()


def test_outbox_in_another_schema_from_the_printed_script(empty_database_url):
    with connect(empty_database_url, autocommit=True) as db:
        db.execute(schema.upgrade_sql("outbox", schema="Our out.box"))
        db.execute(f"""{PRODUCTS}; SELECT "Our out.box".outbox_record_changes('products', 't', 'p', '{{cents}}')""")
        db.execute('INSERT INTO products VALUES (1, 1); TRUNCATE products; SET search_path = "Our out.box"')
        assert db.take_events() == [saved(1, 1), deleted(1)]


def test_tenants_are_migrated_at_the_same_time(own_db):
    own_db.execute(f"{PRODUCTS}; CREATE TABLE others (LIKE products INCLUDING ALL); SET lock_timeout = '5s'")
    with connect(own_db.url) as first:
        first.record()
        own_db.record("others", topic="others")
    assert own_db.faults() == {"public.others": None, "public.products": None}


def test_clone_records_nothing_until_it_has_a_topic_and_leaves_the_original_recorded(db):
    db.execute(f"{PRODUCTS}; CREATE SCHEMA clone")
    db.record()
    db.execute("CREATE TABLE clone.products (LIKE products INCLUDING ALL)")
    triggers = db.value(
        "SELECT string_agg(pg_get_triggerdef(oid), ';') FROM pg_trigger WHERE tgrelid = 'products'::regclass"
    )
    db.execute(triggers.replace("ON public.", "ON clone."))
    db.execute("INSERT INTO clone.products VALUES (1, 1); TRUNCATE clone.products")
    db.record("clone.products", topic="clone")
    db.execute("INSERT INTO clone.products VALUES (2, 2); INSERT INTO products VALUES (3, 3)")
    assert db.execute("SELECT topic, key FROM outbox ORDER BY key").fetchall() == [("clone", "2"), ("products", "3")]
    assert db.problems() == []


@pytest.mark.parametrize("change", ["", "DROP TABLE products"], ids=["table exists", "table dropped"])
def test_role_without_access_cannot_record_events_with_the_trigger_function(db, roles, change):
    _, app = roles
    db.execute(f"ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO {app}; {PRODUCTS}")
    db.record()
    recorder = db.value("SELECT recorder::text FROM _outbox_definitions()")
    attach = f"""
        SET ROLE {app};
        CREATE TEMP TABLE products (id int PRIMARY KEY, cents int, note text);
        CREATE TRIGGER outbox_changes AFTER INSERT ON pg_temp.products FOR EACH ROW EXECUTE FUNCTION {recorder}();
        INSERT INTO pg_temp.products VALUES (1, 0);
        RESET ROLE
    """
    with pytest.raises(psycopg.errors.InsufficientPrivilege), db.transaction():
        db.execute(attach)
    db.execute(f"GRANT ALL ON ALL FUNCTIONS IN SCHEMA public TO {app}; {change}; {attach}")
    assert db.take_events() == []


def test_role_with_only_a_security_definer_outbox_record_can_record_a_table(db, roles):
    owner, _ = roles
    db.execute(f"ALTER FUNCTION outbox_record SECURITY DEFINER; REVOKE ALL ON outbox FROM {owner}")
    db.execute(f"SET ROLE {owner}; {PRODUCTS}")
    db.record()
    db.execute("INSERT INTO products VALUES (1, 1); UPDATE products SET id = 2; TRUNCATE products; RESET ROLE")
    assert db.take_events() == [saved(1, 1), deleted(1), saved(2, 1), deleted(2)]


def test_owner_can_call_again_after_another_role_has_changed_a_type(db, roles):
    owner, _ = roles
    db.execute(f"SET ROLE {owner}; {PRODUCTS}")
    db.record()
    db.execute("RESET ROLE; ALTER TABLE products ALTER cents TYPE bigint")
    # The change of type does this in some releases of PostgreSQL.
    marker = db.value("SELECT stxname FROM pg_statistic_ext WHERE stxname ~ '_2$'")
    db.execute(f"ALTER STATISTICS {marker} OWNER TO CURRENT_USER; SET ROLE {owner}")
    db.record(columns=["note AS cents"])
    db.execute("ALTER TABLE products RENAME note TO remark; INSERT INTO products VALUES (1, 1, 'a'); RESET ROLE")
    assert db.take_events() == [saved(1, "a")]
