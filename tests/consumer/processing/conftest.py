import math
from collections.abc import Iterator

import pytest

from consumer.processing.containment import timeouts
from consumer.worker import batch_size
from tests.consumer.processing.handler_clock import HandlerClock
from tests.support.bank import Bank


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
