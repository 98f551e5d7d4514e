import pytest

from tests.consumer.processing.versions.catalog import Catalog


@pytest.fixture
def catalog(database, engine):
    return Catalog(database, engine)
