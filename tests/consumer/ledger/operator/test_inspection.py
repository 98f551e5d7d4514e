"""The queries that outbox commands run on the consumer tables."""

from __future__ import annotations

import psycopg
import pytest

from consumer.ledger import Ledger
from consumer.ledger.operator.event_records import event_records
from outbox.envelope import uuid7


@pytest.fixture
def connection(database_url):
    with psycopg.connect(database_url, autocommit=True) as connection:
        yield connection


def test_ledger_rows_cover_registered_and_named_consumers(connection) -> None:
    event_id, ledger = uuid7(), "INSERT INTO public.processed_messages (consumer, event_id) VALUES (%s, %s)"
    for consumer in ("known", "named", "neither"):
        connection.execute(ledger, (consumer, event_id))
    Ledger("known").retention.register(connection, 3600, {"wallet": (None, 0)})
    records = event_records(connection, "public", [event_id], ["named"])
    assert records is not None
    assert [row.consumer for row in records.ledger[event_id]] == ["known", "named"]


def test_unreadable_ledger_returns_none(connection) -> None:
    role = f"r{uuid7().hex}"
    connection.execute(f"CREATE ROLE {role}; GRANT SELECT ON public.consumer_retention TO {role}; SET ROLE {role}")
    try:
        assert event_records(connection, "public", [uuid7()], ["wallet"]) is None
    finally:
        connection.execute(f"RESET ROLE; DROP OWNED BY {role}; DROP ROLE {role}")
