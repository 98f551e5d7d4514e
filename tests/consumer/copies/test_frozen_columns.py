"""A column that the source no longer publishes is an error, until any of the printed remedies is applied."""

import pytest

from outbox.diagnostics.judge.copies import copy_problems
from outbox.transport.reports import ConsumerStatus
from tests.support.copies import copying

pytestmark = pytest.mark.long


def levels(services):
    return [problem.level for problem in copy_problems(ConsumerStatus("store", [], copies=services.summaries()))]


@pytest.fixture
def worker(services):
    """The worker of a copy whose source has renamed the field ``cents``, and has then changed every price."""
    services.create()
    worker = services.start()
    filled = services.summary().last
    services.catalog.execute("ALTER TABLE products RENAME cents TO price")
    services.catalog.record(columns=["price", "name"])
    services.catalog.execute("UPDATE products SET price = 7")
    services.until_compared(after=filled.finished_at)
    assert (services.summary().frozen, levels(services)) == (["cents"], ["error"])
    return worker


def until_repaired(services, cents):
    services.until(lambda: services.store.value("SELECT max(cents) FROM prices") == cents and not levels(services))


def test_producer_publishes_the_old_name(services, worker):
    services.catalog.record(columns=["price AS cents", "name"])
    until_repaired(services, 7)


@pytest.mark.parametrize(("columns", "cents"), [(["price AS cents", "name"], 7), (["name"], 300)])
def test_consumer_lists_its_columns(services, worker, columns, cents):
    services.stop(worker)
    services.worker(copying(columns=columns))
    until_repaired(services, cents)


def test_consumer_drops_the_column(services, worker):
    services.store.execute("ALTER TABLE prices DROP cents")
    services.until(lambda: not levels(services))


def test_error_outlasts_a_resync_a_missing_table_and_a_rollback(services, worker):
    services.resync()
    services.store.execute("ALTER TABLE prices RENAME TO away")
    services.until(lambda: services.summary().mismatch)
    services.store.execute("ALTER TABLE away RENAME TO prices")
    services.stop(worker)
    worker = services.worker(copying(columns=["name"]))
    services.until(lambda: not levels(services))
    services.stop(worker)
    services.worker()
    assert services.until(lambda: services.summary().frozen) == ["cents"]


def test_field_whose_removal_a_worker_of_an_earlier_release_has_stored_is_found(services):
    services.create()
    services.start()
    services.catalog.record(columns=["cents"])
    services.until(lambda: services.summary().frozen)
    services.store.execute("UPDATE consumer_copies SET fit = fit - 'former' - 'frozen'")
    assert services.until(lambda: services.summary().frozen) == ["name"]


def test_own_column_and_an_unused_field_that_is_removed_are_no_error(services):
    services.create(copy_shape="(id int PRIMARY KEY, cents int, note text)")
    services.worker().run_once()  # before the source is described
    services.relay()
    services.until_compared()
    services.catalog.record(columns=["cents"])
    services.until(lambda: services.states()[0].fit.source.fields == ["cents"])
    assert (services.summary().absent, levels(services)) == (["note"], ["warning"])
