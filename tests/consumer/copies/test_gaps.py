"""A snapshot replaces the events that a copy has missed, so only a handler's losses remain as gaps."""

import pytest

from consumer import Consumer
from consumer.ledger.gaps import Gaps
from outbox import Event, EventType, record
from tests.consumer.copies.test_shared_types import copy_products

pytestmark = pytest.mark.long

GAPS = Gaps("store")


def with_handler(*topics, handled="recalled"):
    consumer = Consumer("store", topics=topics)
    copy_products(consumer)
    consumer.on(handled)(lambda event: None)
    return consumer


def gap_states(services):
    return [gap.state for gap in GAPS.all(services.store) if gap.stream == "products"]


def trim(services):
    services.run_for(2)
    services.until(lambda: services.redis.xlen(f"{services.prefix}{{products}}") == 0)
    services.run_for(10)


@pytest.mark.parametrize(("type", "states"), [("viewed", []), ("recalled", ["skipped"])])
def test_skipped_events_are_a_gap_only_if_one_has_a_handler(services, type, states):
    services.create()
    services.relay(stream_keep_seconds=0)
    audit = Consumer("audit", topics=["products"])
    audit.ignore("product.saved", type)
    services.worker(audit)
    with services.catalog.transaction():
        services.catalog.execute("UPDATE products SET cents = 1")
        record(services.catalog, Event(topic="products", type=type, payload={}))
    trim(services)
    services.worker(with_handler("products", "orders"))
    services.until_compared()
    services.run_for(10)
    assert gap_states(services) == states


@pytest.mark.parametrize(("topics", "handled", "states"), [
    (["products", "orders"], "recalled", []),
    (["products"], "recalled", ["expired"]),
    (["products", "orders"], EventType("products", "recalled", dict), ["expired"]),
])  # fmt: skip
def test_copy_is_filled_again_if_its_lost_events_have_expired(services, topics, handled, states):
    services.create()
    services.relay(stream_keep_seconds=0)
    services.worker(with_handler(*topics, handled=handled))
    first = services.until_compared()
    services.store.execute("CREATE TABLE old_prices AS TABLE prices; CREATE TABLE old AS TABLE entity_versions")
    services.catalog.execute("UPDATE products SET cents = 1; DELETE FROM products WHERE id = 3")
    trim(services)
    services.catalog.execute("DELETE FROM outbox")
    services.store.execute("""
        TRUNCATE prices, entity_versions, processed_messages;
        INSERT INTO prices TABLE old_prices;
        INSERT INTO entity_versions TABLE old
    """)
    GAPS.open(services.store, "products", None, "restored")
    assert services.until_compared(after=first.finished_at).differences.kept == 1
    assert services.differing() == {("(3,300,p3)",)}
    assert gap_states(services) == states
