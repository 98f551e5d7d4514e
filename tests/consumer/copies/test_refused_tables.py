"""A copy is kept neither in its source, nor in a table whose deletions reach data that is not a copy."""

# ruff: noqa: S608 - the tests choose every interpolated name

import pytest

from consumer import Consumer
from consumer.operations.resync import Unfinished, opened
from outbox.errors import SettingsError
from outbox.transport.copies import Differences
from tests.support.copies import SHAPE, Services, copying

pytestmark = pytest.mark.long

PARTITIONED = f"""
    CREATE TABLE prices {SHAPE} PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF prices FOR VALUES FROM (0) TO (10);
"""
PLAIN = f"CREATE TABLE prices {SHAPE};"
REVIEWS = "CREATE TABLE reviews (id int PRIMARY KEY REFERENCES {} ON DELETE {});"
OFFERS = "CREATE TABLE offers (id int PRIMARY KEY, cents int REFERENCES prices ON DELETE {});"
RECORD = "SELECT outbox_record_changes('{}', '{}', 'product', ARRAY['cents']);"


@pytest.fixture
def one_database(database_url, redis_url, prefix):
    with Services(database_url, database_url, redis_url, prefix) as services:
        yield services


def with_offers():
    consumer = Consumer("store", topics=["products", "offers"])
    consumer.keep_copy("prices", topic="products", type="product")
    consumer.keep_copy("offers", topic="offers", type="offer")
    return consumer


def refusal(services, tables, consumer=None):
    """Return what a starting worker, the command and the doctor say about the first copy."""
    services.store.execute("DROP TABLE IF EXISTS prices, offers, reviews, other CASCADE")
    services.store.execute(tables)
    consumer = consumer or copying()
    with opened(consumer, services.settings()) as resyncer:
        return str(resyncer.unusable.get(consumer.copies[0], ""))


def test_worker_does_not_start_in_the_source(one_database):
    one_database.create()
    with pytest.raises(SettingsError, match="is recorded into topic products"):
        one_database.worker(copying("products")).run_once()


def test_only_the_table_that_is_recorded_into_the_topic_is_its_source(one_database):
    services = one_database
    source = RECORD.format("prices", "products")
    assert "is the source" in refusal(services, PARTITIONED + source)
    assert "is the source" in refusal(services, PARTITIONED + source, copying("low"))
    assert not refusal(services, PLAIN + RECORD.format("prices", "prices"))
    elsewhere = f"CREATE SCHEMA catalog; CREATE TABLE catalog.prices {SHAPE};"
    assert not refusal(services, PLAIN + elsewhere + RECORD.format("catalog.prices", "products"))

    recorder = services.store.value("SELECT _outbox_recorder_name('products')")
    clone = f"""
        CREATE TABLE prices (LIKE catalog.prices INCLUDING ALL);
        CREATE TRIGGER outbox_changes AFTER INSERT ON prices FOR EACH ROW EXECUTE FUNCTION {recorder}()"""
    assert not refusal(services, clone)


def test_events_wait_if_the_copy_becomes_the_source(one_database):
    services = one_database
    services.create()
    services.start()
    services.catalog.execute("SELECT outbox_stop_recording('products');" + RECORD.format("prices", "products"))
    services.catalog.execute("UPDATE prices SET cents = 1 WHERE id = 1; UPDATE prices SET cents = 2 WHERE id = 1")
    error = services.until(lambda: services.store.value("SELECT min(error) FROM message_failures"))
    assert "is the source" in error


def test_actions_that_reach_other_data_are_refused(services):
    for action in "CASCADE", "SET NULL", "SET DEFAULT":
        assert "rows of public.reviews" in refusal(services, PLAIN + REVIEWS.format("prices", action))
    for referenced, copy in ("prices", "prices"), ("low", "prices"), ("prices", "low"):
        tables = PARTITIONED + REVIEWS.format(referenced, "CASCADE")
        assert "rows of public.reviews" in refusal(services, tables, copying(copy))
    chain = PLAIN + OFFERS.format("CASCADE") + REVIEWS.format("offers", "CASCADE")
    assert "rows of public.reviews," in refusal(services, chain, with_offers())
    with pytest.raises(SettingsError, match="rows of public.offers, public.reviews,"):
        services.worker().run_once()


def test_other_foreign_keys_are_accepted(services):
    for action in "NO ACTION", "RESTRICT":
        assert not refusal(services, PLAIN + REVIEWS.format("prices", action))
    tree = "ALTER TABLE prices ADD FOREIGN KEY (cents) REFERENCES prices ON DELETE CASCADE"
    assert not refusal(services, PARTITIONED + tree)
    outgoing = "CREATE TABLE other (id int PRIMARY KEY);" + tree.replace("REFERENCES prices", "REFERENCES other")
    assert not refusal(services, PLAIN + outgoing)
    ended = PLAIN + OFFERS.format("SET NULL") + REVIEWS.format("offers", "CASCADE")
    assert not refusal(services, ended, with_offers())


@pytest.mark.parametrize("is_same_consumer", [True, False])
def test_deletions_cascade_between_copies(services, is_same_consumer):
    services.create()
    services.store.execute(OFFERS.format("CASCADE"))
    if not is_same_consumer:
        other = Consumer("other", topics=["offers"])
        other.keep_copy("offers", topic="offers", type="offer")
        services.worker(other).run_once()
    services.relay()
    services.worker(with_offers() if is_same_consumer else None)
    services.until_equal()
    services.store.execute("INSERT INTO offers VALUES (1, 1)")
    services.catalog.execute("DELETE FROM products WHERE id = 1")
    services.until_equal()
    assert not services.store.value("SELECT count(*) FROM offers")
    assert not any(summary.mismatch for summary in services.summaries())


def test_foreign_key_that_is_added_later_holds_deletions_back_until_it_is_dropped(services):
    services.create()
    services.start()
    services.store.execute(REVIEWS.format("prices", "CASCADE") + "INSERT INTO reviews VALUES (1)")
    services.catalog.execute("DELETE FROM products WHERE id = 1")
    error = services.until(lambda: services.store.value("SELECT min(error) FROM message_failures"))
    assert "rows of public.reviews" in error
    services.run_for(20, step_seconds=10)
    assert "rows of public.reviews" in services.summary().mismatch
    with pytest.raises(SettingsError, match=r"rows of public\.reviews"):
        services.resync()

    services.store.execute("ALTER TABLE reviews DROP CONSTRAINT reviews_id_fkey")
    services.run_for(20, step_seconds=10)
    assert not services.summary().mismatch
    services.resync()
    assert not services.differing()
    assert services.store.value("SELECT count(*) FROM reviews") == 1


def test_foreign_key_that_is_added_during_a_resync_stops_it(services):
    services.create()
    services.start()
    services.store.execute("INSERT INTO prices VALUES (9)")
    steps = services.resync_steps()
    next(step for step in steps if step.total)
    services.store.execute(REVIEWS.format("prices", "CASCADE") + "INSERT INTO reviews VALUES (9)")
    with pytest.raises(Unfinished, match=r"rows of public\.reviews"):
        list(steps)
    assert services.store.value("SELECT count(*) FROM reviews") == 1

    services.store.execute("DROP TABLE reviews")
    assert services.resync() == Differences(extra=1)
