"""Queries on the consumer's tables. TRANSITION: move these tests with the queries."""

from __future__ import annotations

from consumer.ledger import Ledger
from outbox.envelope import uuid7
from outbox.store import Store
from tests.support.relay_harness import TOPIC, RelayHarness


def test_ledger_rows_cover_registered_and_named_consumers(harness: RelayHarness) -> None:
    event_id, ledger = uuid7(), "INSERT INTO public.processed_messages (consumer, event_id) VALUES (%s, %s)"
    for consumer in ("known", "named", "neither"):
        harness.db.execute(ledger, (consumer, event_id))
    Ledger("known").retention.register(harness.db, 3600, {TOPIC: (None, 0)})
    rows = Store().ledger_rows(harness.db, "public", event_id, ["named"])
    assert rows is not None
    assert [row.consumer for row in rows] == ["known", "named"]


def test_unreadable_ledger_returns_none(harness: RelayHarness) -> None:
    role = f"r{harness.prefix[:-1]}"
    harness.db.execute(f"CREATE ROLE {role}; GRANT SELECT ON public.consumer_retention TO {role}; SET ROLE {role}")
    try:
        assert Store().ledger_rows(harness.db, "public", uuid7(), ["wallet"]) is None
    finally:
        harness.db.execute(f"RESET ROLE; DROP OWNED BY {role}; DROP ROLE {role}")
