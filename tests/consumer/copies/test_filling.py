"""A kept copy fills itself, follows its source, and fills a column that it gains."""

import logging
from concurrent.futures import ThreadPoolExecutor

import pytest

from consumer import Consumer
from outbox.diagnostics.judge.copies import copy_problems
from outbox.transport.copies import Differences
from outbox.transport.reports import ConsumerStatus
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


def test_dropped_field_leaves_a_required_column_alone_and_is_an_error(services):
    services.create(copy_shape="(id int PRIMARY KEY, cents int, name text NOT NULL)")
    services.start()
    services.catalog.execute("ALTER TABLE products DROP name")
    assert "publishes no field for name" in services.until(lambda: services.summary().mismatch)
    services.catalog.execute("UPDATE products SET cents = 7")
    services.until_equal("id, cents")
    assert services.store.value("SELECT name FROM prices WHERE id = 2") == "p2"

    services.store.execute("ALTER TABLE prices ALTER name DROP NOT NULL")
    assert services.resync() == Differences()
    assert (services.summary().absent, services.summary().mismatch) == (["name"], None)


def test_field_that_is_listed_again_is_filled_again(services):
    services.create()
    services.start()
    services.catalog.record(columns=["cents"])
    services.catalog.execute("UPDATE products SET name = 'new'")
    services.catalog.record(columns=["cents", "name"])
    services.until_equal()


@pytest.mark.parametrize(
    ("source_key", "copy_columns"),
    [
        ("product_id", "id serial PRIMARY KEY, product_id int"),
        ("id, product_id", "id int, product_id int, PRIMARY KEY (product_id, id)"),
    ],
    ids=["surrogate", "reordered"],
)
def test_copy_with_another_key_is_not_written(services, source_key, copy_columns):
    services.create(
        0, f"(id int, product_id int, cents int, PRIMARY KEY ({source_key}))", f"({copy_columns}, cents int)", ["cents"]
    )
    services.relay()
    services.worker()
    assert f"but the source's is ({source_key})" in services.until(lambda: services.summary().mismatch)
    services.catalog.execute("INSERT INTO products VALUES (1, 2, 3)")
    services.until(lambda: services.store.value("SELECT count(*) FROM message_failures"))
    assert services.store.value("SELECT count(*) FROM prices") == 0


def test_rejected_rows_are_reported_before_the_resync_ends(services):
    services.create(rows=20, copy_shape="(id int PRIMARY KEY, cents int CHECK (cents < 0), name text)")
    services.relay()
    services.worker()
    summary = services.until(lambda: (each := services.summary()).progress and each.progress.done and each)
    [problem] = copy_problems(ConsumerStatus("store", ["products"], copies=[summary]))
    assert (summary.last, problem.level) == (None, "error")


def test_slow_trigger_and_a_statement_timeout_only_make_the_steps_smaller(services):
    services.create(rows=40)
    services.store.execute(f"""
        CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.015); RETURN NEW; END';
        CREATE TRIGGER slow BEFORE INSERT ON prices FOR EACH ROW EXECUTE FUNCTION slow();
        ALTER DATABASE {services.store.info.dbname} SET statement_timeout = '500ms'
    """)
    services.start()
    assert services.summary().last.differences == Differences(missing=40)


def test_scan_that_keeps_failing_stays_reported(services):
    services.create()
    services.catalog.execute("ALTER TABLE outbox_snapshots ADD CONSTRAINT refusing CHECK (false)")
    services.relay()
    services.worker()
    services.until(lambda: (progress := services.summary().progress) and progress.is_stalled)
    for _ in range(40):
        services.run_for(1)
        assert services.summary().progress.is_stalled
    services.catalog.execute("ALTER TABLE outbox_snapshots DROP CONSTRAINT refusing")
    services.until_equal()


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


@pytest.mark.parametrize("has_handler", [False, True])
def test_skipped_events_are_reported_only_if_a_handler_may_need_them(services, has_handler):
    services.create()
    services.relay(stream_keep_seconds=0)
    audit = Consumer("audit", topics=["products"])
    audit.ignore("product.saved")
    services.worker(audit)
    services.catalog.execute("UPDATE products SET cents = 1")
    services.run_for(2)
    services.catalog.execute("UPDATE products SET cents = 2")
    services.until(lambda: services.redis.xlen(f"{services.prefix}{{products}}") == 0)
    consumer = copying()
    if has_handler:
        consumer.on("product.recalled")(lambda event: None)
    services.worker(consumer)
    services.until_compared()
    services.run_for(10)
    assert not services.differing()
    assert services.store.value("SELECT count(*) FROM consumer_gaps WHERE consumer = 'store'") == has_handler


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


def test_worker_that_stops_releases_its_resync_to_the_next(services):
    services.create()
    worker = services.worker()
    services.relay()
    writer = services.connect(services.catalog.url)
    writer.execute("UPDATE products SET cents = 0 WHERE id = 1")  # keeps the fill waiting
    services.until(lambda: any(state.is_claimed for state in services.states()))
    services.stop(worker)
    assert not any(state.is_claimed for state in services.states())
    writer.commit()
    services.worker()
    services.until_compared()
    assert not services.differing()


def test_resync_in_progress_writes_nothing_once_the_source_has_another_key(services):
    services.create()
    relay = services.relay()
    services.step()
    services.stop(relay)
    services.worker()
    services.until(lambda: any(state.is_claimed for state in services.states()))
    services.catalog.execute("""
        SELECT outbox_stop_recording('products');
        ALTER TABLE products DROP CONSTRAINT products_pkey, ADD PRIMARY KEY (cents)
    """)
    services.catalog.record(columns=["id", "name"])
    services.store.execute("ALTER TABLE prices ADD CONSTRAINT waiting CHECK (pg_advisory_xact_lock(1) IS NOT NULL)")
    lock = services.connect(services.store.url)
    lock.execute("SELECT pg_advisory_xact_lock(1)")  # until the worker has seen the new description
    services.relay()

    def has_mismatch():
        loop_clock.advance(1)
        return services.states()[0].fit.mismatch

    services.until(has_mismatch)
    lock.commit()

    def has_ended():
        loop_clock.advance(1)
        [state] = services.states()
        return state.outcome or state.resync.is_stalled

    services.until(has_ended)
    assert services.store.value("SELECT count(*) FROM prices") == 0


@pytest.mark.parametrize("is_from_0_8_0", [False, True])
def test_copy_that_no_relay_describes_becomes_an_error(services, is_from_0_8_0):
    def levels():
        return [problem.level for problem in copy_problems(ConsumerStatus("store", [], copies=services.summaries()))]

    services.create()
    services.worker().run_once()
    if is_from_0_8_0:
        services.store.execute("UPDATE consumer_copies SET begun_at = NULL")
    services.run_for(30, 10)
    assert levels() == ["warning"]
    services.store.execute("UPDATE consumer_copies SET begun_at = begun_at - interval '2 minutes'")
    assert levels() == ["error"]
    services.relay()
    services.until_compared()
    assert levels() == []
