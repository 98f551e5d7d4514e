import math
import os
import sys
from collections.abc import Iterator

import pytest
from psycopg.conninfo import conninfo_to_dict

from consumer.processing.containment import timeouts
from consumer.worker import batch_size
from pytest_outbox import new_database
from tests.consumer.processing.handler_clock import HandlerClock
from tests.support import forkserver
from tests.support.bank import Bank
from tests.support.paths import ROOT


@pytest.fixture(scope="session")
def _django_template(postgres_url: str, partitioned_template: str) -> Iterator[str]:
    with new_database(postgres_url, template=partitioned_template) as url:
        command = [sys.executable, "-m", "django", "migrate", "--settings=examples.django.settings", "--verbosity=0"]
        forkserver.run(command, cwd=ROOT, env=os.environ | {"DATABASE_URL": url}, check=True)
        yield str(conninfo_to_dict(url)["dbname"])


@pytest.fixture
def database_template(request: pytest.FixtureRequest, database_template: str) -> str:
    """Django's tests find its tables, so they can share a database instead of migrating one each."""
    if "django_database_url" in request.fixturenames:
        return request.getfixturevalue("_django_template")
    return database_template


@pytest.fixture(autouse=True)
def _load_independent_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a stall from splitting a group, or from making a handler overdue, which would exit the test process."""
    monkeypatch.setattr(batch_size, "_OVERRUN_SECONDS", math.inf)
    monkeypatch.setattr(batch_size, "_BATCH_SECONDS", 3600.0)
    monkeypatch.setattr("consumer.worker.fetching.turns._TURN_SECONDS", math.inf)
    monkeypatch.setattr(timeouts, "_GRACE_SECONDS", 45.0)


@pytest.fixture
def late_statement_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the server from ending a handler's statement before a stalled watchdog has noticed the deadline."""
    monkeypatch.setattr(timeouts, "_MARGIN_SECONDS", 20.0)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> HandlerClock:
    """The clock of synchronous handlers' timeouts. None expires before the test starts it."""
    stopped = HandlerClock()
    stopped.install(monkeypatch.setattr)
    return stopped


@pytest.fixture
def bank(database_url: str) -> Iterator[Bank]:
    with Bank(database_url) as created:
        yield created
