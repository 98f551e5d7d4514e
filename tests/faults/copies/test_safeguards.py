"""One test for each safeguard of a resync. No worker runs, so only the resync writes to the copy."""

from contextlib import suppress

import pytest

from consumer.operations.resync import Unfinished
from outbox.transport.copies import Differences

pytestmark = pytest.mark.core


@pytest.fixture
def services(database_url, new_services):
    """Both services in one database, which is quicker to create."""
    services = new_services(catalog_url=database_url, store_url=database_url)
    services.create()
    services.relay().run_once()
    return services


def test_snapshot_includes_a_transaction_that_was_open_at_its_floor(services):
    writer = services.connect(services.catalog.url)
    writer.execute("INSERT INTO products VALUES (4)")
    for step in services.resync_steps():
        if step.total or "transaction" in (step.delay or ""):
            writer.commit()
    assert not services.differing()


def test_row_whose_event_is_late_is_not_counted_as_wrong(services):
    services.store.execute("INSERT INTO prices TABLE products")
    services.catalog.execute("""
        INSERT INTO products VALUES (4); UPDATE products SET cents = 0 WHERE id = 1; DELETE FROM products WHERE id = 2
    """)
    assert services.resync() == Differences(behind=3)


def test_resync_whose_steps_were_lost_deletes_no_row(services, monkeypatch):
    """The store's database goes back by one step, as after a failover to a standby that was behind."""
    monkeypatch.setattr("consumer.copies.resync._MAX_ROWS", 1)
    store = services.store
    store.execute("INSERT INTO prices TABLE products")
    steps = services.resync_steps()
    next(step for step in steps if step.total)
    store.execute("CREATE TEMPORARY TABLE backup AS TABLE consumer_copies")
    assert next(steps).position == 1
    store.execute("TRUNCATE entity_versions, consumer_copies; INSERT INTO consumer_copies TABLE backup")
    with suppress(Unfinished):
        list(steps)
    assert not services.differing()
    assert services.summary().last is None
