"""Fixtures shared by the tests of the examples."""

from __future__ import annotations

import os
import runpy
import signal
from collections.abc import Iterator

import pytest

from consumer import Consumer


@pytest.fixture
def restore_process_state() -> Iterator[None]:
    """Undo an example's `main`, which installs a SIGTERM handler and may delete environment variables."""
    handler, environment = signal.getsignal(signal.SIGTERM), dict(os.environ)
    yield
    signal.signal(signal.SIGTERM, handler)
    os.environ.update(environment)


@pytest.fixture
def wallet(database_url: str, redis_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Consumer]:
    """The wallet demo's consumer, with its tables. Its module creates an engine, so each test runs it anew."""
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("REDIS_URL", redis_url)
    runpy.run_module("examples.wallet.wallets.migrate", run_name="__main__")
    module = runpy.run_module("examples.wallet.wallets.handlers")
    yield module["wallet"]
    module["engine"].dispose()
