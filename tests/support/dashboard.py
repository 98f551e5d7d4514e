"""A dashboard test client and stub data sources."""

from __future__ import annotations

import re
import time
import uuid
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from unittest import mock

import psycopg
from flask.testing import FlaskClient
from werkzeug.test import TestResponse

from consumer.dashboard.app import create_app
from consumer.dashboard.sources import Sources
from consumer.ledger import Operations
from outbox.diagnostics.models import FailureCounts, GroupStatus, Overview, Status, StreamStatus
from outbox.diagnostics.rates import StatusSnapshot
from outbox.diagnostics.trace import EventHistory, Trace
from outbox.doctor import Finding
from outbox.envelope.event_filter import EventFilter
from outbox.settings import DashboardSettings
from outbox.store import OutboxRow
from tests.support.probing import refusing_port

ACTION_PATHS = tuple(f"/dead/wallet/{action}" for action in ("requeue", "discard", "retry", "give-up"))
TOKEN = "a-token-of-the-tests"
#: Markup, a text direction override and a terminal escape sequence.
UNSAFE_TEXT = "<script>alert('x')</script>\u202e\x1b[31m"


def failure_counts(connection: psycopg.Connection[Any]) -> dict[str, int]:
    """Count the waiting events and dead letters of `wallet`."""
    return {state: number for state, _, number, *_ in Operations("wallet").totals(connection)}


def snapshot(_previous: StatusSnapshot | None) -> StatusSnapshot:
    group = GroupStatus(UNSAFE_TEXT, 3, 75.0, 3, 0, None, 4, 75.0, 2.0, True, 1, 0, None)
    stream = StreamStatus("payments", 5, 5, 0, None, 12, 0, None, None, None, [group])
    status = Status(1, 1, 5, 0.2, None, {"payments": (7, 0.1)}, [stream], [])
    return StatusSnapshot(time.monotonic(), Overview(status, FailureCounts({}, {}, {}), {}, 0.0), None)


def empty_trace(id: uuid.UUID, **_options: Any) -> Trace:
    return Trace(id, datetime.now(UTC), "public")


def events_by_key(wanted: EventFilter, **_options: Any) -> EventHistory:
    key = wanted.key
    row = OutboxRow(uuid.UUID(int=7), 1, "1", "orders", UNSAFE_TEXT, key, 1, 2, None, datetime.now(UTC))
    return EventHistory([Trace(row.id, row.recorded_at, "public", row)] if key == "9" else [])


def client(database_url: str | None = None, redis_url: str | None = None, **options: Any) -> FlaskClient:
    """Return a logged-out client. By default, the servers are unreachable and the status pages show stub data."""
    sources = options.pop(
        "sources", Sources(snapshot, list, lambda: [Finding("x", "ok", "passed")], empty_trace, events_by_key)
    )
    database_url = database_url or f"postgresql://127.0.0.1:{refusing_port()}/none"
    settings = DashboardSettings(
        database_url=database_url, redis_url=redis_url or f"redis://127.0.0.1:{refusing_port()}", **options
    )
    return create_app(settings, TOKEN, sources=sources).test_client()


def stop_cache_clock() -> AbstractContextManager[object]:
    """During the block, a cached status expires only through an action. Otherwise, pages read one every second."""
    now = time.monotonic()
    return mock.patch("outbox.diagnostics.cache.clock", SimpleNamespace(monotonic=lambda: now))


def csrf_field(page: TestResponse) -> dict[str, str]:
    """Return the CSRF field of the page's first form."""
    found = re.search(r'name="csrf_token" value="([^"]+)"', page.text)
    assert found, page.text
    return {"csrf_token": found[1]}


def log_in(browser: FlaskClient) -> FlaskClient:
    assert browser.get(f"/login?token={TOKEN}").status_code == 303
    return browser
