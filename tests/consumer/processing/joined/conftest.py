import pytest

from tests.consumer.processing.application import ASYNC_DRIVERS, SYNC_DRIVERS, Application


@pytest.fixture(params=[*SYNC_DRIVERS, *ASYNC_DRIVERS])
def app(request, bank):
    return Application(bank, request.param)


@pytest.fixture(params=SYNC_DRIVERS)
def sync_app(request, bank):
    return Application(bank, request.param)


@pytest.fixture(params=ASYNC_DRIVERS)
def async_app(request, bank):
    return Application(bank, request.param)
