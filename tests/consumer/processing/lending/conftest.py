import pytest

from consumer.processing.lending.adapters import sqlalchemy_sessions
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


@pytest.fixture
def advice(caplog, monkeypatch):
    """Return a function that lists the `handler_advice` warnings, as if the process had logged none before."""
    monkeypatch.setattr(sqlalchemy_sessions, "_reported", set())
    return lambda: [each.getMessage() for each in caplog.records if getattr(each, "action", "") == "handler_advice"]
