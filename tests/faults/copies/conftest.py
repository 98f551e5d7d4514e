"""Shared fixtures."""

import pytest

from tests.support import loop_clock
from tests.support.copies import Services


@pytest.fixture
def new_services(stack, migrated_databases, redis_url, prefix):
    """A factory of `Services`, which takes the arguments that differ from the defaults. It stops the clock."""

    def create(**given):
        loop_clock.stop()
        catalog_url = given.pop("catalog_url", None) or migrated_databases("outbox")
        store_url = given.pop("store_url", None) or migrated_databases("consumer")
        return stack.enter_context(
            Services(catalog_url, store_url, **{"redis_url": redis_url, "prefix": prefix} | given)
        )

    return create


@pytest.fixture
def stack(migrated_databases, own_postgres, own_valkey, own_bouncer, stack):
    """Closes before the databases and servers do."""
    yield stack
    stack.close()


@pytest.fixture
def services(new_services):
    return new_services()


@pytest.fixture
def small_steps(monkeypatch):
    """Give a small table several pages, and each page several transactions."""
    monkeypatch.setattr("outbox.store.snapshots._PAGE_BYTES", 500)
    monkeypatch.setattr("consumer.copies.resync._MAX_ROWS", 6)
