"""The upgrade converts the tables that release 0.7.0 has recorded."""

# ruff: noqa: S608 - the statements are composed of constants

import secrets
from concurrent.futures import ThreadPoolExecutor

import pytest

from outbox.errors import SchemaError
from outbox.postgres import schema
from tests.outbox.recorded_tables.database import PRODUCTS, connect, saved
from tests.outbox.recorded_tables.test_conversion import HEALTHY, create, install_release, written_events
from tests.outbox.recorded_tables.test_renewal import BODY, RENAME
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

RELEASED_REVISION = "outbox_0018"


@pytest.fixture
def db(empty_database_url):
    install_release(empty_database_url, RELEASED_REVISION)
    with connect(empty_database_url, autocommit=True) as db:
        yield db


def test_events_keep_their_bytes(db):
    for topic, case in HEALTHY.items():
        create(db, topic, case, db.info.user)
    before = {topic: written_events(db, topic, case) for topic, case in HEALTHY.items()}
    schema.upgrade(db.url, "outbox")
    assert {topic: written_events(db, topic, case) for topic, case in HEALTHY.items()} == before
    assert db.problems(HEALTHY) == []


def test_converted_function_equals_a_new_one_and_an_earlier_report_makes_copies_resync(db):
    db.execute(PRODUCTS)
    db.record()
    db.execute("INSERT INTO products VALUES (1, 1); ALTER TABLE products ALTER cents TYPE bigint")
    db.execute("UPDATE products SET cents = 2")
    schema.upgrade(db.url, "outbox")
    converted = db.value(BODY)
    assert db.value("SELECT changed FROM outbox_recordings WHERE stale IS NOT NULL") > 0
    db.record()
    assert db.value(BODY) == converted


def test_write_that_overlaps_the_upgrade_neither_delays_it_nor_fails(db):
    """The write has entered the earlier trigger function, and will try to renew it."""
    db.execute(f"{PRODUCTS}; INSERT INTO products VALUES (1, 1)")
    db.record()
    db.execute(RENAME)
    db.execute("ALTER TABLE outbox ADD CHECK (pg_advisory_xact_lock_shared(7) IS NOT NULL)")
    with connect(db.url, autocommit=True) as writer, ThreadPoolExecutor(1) as pool:
        db.execute("SELECT pg_advisory_lock(7)")
        write = pool.submit(writer.execute, "UPDATE products SET price = 2")
        try:
            eventually(db.is_blocking)
            schema.upgrade(db.url, "outbox", wait_seconds=0)
            converted = db.value(BODY)
        finally:
            db.execute("SELECT pg_advisory_unlock(7)")
        write.result()
    assert db.take_events() == [saved(1, 2)]
    assert db.value(BODY) == converted


def test_upgrade_waits_for_a_write_that_has_renewed_the_function(db):
    """Its role cannot write to outbox_recordings, whose lock would have the same effect."""
    owner = f"owner_{secrets.token_hex(4)}"
    db.execute(f"CREATE ROLE {owner}; GRANT ALL ON SCHEMA public TO {owner}; GRANT ALL ON outbox TO {owner}")
    db.execute(f"SET ROLE {owner}; {PRODUCTS}")
    db.record()
    db.execute(f"{RENAME}; RESET ROLE")
    with connect(db.url) as writer, ThreadPoolExecutor(1) as pool:
        writer.execute("INSERT INTO products VALUES (1, 1)")
        upgrade = pool.submit(schema.upgrade, db.url, "outbox")
        try:
            eventually(writer.is_blocking, poll_seconds=0.005)
        finally:
            writer.commit()
        upgrade.result()
    assert "_outbox_digest" in db.value(BODY)


def test_record_rows_asks_for_the_migration(db):
    db.execute(PRODUCTS)
    db.record()
    with pytest.raises(SchemaError, match="outbox migrate"):
        db.record_rows()


def test_relay_with_the_earlier_privileges_can_note_a_migration(db):
    relay, monitor = (f"{name}_{secrets.token_hex(4)}" for name in ("relay", "monitor"))
    db.execute(f"""
        CREATE ROLE {relay};
        CREATE ROLE {monitor};
        GRANT SELECT ON outbox_recordings, outbox_batch TO {relay}, {monitor};
        GRANT INSERT ON outbox_batch TO {relay};
        {PRODUCTS};
        INSERT INTO products VALUES (1, 1)
    """)
    db.record()
    schema.upgrade(db.url, "outbox")
    assert not db.value("SELECT has_table_privilege(%s, 'outbox_recordings', 'UPDATE')", (monitor,))
    db.execute(f"ALTER TABLE products ALTER cents TYPE bigint; SET ROLE {relay}")
    db.maintain()
    assert db.value("SELECT changed FROM outbox_recordings") > 0
