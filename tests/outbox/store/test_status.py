"""Operator queries."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from outbox import Event, record
from outbox.postgres import connections
from outbox.store import Store
from tests.support.relay_harness import TOPIC, RelayHarness


@pytest.mark.parametrize("name", ["public", "TenantA", "té", "s" * 63])
def test_relays_are_counted_by_their_schema(database_url: str, name: str) -> None:
    store, other = Store(name), Store("another")
    with connections.connect(database_url, store.application) as connection:
        assert store.status.relay_count(connection) == 1
        assert other.status.relay_count(connection) == 0


def test_relays_of_another_database_are_not_counted(database_url: str, empty_database_url: str) -> None:
    store = Store()
    with (
        connections.connect(database_url, store.application) as connection,
        connections.connect(empty_database_url, store.application),
    ):
        assert store.status.relay_count(connection) == 1


def test_sizes_cover_only_outbox_tables(harness: RelayHarness) -> None:
    harness.db.execute("CREATE TABLE public.theirs AS SELECT 1")
    assert set(Store().status.sizes(harness.db)) == {"outbox", "outbox_delayed", "outbox_batch", "outbox_stream"}


def test_only_jobs_have_run_at(harness: RelayHarness) -> None:
    headers = {"runat": "2026-01-01T00:00:00Z"}
    with harness.db.transaction():
        record(harness.db, Event(topic=TOPIC, type="opened", payload=1, headers=headers))
    with harness.db.transaction():
        (found,) = Store().events.recorded(harness.db, [TOPIC], datetime(2020, 1, 1, tzinfo=UTC))
    assert found.run_at is None
