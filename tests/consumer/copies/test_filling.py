"""A kept copy fills itself, follows its source, and fills a column that it gains."""

import logging
from concurrent.futures import ThreadPoolExecutor

import pytest

from consumer import Consumer
from outbox.transport.copies import Differences
from tests.support import loop_clock
from tests.support.copies import Services, copying
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


def test_copy_fills_itself_follows_changes_and_is_repaired(services):
    services.create(rows=20)
    services.start()
    assert not services.differing()
    assert services.summary().is_filled

    services.catalog.execute("UPDATE products SET cents = 1 WHERE id < 5; DELETE FROM products WHERE id > 18")
    services.until_equal()
    assert services.resync() == Differences()

    services.write_unrecorded("DELETE FROM products WHERE id < 3; INSERT INTO products VALUES (30)")
    services.store.execute("UPDATE prices SET name = 'edited' WHERE id IN (7, 8, 9)")
    assert services.resync() == Differences(missing=1, extra=2, different=3)
    assert not services.differing()


def test_empty_source_counts_as_filled(services):
    services.create(rows=0)
    services.start()
    assert services.summary().last.differences == Differences()


def test_snapshot_of_many_pages_arrives_whole(services, monkeypatch):
    monkeypatch.setattr("outbox.store.snapshots._PAGE_BYTES", 300)
    monkeypatch.setattr("consumer.copies.resync._MAX_ROWS", 4)
    services.create(rows=50)
    services.start()
    assert services.catalog.value("SELECT count(*) FROM outbox_snapshots") > 5
    assert services.summary().last.differences == Differences(missing=50)
    assert not services.differing()


def test_worker_waits_for_a_recording_that_starts_later(services):
    services.create()
    services.catalog.execute("SELECT outbox_stop_recording('products')")
    services.relay()
    services.worker()
    services.run_for(20)
    assert not services.summary().is_described

    services.catalog.record(columns=["cents", "name"])
    services.until_compared()
    assert not services.differing()


def test_filled_copy_asks_for_no_other_snapshot(services):
    services.create()
    worker = services.start()
    first = services.summary().last
    services.stop(worker)
    services.worker()
    services.catalog.execute("UPDATE products SET cents = 1")
    services.run_for(120, step_seconds=5)
    assert services.summary().last == first
    assert services.catalog.value("SELECT count(DISTINCT floor) FROM outbox_snapshots") == 1


def test_fill_records_no_event_and_leaves_other_consumers_alone(services):
    services.create()
    seen = []
    audit = Consumer("audit", topics=["products"], start="earliest")
    audit.on("*")(seen.append)
    services.worker(audit)
    services.start()
    services.resync()
    assert not seen
    assert services.catalog.value("SELECT count(*) FROM outbox") == 0
    assert services.store.value("SELECT count(*) FROM processed_messages") == 0


def test_column_that_a_migration_adds_is_filled_while_the_worker_runs(services):
    services.create(copy_shape="(id int PRIMARY KEY, cents int)")
    services.start()
    services.store.execute("ALTER TABLE prices ADD name text")
    services.until_equal()


def test_column_that_is_dropped_and_added_again_is_filled(services):
    services.create()
    services.start()
    services.store.execute("ALTER TABLE prices DROP name, ADD name text")
    services.until_equal()


def test_field_that_does_not_arrive_is_reported_and_filled_once_it_is_listed(services, caplog):
    services.create(columns=["cents"])
    services.start()
    assert services.summary().absent == ["name"]
    [warning] = [each for each in caplog.records if getattr(each, "action", None) == "copy_fields_absent"]
    assert (warning.levelno, "name" in warning.getMessage()) == (logging.WARNING, True)

    services.catalog.record(columns=["cents", "name"])
    services.until_equal()
    assert services.summary().absent == []


def test_dropped_field_leaves_a_required_column_alone(services):
    services.create(copy_shape="(id int PRIMARY KEY, cents int, name text NOT NULL)")
    services.start()
    services.catalog.execute("ALTER TABLE products DROP name; UPDATE products SET cents = 7")
    services.until_equal("id, cents")
    services.until(lambda: services.summary().absent == ["name"])
    assert services.store.value("SELECT name FROM prices WHERE id = 2") == "p2"
    assert services.resync() == Differences()


def test_list_selects_and_renames_and_other_columns_keep_their_values(services):
    services.create(copy_shape="(product int PRIMARY KEY, price int, name text DEFAULT 'ours')")
    consumer = copying(columns=["cents AS price"])
    services.start(consumer)
    services.store.execute("UPDATE prices SET name = 'edited' WHERE product = 1")
    services.catalog.execute("UPDATE products SET cents = 5")
    services.until(lambda: services.store.value("SELECT max(price) FROM prices") == 5)
    assert services.resync(consumer) == Differences()
    assert sorted(services.store.execute("TABLE prices")) == [(1, 5, "edited"), (2, 5, "ours"), (3, 5, "ours")]
    assert services.summary().absent == []


def test_column_that_an_outdated_worker_has_left_out_is_filled_again(services):
    services.create()
    current = services.start()
    services.loops.remove(current)
    outdated = services.worker(copying(columns=["cents"]))
    services.catalog.execute("UPDATE products SET cents = 1, name = 'new'")
    services.until_equal("id, cents")
    services.stop(outdated)
    services.loops.append(current)
    services.until_equal()


def test_copy_that_was_not_kept_for_a_while_is_filled_again(services):
    services.create()
    services.stop(services.start())
    ignoring = Consumer("store", topics=["products"])
    ignoring.ignore("product.saved", "product.deleted")
    worker = services.worker(ignoring)
    services.catalog.execute("UPDATE products SET cents = 1")
    services.run_for(3)
    services.stop(worker)
    assert services.differing()
    services.worker()
    services.until_equal()


def test_events_that_preceded_the_first_start_are_not_reported_as_skipped(services):
    services.create()
    services.relay(stream_keep_seconds=0)
    audit = Consumer("audit", topics=["products"])
    audit.ignore("product.saved")
    services.worker(audit)
    services.catalog.execute("UPDATE products SET cents = 1")
    services.run_for(2)
    services.catalog.execute("UPDATE products SET cents = 2")
    services.until(lambda: services.redis.xlen(f"{services.prefix}{{products}}") == 0)
    services.worker()
    services.until_compared()
    services.run_for(10)
    assert not services.differing()
    assert services.store.value("SELECT count(*) FROM consumer_gaps WHERE consumer = 'store'") == 0


def test_events_drain_while_redis_is_too_full_for_a_request(migrated_databases, own_valkey, caplog):
    with Services(migrated_databases("outbox"), migrated_databases("consumer"), own_valkey().url) as services:
        services.create()
        services.catalog.execute("UPDATE products SET cents = 1 WHERE id = 1")
        worker = services.start()
        services.catalog.execute("UPDATE products SET cents = 2 WHERE id = 1")
        relay = services.loops.pop(0)
        relay.run_once()
        services.store.execute("DELETE FROM consumer_copies")
        services.redis.config_set("maxmemory", 1)
        loop_clock.advance(20)
        worker.run_once()
        assert services.summary().progress.is_stalled
        assert "maxmemory" in caplog.text
        assert "maxmemory" not in services.summary().progress.delay
        services.until(lambda: services.store.value("SELECT cents FROM prices WHERE id = 1") == 2)
        services.redis.config_set("maxmemory", 0)
        services.loops.append(relay)
        services.until_compared()


def test_paused_consumer_leaves_its_copy_alone(services):
    services.create()
    services.store.execute("INSERT INTO consumer_pauses (consumer) VALUES ('store')")
    services.relay()
    services.worker()
    services.run_for(20)
    assert services.store.value("SELECT count(*) FROM prices") == 0
    services.store.execute("DELETE FROM consumer_pauses")
    services.until_equal()


def test_event_that_commits_during_a_page_is_neither_overwritten_nor_rejected(services):
    services.create()
    event = services.connect(services.store.url)
    event.execute("""
        INSERT INTO entity_versions VALUES ('store', 'products', '*', '2', 2 ^ 61);
        INSERT INTO prices VALUES (2, 0, 'newer')
    """)

    def commit_when_awaited():
        waiting = "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"
        eventually(lambda: event.execute(waiting).rowcount)
        event.commit()

    with ThreadPoolExecutor(1) as pool:
        committed = pool.submit(commit_when_awaited)
        services.start()
        committed.result()
    assert services.summary().last.differences == Differences(missing=2)
    assert services.store.value("SELECT name FROM prices WHERE id = 2") == "newer"


def test_locked_copy_delays_its_fill_without_an_alarm(services):
    services.create()
    migration = services.connect(services.store.url)
    migration.execute("LOCK prices")
    services.relay()
    services.worker()
    progress = services.until(lambda: (each := services.summary().progress) and "locked" in (each.delay or "") and each)
    assert not progress.is_stalled
    migration.commit()
    services.until_equal()
