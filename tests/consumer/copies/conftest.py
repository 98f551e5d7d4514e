"""Shared fixtures."""

import pytest

from tests.support.copies import Services


@pytest.fixture
def services(migrated_databases, redis_url, prefix):
    with Services(migrated_databases("outbox"), migrated_databases("consumer"), redis_url, prefix) as services:
        yield services
