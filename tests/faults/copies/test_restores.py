"""A kept copy after either database was restored from a dump, and after its versions have expired."""

from types import SimpleNamespace

import psycopg
import pytest

from outbox import Event, record
from outbox.errors import DatabaseUnavailable, StaleConsumer
from outbox.transport.copies import Differences
from tests.faults.recorded.services import client_programs
from tests.faults.test_restore_in_place import SingleDatabase
from tests.support.copies import copying
from tests.support.restore import expire_lease
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

CHANGES = (
    "INSERT INTO products VALUES (99); UPDATE products SET cents = 0 WHERE id = 1; DELETE FROM products WHERE id = 2"
)
RECORDED_AS_LOST = "SELECT count(*) FROM processed_messages WHERE consumer = 'lost:store'"
#: A running worker reports the restore with these errors, which `Worker.run` retries.
RETRIED = (DatabaseUnavailable, StaleConsumer)


def back_up(database, folder):
    backup = SingleDatabase(SimpleNamespace(database_url=database.url), client_programs(database), folder)
    backup.back_up()
    return backup


def restore_rows(database, backup):
    """Keep the tables, as a physical restore does. An automatic resync would delete nothing from a new table."""
    tables = database.value("SELECT string_agg(tablename, ', ') FROM pg_tables WHERE schemaname = 'public'")
    database.execute(f"TRUNCATE {tables}")
    backup.run("pg_restore", "--data-only", "--dbname", database.url, backup.dump, check=True)


def test_copy_follows_a_producer_that_has_lost_commits(services, tmp_path):
    services.create()
    services.start()
    services.catalog.execute("UPDATE products SET name = 'backed up'")
    services.until_equal()
    backup = back_up(services.catalog, tmp_path)
    services.catalog.execute(CHANGES)
    services.until_equal()

    services.stop(services.loops[0])
    lost = services.catalog.value("SELECT max(version) FROM outbox")
    backup.restore()
    # Versions follow the clock to within a second, so a quicker restore would reuse the lost ones.
    eventually(lambda: services.catalog.value("SELECT date_part('epoch', now()) - 1") > lost / 1e6)
    expire_lease(services)
    services.relay()
    assert services.until_compared("restore").differences == Differences(missing=1, different=1, kept=1)
    assert services.differing() == {("(99,,)",)}
    services.until(lambda: services.store.value(RECORDED_AS_LOST))
    assert services.store.value("SELECT count(*) FROM dead_letters") == 0

    # These events must not be taken for older than those that were lost.
    services.catalog.execute("UPDATE products SET cents = 7; INSERT INTO products VALUES (99, 7)")
    services.until_equal()
    assert services.resync() == Differences()


@pytest.mark.parametrize(("has_second_outbox", "types"), [(False, "noted"), (True, "noted product.saved")])
def test_lost_event_is_dead_lettered_if_no_resync_covers_it(services, tmp_path, has_second_outbox, types):
    consumer = copying()
    consumer.on("noted")(lambda event, session: None)
    services.create()
    services.start(consumer)
    services.catalog.execute("UPDATE products SET name = 'backed up'")
    services.until_equal()
    backup = back_up(services.catalog, tmp_path)
    with psycopg.connect(services.catalog.url) as connection:
        record(connection, Event(topic="products", type="noted", payload={}))
    services.catalog.execute("INSERT INTO products VALUES (99)")
    services.until_equal()
    if has_second_outbox:
        services.store.execute("INSERT INTO consumer_outboxes VALUES ('store', 'products', 'eu', 1)")

    services.stop(services.loops[0])
    backup.restore()
    expire_lease(services)
    services.relay()
    services.until(lambda: services.store.value(RECORDED_AS_LOST))
    letters = "SELECT string_agg(type, ' ' ORDER BY type) FROM dead_letters WHERE reason = 'lost_applied'"
    assert services.store.value(letters) == types


def test_restored_consumer_catches_up_with_the_source(services, tmp_path):
    services.create()
    services.start(takeover_seconds=0.2)
    backup = back_up(services.store, tmp_path)
    services.catalog.execute(CHANGES)
    services.until_equal()

    backup.restore()
    assert len(services.differing()) == 4
    services.until(lambda: not services.differing(), ignoring=RETRIED)
    assert services.resync() == Differences()


@pytest.mark.parametrize("is_snapshot_lost", [False, True])
def test_consumer_that_is_restored_during_a_resync_repeats_the_lost_steps(
    services, small_steps, tmp_path, is_snapshot_lost
):
    def has_passed(position):
        resync = services.states()[0].resync
        return resync and resync.position > position and resync

    services.create(rows=0)
    services.start(takeover_seconds=0.2)
    services.catalog.record_rows()
    services.until_compared("record-rows")
    services.write_unrecorded("INSERT INTO products SELECT generate_series(1, 40)")
    services.store.execute("INSERT INTO prices SELECT generate_series(1, 50)")
    earlier = services.summary().last
    services.catalog.execute("UPDATE outbox_recordings SET repaired = _outbox_next_version()")
    assert services.until(lambda: has_passed(0)).may_delete
    backup = back_up(services.store, tmp_path)
    services.until(lambda: has_passed(20))

    restore_rows(services.store, backup)
    services.expire_claims()
    if is_snapshot_lost:
        services.catalog.execute("DELETE FROM outbox_snapshots")
    services.until(lambda: services.summary().last != earlier, ignoring=RETRIED)
    assert services.summary().last.differences == Differences(extra=10)
    assert not services.differing()


def test_copy_whose_versions_have_expired_is_compared_exactly(services):
    """A version expires only after the outbox has dropped the key's events."""
    services.create(rows=6)
    services.start()
    services.catalog.execute(CHANGES)
    services.until_equal()
    services.catalog.execute("DELETE FROM outbox")
    services.store.execute("DELETE FROM entity_versions")
    assert services.resync() == Differences()

    services.store.execute("""
        DELETE FROM entity_versions;
        DELETE FROM prices WHERE id = 3; UPDATE prices SET cents = 0 WHERE id = 4; INSERT INTO prices VALUES (2)
    """)
    assert services.resync() == Differences(missing=1, extra=1, different=1)
    assert not services.differing()
