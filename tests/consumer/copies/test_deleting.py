"""A copy loses a row only to an event, or to a complete snapshot that a person has asked for."""

# ruff: noqa: S608 - the tests choose every interpolated name

import pytest

from consumer.operations.resync import Unfinished
from outbox.transport.copies import Differences
from tests.outbox.recorded_tables.database import PARTITIONED, connect
from tests.support.copies import copying

pytestmark = pytest.mark.long


def _ids(services):
    return [row for (row,) in services.store.execute("SELECT id FROM prices ORDER BY id")]


def test_automatic_run_reports_other_rows_and_leaves_them_to_the_command(services):
    services.create()
    services.store.execute("INSERT INTO prices VALUES (2, 0, 'stale'), (8, 0, 'ours'), (9, 0, 'ours')")
    services.start()
    assert services.summary().last.differences == Differences(missing=2, different=1, kept=2)

    services.catalog.record_rows()
    assert services.until_compared("record-rows").differences.kept == 2
    assert _ids(services) == [1, 2, 3, 8, 9]

    assert services.resync() == Differences(extra=2)
    assert not services.differing()


@pytest.mark.parametrize("dropped", ["low", "low, high"])
def test_record_rows_removes_the_rows_of_a_dropped_partition(services, dropped):
    services.catalog.execute(f"{PARTITIONED}; INSERT INTO products VALUES (1, 1), (11, 11)")
    services.catalog.record()
    services.store.execute("CREATE TABLE prices (id int PRIMARY KEY, cents int)")
    services.start()
    services.catalog.execute(f"DROP TABLE {dropped}")
    services.catalog.record_rows()
    assert services.until_compared("record-rows").differences.extra == len(dropped.split())
    assert not services.differing("id, cents")


def test_fill_that_deletes_rows_logs_their_number(services, caplog):
    caplog.set_level("INFO")
    services.create(columns=["cents"])
    worker = services.start()
    filled = services.summary().last
    services.stop(worker)
    services.store.execute("INSERT INTO prices VALUES (9)")
    services.catalog.record(columns=["cents", "name"])
    services.catalog.record_rows()
    services.run_for(30, 10)
    services.worker()
    assert services.until_compared(after=filled.finished_at).differences.extra == 1
    assert "1 extra" in caplog.text


def test_late_event_does_not_bring_back_a_row_that_the_source_has_lost(services):
    services.create()
    worker = services.start()
    services.loops.remove(worker)
    services.catalog.execute("INSERT INTO products VALUES (4)")
    services.write_unrecorded("DELETE FROM products WHERE id = 4")
    assert services.resync() == Differences()
    services.loops.append(worker)
    services.until(lambda: services.store.value("SELECT count(*) FROM processed_messages"))
    assert _ids(services) == [1, 2, 3]


def test_copy_that_is_only_behind_raises_no_alarm(services):
    services.create()
    services.loops.remove(services.start())
    services.catalog.execute("""
        INSERT INTO products VALUES (4); UPDATE products SET cents = 0 WHERE id = 1; DELETE FROM products WHERE id = 2
    """)
    assert services.resync() == Differences(behind=3)
    assert not services.differing()


def test_interrupted_command_gives_no_verdict_and_a_worker_deletes_nothing_for_it(services, monkeypatch):
    monkeypatch.setattr("consumer.copies.resync._MAX_ROWS", 1)
    services.create()
    services.start()
    filled = services.summary().last
    services.write_unrecorded("DELETE FROM products WHERE id = 1")
    steps = services.resync_steps()
    next(step for step in steps if step.position == 1)
    assert services.summary().last == filled
    steps.close()
    assert services.until_compared("command").differences == Differences(kept=1)
    assert _ids(services) == [1, 2, 3]


def test_resync_that_has_outlived_its_versions_starts_again(services, monkeypatch):
    monkeypatch.setattr("consumer.copies.resync._MAX_ROWS", 1)
    services.create()
    services.start()
    services.catalog.record_rows()
    services.until(lambda: (resync := services.states()[0].resync) and resync.position == 2)
    assert services.states()[0].resync.may_delete
    services.store.execute("TRUNCATE entity_versions; UPDATE consumer_copies SET begun_at = now() - interval '2 days'")
    services.run_for(1)
    services.expire_claims()
    assert services.until_compared("record-rows").differences.wrong == 0
    assert _ids(services) == [1, 2, 3]


def test_several_outboxes_fill_the_copy_and_delete_nothing(services, migrated_databases):
    services.create()
    services.store.execute("INSERT INTO prices VALUES (99)")
    with connect(migrated_databases("outbox"), autocommit=True) as shard:
        shard.execute(
            "CREATE TABLE products (id int PRIMARY KEY, cents int, name text); INSERT INTO products VALUES (7)"
        )
        shard.record(columns=["cents", "name"])
        services.relay(database_url=shard.url, name="west")
        services.start()
        services.until(lambda: [each.is_filled for each in services.summaries()] == [True, True])
        outcomes = [step for step in services.resync_steps() if step.is_swept]
    assert [(each.outboxes, each.differences) for each in outcomes] == 2 * [(["", "west"], Differences())]
    assert _ids(services) == [1, 2, 3, 7, 99]


def test_row_that_cannot_be_stored_is_kept_and_holds_up_no_other(services):
    services.create(rows=20, copy_shape="(id int PRIMARY KEY, cents int CHECK (cents < 5000), name text)")
    services.start()
    services.write_unrecorded(
        "UPDATE products SET cents = 9999 WHERE id = 5; UPDATE products SET cents = 0 WHERE id > 5"
    )
    assert services.resync() == Differences(different=15, rejected=1, rejected_key="5")
    assert services.store.value("SELECT cents FROM prices WHERE id = 5") == 500

    services.store.execute("ALTER TABLE prices DROP CONSTRAINT prices_cents_check")
    services.store.execute("UPDATE consumer_copies SET compared_at = compared_at - interval '10 s'")
    assert services.until_compared("retry").differences == Differences(different=1)


@pytest.mark.parametrize("driver", [None, "psycopg2"])
def test_extra_row_whose_deletion_fails_at_commit_is_reported(services, driver):
    engine = driver and services.engine(driver)
    services.create()
    services.start()
    services.store.execute("""
        CREATE TABLE orders (product int REFERENCES prices DEFERRABLE INITIALLY DEFERRED); INSERT INTO orders VALUES (2)
    """)
    services.write_unrecorded("DELETE FROM products")
    assert services.resync(copying(database=engine)) == Differences(extra=2, rejected=1, rejected_key="2")
    assert _ids(services) == [2]


def test_resync_starts_again_without_deleting_if_the_keys_change_their_text(services):
    shape = "(shop int, id int, name text, PRIMARY KEY (shop, id))"
    services.create(shape=shape, columns=["name"])
    services.start()
    steps = services.resync_steps()
    next(step for step in steps if step.position == 3)
    services.store.execute("ALTER TABLE prices ALTER shop TYPE text")
    with pytest.raises(Unfinished, match="primary key has changed"):
        list(steps)
    assert services.until_compared("fill", after=services.summary().last.finished_at).differences == Differences()
    assert not services.differing("shop, id, name")
