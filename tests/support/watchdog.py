"""Shorten the intervals of the connection watchdog."""

import math

import pytest

from outbox.postgres import watchdog


@pytest.fixture
def questions(monkeypatch):
    """Ask the server every 0.2 s, and drop a connection only on its answer. Lists the answered questions."""
    for name, value in {
        "TICK_SECONDS": 0.1,
        "_ASK_TICKS": 2,
        "_TRANSIT_TICKS": 20,
        "_DEADLINE_TICKS": math.inf,
    }.items():
        monkeypatch.setattr(watchdog, name, value)
    answered, check = [], watchdog._Silence._check_backend

    def recording(*arguments):
        check(*arguments)
        answered.append(arguments)

    monkeypatch.setattr(watchdog._Silence, "_check_backend", recording)
    return answered
