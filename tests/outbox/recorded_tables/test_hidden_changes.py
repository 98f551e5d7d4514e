"""Altered types and disabled triggers are reported, and the rotation of partitions is not."""

# ruff: noqa: S608 - the statements are composed of constants

from concurrent.futures import ThreadPoolExecutor

import pytest

from outbox.store.recording_maintenance import RecordingMaintenance
from tests.outbox.recorded_tables.database import PARTITIONED, PRODUCTS, connect
from tests.outbox.recorded_tables.test_reports import (
    ATTACH,
    FILL,
    LATER,
    STANDALONE,
    START,
    WRITE,
    recorded,
    reports,
)
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

TYPES = """
    CREATE TYPE state AS ENUM ('open', 'closed');
    CREATE DOMAIN named_state AS state;
    CREATE TYPE step AS (states named_state[], number int);
    CREATE TYPE states AS RANGE (subtype = state, multirange_type_name = many_states)
"""
RENAME = "ALTER TYPE state RENAME VALUE 'open' TO 'active'"
RETIRE = "TRUNCATE low; DROP TABLE low"
SUBPARTITIONED = """
    CREATE TABLE later (LIKE products) PARTITION BY RANGE (id);
    CREATE TABLE later_1 PARTITION OF later DEFAULT
"""


def unrecorded(statement, table="products", trigger="USER"):
    return f"ALTER TABLE {table} DISABLE TRIGGER {trigger}; {statement}; ALTER TABLE {table} ENABLE TRIGGER {trigger}"


def recorded_with(db, type, columns=("cents", "note")):
    db.execute(TYPES)
    recorded(db, PRODUCTS.replace("note text", f"note {type}"), columns)


def digest(db):
    """Return what makes a relay maintain the table when it changes."""
    return RecordingMaintenance("public").survey(db)["products"].digest


def changed(db):
    """Return what makes kept copies resync when it increases."""
    return db.value("SELECT changed FROM outbox_recordings")


def assert_noticed(db, change, reason):
    before = digest(db)
    db.execute(change)
    assert digest(db) != before
    assert reason in reports(db)[0]
    db.maintain()
    assert reason in reports(db)[0]
    noted = changed(db)
    assert noted > 0
    db.record_rows()
    db.maintain()
    assert (reports(db), changed(db)) == ([], noted)


def assert_unnoticed(db, steps):
    for step in steps:
        db.execute(step)
        assert reports(db) == [], step
        db.maintain()
        assert (reports(db), changed(db)) == ([], 0), step


@pytest.mark.parametrize(
    ("type", "change"),
    [
        *((type, RENAME) for type in ("state", "state[]", "named_state", "step[]", "states", "many_states")),
        ("state", f"{RENAME}; ALTER TYPE state ADD VALUE 'open'"),
        ("step", "ALTER TYPE step RENAME ATTRIBUTE number TO place"),
        ("step", "ALTER TYPE step DROP ATTRIBUTE number, ADD ATTRIBUTE number int"),
        ("step", "ALTER TYPE step ADD ATTRIBUTE place int"),
    ],
)
def test_altered_type_is_reported(own_db, type, change):
    recorded_with(own_db, type)
    assert_noticed(own_db, change, "in its column note was altered")


def test_renamed_value_of_a_key_is_reported(own_db):
    own_db.execute(f"{TYPES}; CREATE TABLE products (id state PRIMARY KEY, cents int); {START}")
    own_db.execute("INSERT INTO products VALUES ('open', 1)")
    assert_noticed(own_db, RENAME, "in its column id was altered")


def test_value_that_was_added_later_is_watched_too(own_db):
    recorded_with(own_db, "state")
    assert_unnoticed(own_db, ["ALTER TYPE state ADD VALUE 'new' BEFORE 'open'"])
    assert_noticed(own_db, "ALTER TYPE state RENAME VALUE 'new' TO 'draft'", "was altered")


def test_type_changes_that_alter_no_recorded_value_are_not_reported(own_db):
    recorded_with(own_db, "step")
    own_db.execute("CREATE TYPE other AS ENUM ('a'); ALTER TABLE products ADD unlisted other")
    steps = [
        "ALTER TYPE other RENAME VALUE 'a' TO 'b'",
        "ALTER TYPE state RENAME TO status",
        "ALTER TYPE step RENAME TO stage",
        "VACUUM FULL pg_enum",
        START.replace("{cents}", "{cents,note}"),
    ]
    assert_unnoticed(own_db, steps)


def test_renamed_value_is_not_reported_for_an_empty_table(own_db):
    own_db.execute(f"{TYPES}; {PRODUCTS.replace('cents int', 'cents state')}; {START}; {RENAME}")
    own_db.maintain()
    own_db.execute("INSERT INTO products VALUES (1, 'active')")
    assert reports(own_db) == []


@pytest.mark.parametrize(("change", "is_reported"), [("SELECT", False), (RENAME, True)])
def test_labels_are_compared_without_their_oids_after_a_restore(own_db, change, is_reported):
    recorded_with(own_db, "step")
    own_db.execute("""
        UPDATE outbox_recordings
        SET shape = regexp_replace(shape::text, '"([0-9]{5})', '"9\\1', 'g')::jsonb || '{"catalog": [1, 2]}'
    """)
    own_db.execute(change)
    assert bool(reports(own_db)) == is_reported


@pytest.mark.parametrize(
    ("table", "change"),
    [
        (PRODUCTS, unrecorded(WRITE)),
        (PRODUCTS, unrecorded(WRITE, trigger="outbox_updates")),
        (PRODUCTS, unrecorded("TRUNCATE products", trigger="outbox_truncate")),
        (PRODUCTS, f"{unrecorded(WRITE)}; {START}"),
        (PRODUCTS, f"{START}; {unrecorded(WRITE)}"),
        (PARTITIONED, unrecorded(WRITE, "low")),
        (PARTITIONED, unrecorded(WRITE)),
        (PARTITIONED, f"{LATER}; {unrecorded(FILL, 'later')}"),
        (PARTITIONED, f"{LATER}; COMMIT; {FILL}; {unrecorded('UPDATE later SET cents = 0', 'later')}"),
        (PARTITIONED, f"{STANDALONE}; {ATTACH}; {FILL}; {unrecorded('UPDATE later SET cents = 0', 'later')}"),
    ],
)
def test_trigger_that_was_disabled_within_one_transaction_is_reported(own_db, table, change):
    recorded(own_db, table)
    assert_noticed(own_db, change, "was disabled for a time")


def test_trigger_that_a_relay_saw_disabled_makes_copies_resync_after_it_is_enabled(own_db):
    recorded(own_db)
    own_db.execute("ALTER TABLE products DISABLE TRIGGER USER")
    own_db.maintain()
    while_disabled = changed(own_db)
    assert_noticed(own_db, f"{WRITE}; ALTER TABLE products ENABLE TRIGGER USER", "was disabled for a time")
    assert changed(own_db) > while_disabled


@pytest.mark.parametrize("table", [PRODUCTS, PARTITIONED], ids=["plain", "partitioned"])
def test_work_that_leaves_the_triggers_enabled_is_not_reported(own_db, table):
    recorded(own_db, table)
    steps = [
        "VACUUM FREEZE pg_trigger, products",
        "VACUUM FULL pg_trigger",
        "ALTER TABLE products ENABLE TRIGGER ALL",
        f"BEGIN; {unrecorded(WRITE)}; ROLLBACK",
        "CREATE TRIGGER own BEFORE UPDATE ON products FOR EACH ROW "
        "EXECUTE FUNCTION suppress_redundant_updates_trigger()",
        unrecorded(WRITE, trigger="own"),
        START,
        f"{START}; {WRITE}; {START}",
        "ALTER TABLE products RENAME cents TO price",
    ]
    assert_unnoticed(own_db, steps)


def test_disabling_that_is_rolled_back_is_not_reported_for_a_new_partition(own_db):
    recorded(own_db, PARTITIONED)
    own_db.execute(f"{LATER}; {FILL}")
    many_commands = f"{WRITE}; " * 50
    assert_unnoticed(own_db, [f"BEGIN; {many_commands} {unrecorded(WRITE, 'later')}; ROLLBACK"])


def test_shape_that_an_earlier_release_stored_is_completed_without_a_report(own_db):
    recorded_with(own_db, "state")
    own_db.execute("""
        UPDATE outbox_recordings SET shape = shape - 'since' #- '{parts,0,triggers}'
            #- '{columns,0,labels}' #- '{columns,1,labels}' #- '{columns,2,labels}'
    """)
    assert_unnoticed(own_db, ["SELECT"])
    assert_noticed(own_db, RENAME, "was altered")


@pytest.mark.parametrize("create", [LATER, f"{STANDALONE}; {ATTACH}"], ids=["partition of", "attached empty"])
@pytest.mark.parametrize("order", ["{retire}; {add}; {call}", "{add}; {retire}; {call}", "{add}; {call}; {retire}"])
@pytest.mark.parametrize("separator", [";", "; COMMIT;"], ids=["one transaction", "several"])
def test_rotation_is_not_reported(own_db, create, order, separator):
    recorded(own_db, PARTITIONED)
    own_db.execute(order.format(retire=RETIRE, add=f"{create}; {FILL}", call=START).replace(";", separator))
    for _ in range(2):
        assert reports(own_db) == []
        own_db.maintain()
    assert reports(own_db) == []


def test_rotation_is_not_reported_if_the_drop_is_noted_during_the_load(own_db):
    recorded(own_db, PARTITIONED)
    own_db.execute(RETIRE)
    with connect(own_db.url) as job:
        job.execute(f"{STANDALONE}; {ATTACH}; {FILL}")
        own_db.maintain()
        assert changed(own_db) > 0
    own_db.maintain()
    assert reports(own_db) == []


def test_rotation_is_not_reported_if_it_begins_during_a_maintenance(own_db):
    recorded(own_db, PARTITIONED)
    # The first pause of the TRUNCATE lasts until the maintenance has ended, however slow the machine is.
    source = own_db.value("SELECT pg_get_functiondef('_outbox_flag_truncated'::regproc)")
    own_db.execute(source.replace("pg_sleep(0.01)", "pg_advisory_xact_lock(1)"))
    with ThreadPoolExecutor(1) as pool, connect(own_db.url) as relay:
        relay.execute("SELECT _outbox_maintain('products'), pg_advisory_xact_lock(1)")
        rotation = pool.submit(own_db.execute, RETIRE)
        eventually(relay.is_blocking)
    rotation.result()
    assert reports(own_db) == []


def test_transaction_waits_only_once_for_the_partitions_that_it_truncates(own_db):
    recorded(own_db, PARTITIONED)
    source = own_db.value("SELECT pg_get_functiondef('_outbox_flag_truncated'::regproc)")
    own_db.execute("CREATE SEQUENCE pauses;" + source.replace("pg_sleep(0.01)", "nextval('public.pauses')"))
    with connect(own_db.url) as relay:
        relay.execute("SELECT FROM outbox_recordings FOR UPDATE")
        for pauses in 10, 20:
            own_db.execute("TRUNCATE low, high; TRUNCATE products")
            assert own_db.value("SELECT last_value FROM pauses") == pauses


def test_copies_resync_if_rows_return_from_a_partition_that_seemed_empty(own_db):
    recorded(own_db, PARTITIONED)
    own_db.execute(LATER)
    own_db.maintain()
    own_db.execute(f"{FILL}; DROP TABLE later")
    own_db.maintain()
    after_drop = changed(own_db)
    own_db.execute(f"{STANDALONE}; {FILL}; {ATTACH}")
    own_db.maintain()
    assert changed(own_db) > after_drop


@pytest.mark.parametrize(
    "create", [LATER, f"{LATER} PARTITION BY RANGE (id); CREATE TABLE later_1 PARTITION OF later DEFAULT"]
)
def test_partition_that_began_empty_needs_no_events_as_proof(own_db, create):
    recorded(own_db, PARTITIONED)
    assert_unnoticed(own_db, [f"{create}; {FILL}; DELETE FROM outbox"])


@pytest.mark.parametrize(
    "steps",
    [
        f"{SUBPARTITIONED}; {FILL}; {ATTACH}",
        f"{LATER}; ALTER TABLE products DETACH PARTITION later; {FILL}; {ATTACH}",
        "CREATE TABLE later AS SELECT id + 20 AS id, cents, note FROM low; ALTER TABLE later ALTER id SET NOT NULL; "
        f"{ATTACH}",
    ],
)
def test_partition_that_was_filled_outside_the_table_is_reported(own_db, steps):
    recorded(own_db, PARTITIONED)
    own_db.execute(steps)
    own_db.maintain()
    assert "may have been attached with rows" in reports(own_db)[0]
