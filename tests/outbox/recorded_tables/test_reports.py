"""Migrations of a recorded table pass, and what its copies cannot follow is reported until it is repaired."""

# ruff: noqa: S608 - the statements are composed of constants

import re
import shlex

import psycopg
import pytest

from outbox.operations.record_rows import RowRecorder, open_table
from outbox.retry import Stop
from outbox.store import Store
from outbox.store.recording_maintenance import _IS_RECORDED, _SAMPLE, RecordingMaintenance
from tests.outbox.recorded_tables.database import PARTITIONED, PRODUCTS, connect, deleted, saved

pytestmark = pytest.mark.long

STOP = "SELECT outbox_stop_recording('products')"
START = "SELECT outbox_record_changes('products', 'products', 'product', '{cents}')"
CONVERT = "ALTER TABLE products ALTER cents TYPE int USING cents * 100"
LATER = "CREATE TABLE later PARTITION OF products FOR VALUES FROM (20) TO (30)"
STANDALONE = "CREATE TABLE later (LIKE products INCLUDING ALL)"
ATTACH = "ALTER TABLE products ATTACH PARTITION later FOR VALUES FROM (20) TO (30)"
FILL = "INSERT INTO later VALUES (21, 1), (22, 1)"
WRITE = "UPDATE products SET cents = cents + 1"
ONE = "INSERT INTO products VALUES (1, 1)"
DROP_KEY = "ALTER TABLE products DROP CONSTRAINT products_pkey"
DUPLICATE = "INSERT INTO products VALUES (1, 2); DELETE FROM products WHERE cents = 2"
PARENT = (
    "CREATE TABLE parent (LIKE products) PARTITION BY LIST (id); ALTER TABLE parent ATTACH PARTITION products DEFAULT"
)
SWAP = """
    CREATE TABLE shadow (LIKE products INCLUDING ALL); INSERT INTO shadow TABLE products;
    ALTER TABLE products RENAME TO products_old; ALTER TABLE shadow RENAME TO products
"""


def recorded(db, table=PRODUCTS, columns=("cents",)):
    db.execute(table)
    db.record(columns=columns)
    db.execute("INSERT INTO products VALUES (1, 1), (11, 11)")
    db.maintain()


def reports(db, read_topics=("products",)):
    return [problem.what for problem in db.problems(read_topics)]


def follow(db, problem):
    """Run the call and the command that a remedy gives."""
    for call in re.findall("`(SELECT .*?)`", problem.do):
        db.execute(call)
        assert reports(db), "the call alone does not repair the copies"
    [command] = re.findall("`(outbox record-rows .*?)`", problem.do)
    db.record_rows(shlex.split(command)[-1])


@pytest.mark.core
@pytest.mark.parametrize("table", [PRODUCTS, PARTITIONED], ids=["plain", "partitioned"])
def test_writes_are_recorded_after_each_migration(db, table):
    recorded(db, table, ["cents", "note"])
    for change, payload in [
        ("ALTER cents TYPE numeric(9, 2)", {"cents": "5.00", "note": None}),
        ("RENAME note TO remark", {"cents": "5.00", "note": None}),
        ("DROP remark", {"cents": "5.00"}),
        ("ADD note int DEFAULT 7", {"cents": "5.00", "note": 7}),
        ("ALTER cents TYPE text", {"cents": "5", "note": 7}),
    ]:
        db.execute(f"DELETE FROM outbox; ALTER TABLE products {change}")
        for _ in range(2):  # before and after the trigger function is renewed
            db.execute("INSERT INTO products VALUES (2, 5); DELETE FROM products WHERE id = 2")
            assert db.take_events() == [("saved", "2", payload), deleted(2)], change
            db.maintain()


def test_key_stays_its_column_when_another_takes_the_name(db):
    recorded(db)
    db.execute(
        "DELETE FROM outbox; ALTER TABLE products RENAME id TO legacy; ALTER TABLE products ADD id text DEFAULT ''"
    )
    db.execute(WRITE)
    assert db.take_events() == [saved(1, 2), saved(11, 12)]
    assert reports(db) == []


def test_old_snapshot_sees_a_new_decimal_type(own_db):
    recorded(own_db)
    with connect(own_db.url) as old:
        old.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT")
        own_db.execute(
            "DELETE FROM outbox; CREATE DOMAIN amount AS numeric; ALTER TABLE products ALTER cents TYPE amount"
        )
        old.execute("INSERT INTO products VALUES (2, 2.10)")
    assert own_db.take_events() == [saved(2, "2.10")]


@pytest.mark.parametrize(
    ("table", "steps", "reason"),
    [
        (PRODUCTS, [CONVERT], "column cents was converted"),
        (PRODUCTS, [CONVERT, WRITE, "VACUUM FULL products", START], "column cents was converted"),
        (PRODUCTS, ["ALTER TABLE products DROP cents", "ALTER TABLE products ADD cents int"], "cents was converted"),
        (PRODUCTS, ["ALTER TABLE products DROP cents"], "listed column cents was dropped"),
        (PRODUCTS, ["ALTER TABLE products DROP CONSTRAINT products_pkey, ADD PRIMARY KEY (cents)"], "primary key"),
        (PRODUCTS, [f"DROP TABLE products; {PRODUCTS}"], "dropped and created again"),
        (PRODUCTS, [SWAP], "earlier name of the recorded table public.products_old"),
        (PRODUCTS, [STOP, START], "while it was not recorded"),
        (PRODUCTS, [f"{STOP}; {START}"], "while it was not recorded"),
        (PRODUCTS, [f"{STOP}; {WRITE}; {START}"], "while it was not recorded"),
        (PRODUCTS, [f"{STOP}; {CONVERT}; {START}"], "while it was not recorded"),
        (PRODUCTS, [START.replace("{cents}", "{cents,note}")], "were not recorded as they are now"),
        (PRODUCTS, ["ALTER TABLE products DISABLE TRIGGER USER"], "disabled"),
        (PRODUCTS, [f"{DROP_KEY}; {DUPLICATE}; ALTER TABLE products ADD PRIMARY KEY (id)"], "had a fault"),
        (PRODUCTS, [f"{PARENT}; {WRITE}; ALTER TABLE parent DETACH PARTITION products"], "had a fault"),
        (PRODUCTS, [f"TRUNCATE products; {ONE}; {CONVERT}; INSERT INTO products VALUES (2)"], "cents was converted"),
        (
            PARTITIONED,
            [
                f"TRUNCATE low; {ONE}; TRUNCATE low; {ONE}",
                "ALTER TABLE products DETACH PARTITION low; CREATE TABLE lower PARTITION OF products DEFAULT",
            ],
            "low was detached",
        ),
        (PARTITIONED, [CONVERT], "column cents was converted"),
        (PARTITIONED, ["DROP TABLE low"], "partition low was detached or dropped"),
        (PARTITIONED, [LATER, FILL, "ALTER TABLE products DETACH PARTITION later"], "later was detached"),
        (PARTITIONED, [LATER, f"{FILL}; ALTER TABLE products DETACH PARTITION later"], "later was detached"),
        (PARTITIONED, [f"{STANDALONE}; {FILL}; {ATTACH}"], "later may have been attached with rows"),
        (PARTITIONED, [f"{STANDALONE}; {FILL}; {ATTACH}; INSERT INTO products VALUES (23)"], "been attached"),
        (PARTITIONED, [f"{STANDALONE}; {FILL}; {ATTACH}; UPDATE products SET note = ''"], "been attached"),
        (PARTITIONED, [f"{STANDALONE}; {FILL}; {ATTACH}; {START}"], "been attached"),
        (
            PARTITIONED,
            [LATER, FILL, f"TRUNCATE products; DROP TABLE later; {STANDALONE}; {FILL}; {ATTACH}"],
            "attached",
        ),
        (PARTITIONED, [LATER, FILL, "TRUNCATE later"], "later was emptied"),
        (PARTITIONED, [LATER, FILL, "TRUNCATE later", FILL], "later was emptied"),
        (PARTITIONED, [LATER, FILL, f"TRUNCATE later; {FILL}"], "later was emptied"),
    ],
)
def test_change_is_reported_until_its_remedy_is_done(own_db, table, steps, reason):
    recorded(own_db, table)
    for step in steps:
        own_db.execute(step)
        own_db.maintain()
    [problem] = own_db.problems(["products"])
    assert "table public.products " in problem.what
    assert reason in problem.what
    if "listed column" in reason:  # the remaining fields are right
        own_db.execute(re.search("`(SELECT .*?)`", problem.do)[1])
    else:
        follow(own_db, problem)
    own_db.maintain()
    assert reports(own_db) == []
    own_db.execute("DELETE FROM outbox; INSERT INTO products VALUES (12, '12')")
    assert [(action, key) for action, key, _ in own_db.take_events()] == [("saved", "12")]


@pytest.mark.parametrize("table", [PRODUCTS, PARTITIONED], ids=["plain", "partitioned"])
def test_harmless_changes_are_not_reported(own_db, table):
    recorded(own_db, table.replace("note text", "note varchar(5)"), ["cents", "note"])
    start = START.replace("{cents}", "{cents,note}")
    steps = [
        "ALTER TABLE products ALTER note TYPE varchar(10)",
        "VACUUM FULL products",
        "ALTER TABLE products ALTER note TYPE text",
        "ALTER TABLE products ADD other float DEFAULT random()",
        "ALTER TABLE products ALTER other TYPE int",
        f"ALTER TABLE products ALTER note TYPE varchar; {start}",
        start,
        "ALTER TABLE products RENAME note TO remark",
    ]
    if table == PARTITIONED:
        steps += [
            LATER,
            FILL,
            "VACUUM FULL later",
            "TRUNCATE low; DROP TABLE low",
            "TRUNCATE products; DROP TABLE later",
        ]
        steps += [STANDALONE, ATTACH, FILL, "TRUNCATE products"]
        steps += ["DROP TABLE later", f"{STANDALONE}; {ATTACH}; {FILL}; {START}"]
    for step in steps:
        own_db.execute(step)
        assert reports(own_db) == [], step
        own_db.execute(WRITE)
        own_db.maintain()
        assert reports(own_db) == [], step


def test_migrations_of_a_new_database_are_not_reported(own_db):
    for step in [PRODUCTS, START, CONVERT, STOP, START, CONVERT]:
        own_db.execute(step)
    assert reports(own_db) == []
    own_db.execute("INSERT INTO products VALUES (1, 1), (2, 2)")
    assert reports(own_db) == []


@pytest.mark.parametrize("later_events", [0, 1], ids=["among the newest events", "after many others"])
def test_first_writes_to_an_attached_partition_are_not_reported(own_db, monkeypatch, later_events):
    monkeypatch.setattr("outbox.store.recording_maintenance._RECENT_EVENTS", 2 - later_events)
    recorded(own_db, PARTITIONED)
    own_db.execute(f"{STANDALONE}; {ATTACH}")
    with connect(own_db.url) as writer:
        writer.execute("INSERT INTO products VALUES (23)")
        own_db.execute(FILL)
        writer.rollback()
    assert reports(own_db) == []
    own_db.maintain()
    assert reports(own_db) == []
    assert own_db.value("SELECT changed FROM outbox_recordings") == 0


def test_check_of_a_new_partition_holds_no_lock_on_it_while_it_scans_the_outbox(own_db, monkeypatch):
    locks = """
        SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND relation IN ('products'::regclass, 'later'::regclass)
    """
    monkeypatch.setattr("outbox.store.recording_maintenance._IS_RECORDED", f"{_IS_RECORDED} AND NOT EXISTS ({locks})")
    recorded(own_db, PARTITIONED)
    own_db.execute(f"{LATER}; {FILL}")
    own_db.maintain()
    assert reports(own_db) == []


def test_rewrite_during_the_check_does_not_hide_the_rows_of_an_attached_partition(own_db, monkeypatch):
    recorded(own_db, PARTITIONED)
    own_db.execute(f"{STANDALONE}; {FILL}; {ATTACH}")
    execute = RecordingMaintenance._execute

    def rewrite_before_sample(self, connection, statement, **values):
        if statement == _SAMPLE:
            connection.execute("SELECT")  # takes the snapshot, as the sample does before it waits for the lock
            with connect(own_db.url) as migration:
                migration.execute("ALTER TABLE products ADD other float DEFAULT random()")
        return execute(self, connection, statement, **values)

    with monkeypatch.context() as patch:
        patch.setattr(RecordingMaintenance, "_execute", rewrite_before_sample)
        own_db.maintain()
    own_db.maintain()
    [report] = reports(own_db)
    assert "attached with rows" in str(report)


def test_partition_that_is_attached_again_is_reported_although_its_rows_have_earlier_events(own_db):
    recorded(own_db, PARTITIONED)
    own_db.execute("ALTER TABLE products DETACH PARTITION low")
    own_db.record_rows()
    assert reports(own_db) == []
    own_db.execute("ALTER TABLE products ATTACH PARTITION low FOR VALUES FROM (0) TO (10)")
    own_db.maintain()
    [report] = reports(own_db)
    assert "low may have been attached with rows" in report


def test_rollover_that_also_drops_an_empty_partition_is_not_reported(own_db):
    recorded(own_db, PARTITIONED)
    own_db.execute(f"TRUNCATE low; DROP TABLE low; {STANDALONE}; {ATTACH}; {FILL}")
    own_db.maintain()
    own_db.maintain()
    assert reports(own_db) == []


def test_repair_directly_after_an_attachment_covers_it(own_db):
    recorded(own_db, PARTITIONED)
    own_db.execute(f"{STANDALONE}; {FILL}; {ATTACH}")
    run = RowRecorder(Store(), own_db, open_table(own_db, "public", "products"), 3, Stop()).run(None)
    next(run)
    own_db.maintain()
    list(run)
    assert reports(own_db) == []


@pytest.mark.parametrize(
    "steps",
    [
        ["TRUNCATE low; DROP TABLE low"],
        [LATER, f"{FILL}; DROP TABLE later"],
        [LATER, FILL, "VACUUM FULL later"],
        [LATER, FILL, "DELETE FROM later", "VACUUM FULL later"],
    ],
)
def test_change_that_is_probably_harmless_makes_only_kept_copies_check(own_db, steps):
    recorded(own_db, PARTITIONED)
    for step in steps:
        assert own_db.value("SELECT changed FROM outbox_recordings") == 0
        own_db.execute(step)
        own_db.maintain()
    assert own_db.value("SELECT changed FROM outbox_recordings") > 0
    assert reports(own_db) == []


@pytest.mark.parametrize("table", [PRODUCTS, PARTITIONED], ids=["plain", "partitioned"])
def test_report_does_not_wait_for_a_migration(own_db, table):
    recorded(own_db, table)
    own_db.execute("ALTER TABLE products RENAME cents TO price; SET lock_timeout = '5s'")
    with connect(own_db.url) as migration:
        migration.execute("ALTER TABLE products ALTER price TYPE bigint")
        assert reports(own_db) == []


def test_existing_rows_and_a_stop_are_reported_only_if_the_topic_is_read(own_db):
    own_db.execute(f"{PRODUCTS}; INSERT INTO products VALUES (1, 1); {START}")
    assert reports(own_db, ["other"]) == []
    [problem] = own_db.problems(["products"])
    follow(own_db, problem)
    assert reports(own_db) == []
    own_db.execute(STOP)
    assert reports(own_db, ["other"]) == []
    assert "was stopped" in reports(own_db)[0]


def test_dropped_table_is_reported_until_its_recording_is_removed(db):
    recorded(db)
    db.execute("DROP TABLE products")
    [problem] = db.problems(["products"])
    assert problem.level == "error"
    assert "table public.products was dropped" in problem.what
    [problem] = db.problems()
    db.execute(re.search("DROP FUNCTION .*", problem.do)[0])
    assert db.problems() == []


def test_dropped_key_fails_no_write(db):
    recorded(db)
    db.execute("DELETE FROM outbox; ALTER TABLE products DROP id, ADD number serial PRIMARY KEY")
    db.execute(f"{WRITE}; INSERT INTO products VALUES (1); TRUNCATE products")
    assert db.take_events() == []
    assert "primary key has changed" in reports(db)[0]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("CREATE TABLE child () INHERITS (products)", "other tables inherit"),
        ("CREATE TABLE parent (); ALTER TABLE products INHERIT parent", "partition or child"),
        ("ALTER TABLE products DROP CONSTRAINT products_pkey, ADD PRIMARY KEY (id) DEFERRABLE", "primary key"),
    ],
)
def test_change_that_bypasses_the_statement_triggers_is_reported(db, change, reason):
    recorded(db)
    db.execute(change)
    assert reason in reports(db)[0]


def test_repair_counts_only_if_it_covers_every_row_since_the_change(own_db):
    recorded(own_db)
    own_db.execute(CONVERT)
    own_db.record_rows(after=["1"])
    assert reports(own_db)

    def begin():
        rows = open_table(own_db, "public", "products")
        run = RowRecorder(Store(), own_db, rows, 1, Stop()).run(None)
        assert next(run).after == ["1"]

    begin()
    own_db.execute(CONVERT)
    own_db.record_rows(after=["1"])
    assert reports(own_db)
    begin()
    own_db.record_rows(after=["1"])
    assert reports(own_db) == []


def test_repair_that_skips_a_row_leaves_the_report(own_db):
    recorded(own_db, columns=["note"])
    own_db.execute("ALTER TABLE products ALTER note TYPE text USING repeat('x', id * 100000)")
    own_db.record_rows()
    assert reports(own_db)


def test_lost_state_is_harmless_and_returns(own_db):
    recorded(own_db)
    own_db.execute("TRUNCATE outbox_recordings")
    assert reports(own_db) == []
    own_db.execute(WRITE)
    own_db.maintain()
    assert own_db.copy_of() == {"1": 2, "11": 12}
    own_db.execute(CONVERT)
    assert reports(own_db)


@pytest.mark.parametrize("is_outbox_subscribed", [False, True])
def test_subscribed_table_is_reported_until_its_triggers_fire_for_it(db, is_outbox_subscribed):
    """The catalog row stands for a subscription, which would need a second server."""
    recorded(db)
    for table in ["products", "outbox"][: 1 + is_outbox_subscribed]:
        db.execute("INSERT INTO pg_subscription_rel VALUES (1, %s::regclass, 'r')", (table,))
    assert ["a subscription" in what for what in reports(db)] == ([] if is_outbox_subscribed else [True])
    db.execute(f"{START}; DELETE FROM outbox; SET LOCAL session_replication_role = replica")
    db.execute("DELETE FROM products WHERE id = 1; TRUNCATE products")
    assert db.take_events() == ([] if is_outbox_subscribed else [deleted(1), deleted(11)])
    assert db.faults() == {"public.products": None}


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ("repeat('k', 201), ''", "row 'k{200}' of table public.products: its key has 201 characters"),
        ("'a', repeat('x', 1048576)", "row 'a' of table public.products: the payload has 1048587 bytes"),
    ],
)
def test_write_that_exceeds_a_limit_names_the_table_and_the_key(db, row, message):
    db.execute("CREATE TABLE products (id text PRIMARY KEY, note text)")
    db.record(columns=["note"])
    with pytest.raises(psycopg.errors.CheckViolation, match=message):
        db.execute(f"INSERT INTO products VALUES ('fine', ''), ({row})")


@pytest.mark.parametrize(
    ("key", "width"),
    [("a varchar(200)", None), ("a varchar(255)", 255), ("a varchar(100), b char(100)", 207), ("a text", None)],
)
def test_call_warns_of_a_key_that_can_be_too_long(db, key, width):
    db.execute(f"CREATE TABLE products ({key}, PRIMARY KEY ({'a, b' if ',' in key else 'a'}))")
    warnings = []

    def keep(notice):
        warnings.append(notice.message_primary)

    db.add_notice_handler(keep)
    db.record(columns=[])
    db.remove_notice_handler(keep)
    assert [f"can have {width} characters" in warning for warning in warnings] == ([True] if width else [])


def test_role_that_may_not_read_the_system_identifier_records_and_notices_a_replaced_column(db, roles):
    owner, _ = roles
    db.execute(f"""
        REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC;
        GRANT ALL ON outbox_recordings TO {owner};
        SET ROLE {owner}
    """)
    recorded(db)
    db.execute("RESET ROLE")
    assert db.copy_of() == {"1": 1, "11": 11}
    assert reports(db, ()) == []
    db.execute("ALTER TABLE products DROP cents, ADD cents int")
    [report] = reports(db, ())
    assert "converted or replaced" in report
