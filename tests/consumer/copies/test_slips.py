"""A copy knows its Redis, its source and its table, so an operator's slip harms no live row."""

# ruff: noqa: S608 - the tests choose every interpolated name

import pytest

from consumer import Consumer
from consumer.cli import app
from consumer.operations.resync import Unfinished
from outbox.errors import SettingsError
from outbox.postgres import schema as schemas
from outbox.transport.copies import Differences
from tests.outbox.recorded_tables.database import connect
from tests.support import cached_cli
from tests.support.copies import SHAPE, copying
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _one_poll(monkeypatch):
    monkeypatch.setattr("consumer.operations.resync._CHECKPOINT_POLLS", 1)


@pytest.fixture
def staging(services, migrated_databases):
    """An unrelated database that records a table of the same name."""
    with connect(migrated_databases("outbox"), autocommit=True) as database:
        database.execute(f"CREATE TABLE products {SHAPE}; INSERT INTO products VALUES (1, -1)")
        database.record(columns=["cents", "name"])
        yield database
        _stop_all(services)


def _adopt(services, relay, prefix):
    """Let the workers accept the relay's outbox, which leaves the copy to its own guards."""
    settings = {"DATABASE_URL": services.store.url, "REDIS_URL": services.redis_url, "OUTBOX_KEY_PREFIX": prefix}

    def is_adopted():
        relay.run_once()
        return cached_cli.invoke(app, ["adopt", "store", "--yes"], env=settings).exit_code == 0

    eventually(is_adopted)


def _stop_all(services):
    for loop in list(services.loops):
        services.stop(loop)


@pytest.mark.parametrize(("name", "is_check"), [("store", False), ("store", True), ("never_started", False)])
def test_command_refuses_a_redis_that_the_workers_do_not_use(services, staging, name, is_check):
    services.create()
    services.start()
    before = services.store.execute("TABLE consumer_copies").fetchall()
    elsewhere = f"{services.prefix}staging:"
    services.relay(database_url=staging.url, key_prefix=elsewhere).run_once()
    with pytest.raises(Unfinished, match="lacks their latest checkpoint"):
        services.resync(copying(name=name), key_prefix=elsewhere, is_check=is_check, is_new_source=True)
    assert services.store.execute("TABLE consumer_copies").fetchall() == before
    assert not services.differing()


def test_replaced_redis_is_accepted_once_a_worker_has_used_it(services):
    services.create()
    services.start()
    _stop_all(services)
    services.prefix += "new:"
    services.relay()
    worker = services.worker()
    services.run_for(2)
    services.stop(worker)
    services.store.execute("INSERT INTO prices VALUES (9)")
    assert services.resync() == Differences(extra=1)


@pytest.mark.parametrize("is_from_0_7", [False, True])
def test_snapshot_of_another_database_needs_the_override(services, staging, is_from_0_7):
    services.create()
    services.start()
    if is_from_0_7:
        services.store.execute("UPDATE consumer_copies SET outcome = outcome - 'identity'")
        services.run_for(30, 10)
    _stop_all(services)
    services.prefix += "new:"
    _adopt(services, services.relay(database_url=staging.url), services.prefix)
    services.worker()
    services.until(lambda: (resync := services.states()[0].resync) and resync.wait == "other_source")
    abandoned = services.resync_steps(is_new_source=True)
    next(abandoned)
    abandoned.close()
    with pytest.raises(Unfinished, match="--new-source"):
        services.resync()
    assert not services.differing()
    assert services.resync(is_new_source=True) == Differences(extra=2, different=1)
    assert services.resync() == Differences()


@pytest.mark.parametrize("is_repaired_in_staging", [False, True])
def test_refused_database_causes_no_later_deletion(services, staging, is_repaired_in_staging):
    services.create()
    services.catalog.record_rows()
    services.start()
    [filled] = services.states()
    _stop_all(services)
    services.store.execute("INSERT INTO prices VALUES (9)")
    if is_repaired_in_staging:
        staging.record_rows()
        staging.execute("DELETE FROM outbox")
    elsewhere = f"{services.prefix}staging:"
    _adopt(services, services.relay(database_url=staging.url, key_prefix=elsewhere), elsewhere)
    services.worker(key_prefix=elsewhere)
    services.until(lambda: (resync := services.states()[0].resync) and resync.wait == "other_source")
    _stop_all(services)

    _adopt(services, services.relay(), services.prefix)
    services.worker()

    def is_settled():
        [state] = services.states()
        return (
            not state.resync
            and state.compared_at > filled.compared_at
            and state.outcome.source == filled.outcome.source
        )

    services.until(is_settled)
    assert _ids(services) == [1, 2, 3, 9]
    services.catalog.record_rows()
    services.until(lambda: _ids(services) == [1, 2, 3])


def test_remedy_repairs_a_copy_that_was_filled_from_the_wrong_database(services, staging):
    services.create()
    elsewhere = f"{services.prefix}staging:"
    services.relay(database_url=staging.url, key_prefix=elsewhere)
    services.worker(key_prefix=elsewhere)
    services.until_compared()
    _stop_all(services)

    _adopt(services, services.relay(), services.prefix)
    services.worker()
    services.until(lambda: (resync := services.states()[0].resync) and resync.wait == "other_source")
    with pytest.raises(Unfinished, match=r"filled from the wrong one, run .* --new-source"):
        services.resync()
    services.resync(is_new_source=True)
    assert not services.differing()


def _keep_offers_too(services, **options):
    services.catalog.execute(f"CREATE TABLE offers {SHAPE}; INSERT INTO offers VALUES (50)")
    services.catalog.execute("SELECT outbox_record_changes('offers', 'offers', 'offer', ARRAY['cents', 'name'])")
    consumer = Consumer("offers", topics=["offers"])
    consumer.keep_copy("prices", topic="offers", type="offer")
    services.worker(consumer, **options)
    services.until(lambda: 50 in _ids(services))


def _ids(services):
    return [row for (row,) in services.store.execute("SELECT id FROM prices ORDER BY id")]


@pytest.mark.parametrize("schema", ["public", "other"])
def test_shared_table_follows_both_topics_and_is_never_swept(services, schema):
    services.create()
    services.start()
    schemas.upgrade(services.store.url, "consumer", schema=schema)
    _keep_offers_too(services, schema_name=schema)
    with pytest.raises(SettingsError, match="also keeps topic offers of consumer offers"):
        services.resync()
    services.catalog.record_rows()
    assert services.until_compared("record-rows").shared_with == ["topic offers of consumer offers"]
    assert services.states()[0].outcome.pure_table is None
    services.catalog.execute("INSERT INTO offers VALUES (51); DELETE FROM products WHERE id = 1")
    services.until(lambda: _ids(services) == [2, 3, 50, 51])


def test_copy_whose_topic_has_changed_is_resynced_after_the_wait_that_the_remedy_names(services):
    services.create()
    services.stop(services.start())
    services.catalog.execute(f"CREATE TABLE offers {SHAPE}; INSERT INTO offers VALUES (50)")
    services.catalog.execute("SELECT outbox_record_changes('offers', 'offers', 'offer', ARRAY['cents', 'name'])")
    moved = Consumer("store", topics=["offers"])
    moved.keep_copy("prices", topic="offers", type="offer")
    services.worker(moved)
    services.until(lambda: 50 in _ids(services))
    with pytest.raises(SettingsError, match="changed its topic, try again five minutes after"):
        services.resync(moved)

    services.store.execute("UPDATE consumer_retention SET seen_at = seen_at - interval '5 minutes'")
    services.until(lambda: len(services.states()) == 1)
    assert services.resync(moved) == Differences(extra=3)
    assert _ids(services) == [50]


def test_topic_of_the_same_name_from_another_database_is_no_renaming(services, staging):
    services.create()
    services.start()
    staging.execute("UPDATE products SET id = 50")
    staging.execute("DELETE FROM outbox")
    elsewhere = f"{services.prefix}west:"
    services.relay(database_url=staging.url, key_prefix=elsewhere)
    services.worker(copying(name="west"), key_prefix=elsewhere)
    assert services.until_compared(name="west").shared_with
    with pytest.raises(SettingsError, match="from another database"):
        services.resync()


def test_rows_of_the_other_topic_outlive_its_state(services):
    services.create()
    services.start()
    _keep_offers_too(services)
    services.until_compared(name="offers")
    services.stop(services.loops[-1])
    services.store.execute("DELETE FROM consumer_copies WHERE consumer = 'offers'")
    services.catalog.record_rows()
    assert services.until_compared("record-rows").differences.kept == 1


def test_key_that_has_moved_to_the_other_topic_survives_a_resync(services):
    services.create()
    services.start()
    services.catalog.execute("INSERT INTO products VALUES (50); DELETE FROM products WHERE id = 50")
    services.until(lambda: services.store.value("SELECT count(*) FROM processed_messages") == 2)
    _keep_offers_too(services)
    services.store.execute("TRUNCATE entity_versions")  # as when they expire
    services.catalog.record_rows()
    services.until_compared("record-rows")
    assert 50 in _ids(services)


def test_renamed_consumer_resyncs_and_keeps_what_the_old_name_writes_meanwhile(services):
    services.create()
    services.start()
    services.store.execute("INSERT INTO prices VALUES (9)")
    steps = services.resync_steps(copying(name="shop"))
    next(step for step in steps if step.total)
    services.catalog.execute("INSERT INTO products VALUES (4)")
    services.until(lambda: 4 in _ids(services))
    *_, outcome = steps
    assert outcome.differences == Differences(extra=1)
    assert not services.differing()
