"""The rows of a dropped partition leave the copy, unless its extra rows can have another origin."""

import pytest

from consumer.copies.phases import Phase
from outbox.diagnostics.judge.copies import copy_problems
from outbox.operations.admin import new_epoch
from outbox.transport.copies import Differences
from outbox.transport.reports import ConsumerStatus
from tests.support import loop_clock

pytestmark = pytest.mark.long


@pytest.fixture
def services(services):
    services.catalog.execute("""
        CREATE TABLE products (id int PRIMARY KEY, cents int, name text) PARTITION BY LIST (id);
        CREATE TABLE first PARTITION OF products FOR VALUES IN (1);
        CREATE TABLE second PARTITION OF products FOR VALUES IN (2);
        CREATE TABLE third PARTITION OF products FOR VALUES IN (3);
        CREATE TABLE unused PARTITION OF products FOR VALUES IN (4);
        INSERT INTO products VALUES (1), (2), (3)
    """)
    services.store.execute("CREATE TABLE prices (id int PRIMARY KEY, cents int, name text)")
    services.catalog.record(columns=["cents", "name"])
    return services


def until(services, condition):
    """Let the clock run, because the relay polls the catalog."""

    def holds():
        loop_clock.advance(1)
        return condition()

    return services.until(holds)


def migrate(services, statement):
    """Return the differences of the resync that a migration causes."""
    services.catalog.execute(statement)
    services.catalog.maintain()
    return until_covered(services)


def until_covered(services):
    changed = services.catalog.value("SELECT changed FROM outbox_recordings")
    assert changed != services.summary().last.changed
    until(services, lambda: services.summary().last.changed == changed)
    return services.summary().last.differences


def ids(services):
    return services.store.value("SELECT ARRAY(SELECT id FROM prices ORDER BY id)")


def open_epoch(services):
    relay = services.loops[0]
    services.stop(relay)
    new_epoch(relay._context.settings)
    services.relay()


def test_rows_leave_with_each_partition_even_after_their_versions_have_expired(services):
    services.start()
    services.store.execute("DELETE FROM entity_versions")
    assert migrate(services, "DROP TABLE first") == Differences(extra=1)
    assert migrate(services, "DROP TABLE second, third") == Differences(extra=2)
    assert ids(services) == []


def test_rows_of_a_detached_partition_return_when_it_is_attached(services):
    services.start()
    assert migrate(services, "ALTER TABLE products DETACH PARTITION first") == Differences(extra=1)
    services.catalog.execute("ALTER TABLE products ATTACH PARTITION first FOR VALUES IN (1)")
    until(services, lambda: ids(services) == [1, 2, 3])


def test_table_that_had_rows_of_its_own_keeps_every_row(services):
    services.store.execute("INSERT INTO prices VALUES (9)")
    services.start()
    assert migrate(services, "DROP TABLE first") == Differences(kept=2)

    assert services.resync() == Differences(extra=2)
    assert migrate(services, "DROP TABLE second") == Differences(extra=1)


def test_table_that_was_replaced_keeps_every_row(services):
    services.stop(services.start())
    services.store.execute("""
        CREATE TABLE other (LIKE prices INCLUDING ALL); INSERT INTO other VALUES (9);
        DROP TABLE prices; ALTER TABLE other RENAME TO prices
    """)
    services.catalog.execute("DROP TABLE first")
    services.catalog.maintain()
    services.run_for(30, 5)
    services.worker()
    assert until_covered(services) == Differences(missing=2, kept=1)


def test_shared_table_keeps_every_row_and_is_an_error(services):
    services.start()
    services.store.execute("""
        INSERT INTO consumer_copies (consumer, topic, outbox, fit)
        SELECT 'outlet', 'offers', '', fit FROM consumer_copies
    """)
    assert migrate(services, "DROP TABLE first") == Differences()
    assert ids(services) == [1, 2, 3]
    [problem] = copy_problems(ConsumerStatus("store", [], copies=services.summaries()))
    assert problem.level == "error"


def test_upkeep_deletes_nothing_and_the_row_that_it_finds_survives_a_later_drop(services):
    services.start()
    services.store.execute("INSERT INTO prices VALUES (9)")
    assert migrate(services, "DROP TABLE unused") == Differences(kept=1)
    assert migrate(services, "DROP TABLE first") == Differences(kept=2)
    assert ids(services) == [1, 2, 3, 9]


def test_drop_that_coincides_with_a_failover_deletes_nothing(services):
    services.stop(services.start())
    services.write_unrecorded("DELETE FROM products WHERE id = 3")
    services.catalog.execute("DROP TABLE first")
    services.catalog.maintain()
    open_epoch(services)
    services.run_for(30, 5)
    services.worker()
    assert until_covered(services) == Differences(kept=2)


def test_worker_that_takes_over_deletes_the_rows(services, monkeypatch):
    monkeypatch.setattr("consumer.copies.resync._MAX_ROWS", 1)
    worker = services.start()
    services.catalog.execute("DROP TABLE third")
    until(services, lambda: (resync := services.states()[0].resync) and resync.phase is Phase.SWEEPING)
    services.loops.remove(worker)
    services.expire_claims()
    services.worker()
    assert until_covered(services) == Differences(extra=1)


#: Each ends with the source as a backup had it, without its third row. The outbox stays, so no epoch begins.
RESTORES = {
    "rows": """
        ALTER TABLE products DISABLE TRIGGER ALL;
        DELETE FROM products; INSERT INTO products VALUES (1), (2);
        ALTER TABLE products ENABLE TRIGGER ALL""",
    "table": """
        DROP TABLE products;
        CREATE TABLE products (id int PRIMARY KEY, cents int, name text) PARTITION BY LIST (id);
        CREATE TABLE first PARTITION OF products FOR VALUES IN (1);
        CREATE TABLE second PARTITION OF products FOR VALUES IN (2);
        INSERT INTO products VALUES (1), (2);
        SELECT outbox_record_changes('products', 'products', 'product', ARRAY['cents', 'name'])""",
}


@pytest.mark.parametrize("restore", RESTORES.values(), ids=RESTORES)
def test_row_that_a_restore_of_the_table_has_lost_is_kept(services, restore):
    services.start()
    assert migrate(services, restore) == Differences(kept=1)
    [problem] = copy_problems(ConsumerStatus("store", [], copies=services.summaries()))
    assert problem.level == "error"

    assert services.resync() == Differences(extra=1)
    assert migrate(services, "DROP TABLE first") == Differences(extra=1)


def test_restore_is_not_forgotten_after_a_later_call_and_drop(services):
    services.stop(services.start())
    services.catalog.execute(RESTORES["rows"])
    services.catalog.record(columns=["cents", "name"])
    services.catalog.execute("DROP TABLE first")
    services.catalog.maintain()
    services.run_for(30, 5)
    services.worker()
    assert until_covered(services) == Differences(kept=2)


def test_restore_stops_the_deletions_of_a_resync_that_has_begun(services):
    worker = services.start()
    services.catalog.execute("DROP TABLE first")
    until(services, lambda: services.states()[0].resync)
    services.loops.remove(worker)
    services.catalog.execute(RESTORES["rows"].replace("(1), ", ""))
    services.catalog.maintain()
    services.run_for(30, 5)
    services.catalog.execute("DELETE FROM outbox_snapshots")
    services.expire_claims()
    services.worker()
    until_covered(services)
    assert ids(services) == [1, 2, 3]


def test_repeated_call_does_not_keep_the_rows_of_a_dropped_partition(services):
    services.start()
    services.catalog.record(columns=["cents", "name"])
    assert migrate(services, "DROP TABLE first") == Differences(extra=1)
