"""Shared fixtures."""

import threading
from functools import partial

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from consumer.ledger import Ledger
from consumer.settings import ConsumerSettings
from outbox.settings import RelaySettings
from outbox.store import Store
from pytest_outbox import new_database
from tests.support import loop_clock
from tests.support.copies import Services

#: The longest step of the clock during a wait. A relay or a worker takes nothing for an outage after this time.
_MAX_STEP_SECONDS = 2.0
#: The time that a step gives a relay's scan or maintenance. It expires only if that is slow, or waits for a lock.
_JOIN_SECONDS = 0.2


class AcceleratedServices(Services):
    """Takes few steps to reach a distant timer, such as that of a worker's next survey of its copies."""

    def step(self):
        super().step()
        for thread in threading.enumerate():
            if thread.name in ("outbox-snapshot", "outbox-maintenance") and thread.is_alive():
                thread.join(_JOIN_SECONDS)

    def until(self, condition, **options):
        started = loop_clock.now()

        def holds():
            value = condition()
            if not value and loop_clock.is_stopped():
                loop_clock.advance(min((loop_clock.now() - started) / 4, _MAX_STEP_SECONDS))
            return value

        return super().until(holds, **options)

    def resync_steps(self, consumer=None, **options):
        earlier = None
        for resync in super().resync_steps(consumer, **options):
            if resync == earlier:  # it waits for the relay's next poll
                loop_clock.advance(0.25)
            earlier = resync
            yield resync


@pytest.fixture(scope="session")
def _service_templates(_branch_templates):
    """The templates of the catalog and the store, with the partitions that a relay and a worker create at startup."""
    relay = RelaySettings.model_construct()
    worker = ConsumerSettings.model_construct()
    with _branch_templates.clone("outbox") as catalog_url, _branch_templates.clone("consumer") as store_url:
        with psycopg.connect(catalog_url, autocommit=True) as catalog:
            Store().partitions.create(catalog, relay.partition_rows, relay.partitions_ahead)
        with psycopg.connect(store_url, autocommit=True) as store:
            Ledger("any").partitions.create(store, worker.ledger_partition_days, worker.ledger_partitions_ahead)
        yield [conninfo_to_dict(url)["dbname"] for url in (catalog_url, store_url)]


@pytest.fixture
def services(_service_templates, postgres_url, _admin_connection, redis_url, prefix):
    clone = partial(new_database, postgres_url, connect=_admin_connection)
    catalog, store = _service_templates
    with (
        clone(template=catalog) as catalog_url,
        clone(template=store) as store_url,
        AcceleratedServices(catalog_url, store_url, redis_url, prefix) as services,
    ):
        services.catalog.execute("UPDATE outbox_epoch SET opened_at = clock_timestamp()")  # a new identity
        yield services
