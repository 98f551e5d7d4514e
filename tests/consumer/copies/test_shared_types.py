"""A kept copy belongs to its topic and type, so other topics can use the same type."""

from datetime import UTC, datetime, timedelta
from itertools import permutations

import pytest

from consumer import Consumer, Retry
from consumer.operations.reconcile import reconcile
from consumer.testing import Rehearsal
from outbox import Event
from outbox.errors import SettingsError
from outbox.transport.copies import CopySummary
from outbox.transport.reports import ConsumerStatus
from tests.consumer.copies.test_rehearsal import engine_for
from tests.support.copies import SHAPE

SAVED = "product.saved"


def copy_products(consumer):
    consumer.keep_copy("prices", topic="products", type="product")


def copy_parts(consumer):
    consumer.keep_copy("parts", topic="parts", type="product")


def handle(consumer):
    consumer.on(SAVED)(lambda event: None)


def handle_all(consumer):
    consumer.on("*")(lambda event: None)


def ignore(consumer):
    consumer.ignore(SAVED)


def store(*steps, **options):
    consumer = Consumer("store", topics=["products", "parts"], **options)
    for step in steps:
        step(consumer)
    return consumer


def create(services):
    services.create()
    services.store.execute(f"CREATE TABLE parts {SHAPE}")
    services.catalog.execute(f"CREATE TABLE parts {SHAPE}")
    services.catalog.record("parts", ["cents", "name"], "parts", "product")


@pytest.mark.parametrize("other", [handle, handle_all, ignore])
def test_handler_or_ignore_serves_the_other_topics(other):
    for steps in permutations([copy_products, other]):
        table = store(*steps).handler_table
        assert table.find("products", SAVED).copy
        assert table.leaves_ledger_row("products", SAVED)
        assert not table.needs_order("products", SAVED)
        assert table.ignores("parts", SAVED) == (other is ignore)
        assert table.needs_order("parts", SAVED) == (other is handle)


@pytest.mark.parametrize("other", [handle, ignore])
def test_handler_or_ignore_without_a_topic_is_refused(other):
    for *steps, last in permutations([copy_products, copy_parts, other]):
        consumer = store(*steps)
        before = list(consumer.copies), dict(consumer.handler_table.entries)
        with pytest.raises(SettingsError, match="already has a handler"):
            last(consumer)
        assert (consumer.copies, consumer.handler_table.entries) == before


def test_report_does_not_call_a_copied_type_ignored():
    copy = CopySummary(table="prices", topic="products", type="product")
    report = ConsumerStatus("store", ["products", "parts"], ignored_types=[SAVED], copies=[copy])
    assert not report.ignored_in("products")
    assert report.ignored_in("parts") == {SAVED}


@pytest.mark.long
def test_rehearsal_keeps_the_batches_of_two_copies_apart(services):
    create(services)
    events = [
        Event(topic=topic, type=SAVED, key=key, version=1, payload={"name": topic})
        for topic, key in [("products", "1"), ("parts", "2"), ("parts", "1")]
    ]
    consumer = store(copy_products, copy_parts, database=engine_for(services.store.url))
    Rehearsal(consumer).deliver(*events, shuffled=False)
    assert services.store.value("SELECT array_agg(name) FROM prices") == ["products"]
    assert services.store.value("SELECT array_agg(name) FROM parts") == ["parts", "parts"]


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
def test_retry_returns_to_its_own_copy(services, concurrency):
    create(services)
    services.store.execute("ALTER TABLE parts ADD CONSTRAINT cheap CHECK (cents < 5)")
    services.start(store(copy_products, copy_parts, retry=Retry(first_seconds=0.1)), concurrency=concurrency)
    services.catalog.execute("UPDATE products SET cents = 1; INSERT INTO parts VALUES (1, 9)")
    services.until(lambda: services.store.value("SELECT count(*) FROM message_failures"))
    services.store.execute("ALTER TABLE parts DROP CONSTRAINT cheap")
    services.until(lambda: services.store.value("SELECT sum(cents) FROM parts") == 9)
    services.until_equal()


@pytest.mark.long
def test_event_of_another_topic_stays_parked_until_it_has_a_handler(services):
    create(services)
    worker = services.start(store(copy_products))
    services.catalog.execute("INSERT INTO parts VALUES (1, 9)")
    row_version = "SELECT max(xmin::text) FROM message_failures WHERE reason = 'no_handler'"
    parked = services.until(lambda: services.store.value(row_version))
    services.run_for(12)
    assert services.store.value(row_version) == parked
    services.stop(worker)
    services.worker(store(copy_products, copy_parts))
    services.until(lambda: not services.store.value(row_version))


@pytest.mark.long
def test_reconcile_expects_only_the_copied_topic(services):
    create(services)
    consumer = store(copy_products, ignore)
    services.start(consumer)
    services.catalog.execute("UPDATE products SET cents = 1; INSERT INTO parts VALUES (1, 9)")
    services.until_equal()
    services.run_for(10)
    services.store.execute("DELETE FROM processed_messages")
    now = datetime.now(UTC)
    hour = timedelta(hours=1)
    outbox = services.connect(services.catalog.url)
    ledger = services.connect(services.store.url)
    assert len(reconcile(consumer, outbox, ledger, since=now - hour, now=now + hour).missing) == 3
