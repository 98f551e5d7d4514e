"""Dashboard fixtures."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

import flask
import jinja2
import psycopg
import pytest
from playwright.sync_api import Browser

from consumer import Consumer, Reject
from consumer.dashboard.cache import CachedQuery
from outbox import Event, record
from tests.support.browser import launch_browser
from tests.support.dashboard import UNSAFE_TEXT, stop_cache_clock
from tests.support.deadlines import long_diagnostic_timeouts as long_diagnostic_timeouts

_browser_cleanup = ExitStack()


@cache
def _running_browser() -> Browser:
    return _browser_cleanup.enter_context(launch_browser())


@pytest.fixture
def browser() -> Browser:
    """One browser for consecutive tests, also across modules."""
    return _running_browser()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(nextitem: pytest.Function | None) -> None:
    """Close the browser before any other test, which may need its own event loop."""
    if nextitem is None or nextitem.path.parent != Path(__file__).parent or "browser" not in nextitem.fixturenames:
        _running_browser.cache_clear()
        _browser_cleanup.close()


@pytest.fixture
def lasting_caches() -> Iterator[None]:
    with stop_cache_clock():
        yield


@pytest.fixture(autouse=True)
def wait_for_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages wait for their queries and searches, which a busy machine can delay beyond the default limits."""
    monkeypatch.setattr(CachedQuery.get, "__defaults__", (60,))
    monkeypatch.setattr("consumer.dashboard.events._QUICK_SECONDS", 60)


@pytest.fixture(autouse=True)
def _compile_templates_once(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Each test creates an application, and compiling its templates takes longer than rendering them."""
    compiled = jinja2.FileSystemBytecodeCache(str(tmp_path_factory.getbasetemp()))
    monkeypatch.setattr(flask.Flask, "jinja_options", {"bytecode_cache": compiled})


@pytest.fixture
def dead_letters(database_url: str, outbox_run: Callable[..., Any]) -> Iterator[psycopg.Connection[Any]]:
    """A connection to a database in which the consumer `wallet` has dead letters 1 to 3."""
    wallet = Consumer("wallet", topics=["payments"])

    @wallet.on("payment.received")
    def reject(event: Any, session: Any) -> None:
        raise Reject(UNSAFE_TEXT)

    with psycopg.connect(database_url) as connection:
        events = [
            Event(topic="payments", type="payment.received", key=f"w{n}", payload={"secret": UNSAFE_TEXT})
            for n in range(3)
        ]
        record(connection, *events)
        connection.commit()
        outbox_run(wallet)
        connection.autocommit = True
        yield connection
