"""The history of requeued and discarded dead letters."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest

from consumer.ledger import Ledger, Operations, Selection
from consumer.operations import dead_letters
from outbox.envelope import uuid7

FAILED_AT = datetime(2020, 1, 2, tzinfo=UTC)


@pytest.fixture
def connection(database_url):
    with psycopg.connect(database_url, autocommit=True) as connection:
        yield connection


def insert_dead_letter(connection: psycopg.Connection[Any], key: str, outcome: str = "dead") -> None:
    event_id = uuid7()
    connection.execute(
        "INSERT INTO dead_letters (consumer, stream, stream_id, event_id, key, reason, attempts, error_class, error, "
        "fields, created_at) VALUES ('wallet', 'orders:1', '1-0', %s, %s, 'attempts', 5, 'KeyError', 'w1', '{}', %s)",
        (event_id, key, FAILED_AT),
    )
    connection.execute("INSERT INTO processed_messages VALUES ('wallet', %s, %s)", (event_id, outcome))


def act(connection: psycopg.Connection[Any], action: Callable[..., Any], **options: Any) -> None:
    operations = Operations("wallet")
    list(action(connection, operations, dead_letters.choose(connection, operations, Selection()), **options))


def history(connection: psycopg.Connection[Any], columns: str = "key") -> list[tuple[Any, ...]]:
    return connection.execute(f"SELECT {columns} FROM failure_history ORDER BY id").fetchall()  # noqa: S608


def test_records_only_the_dead_letters_that_an_action_removes(connection) -> None:
    insert_dead_letter(connection, "a")
    insert_dead_letter(connection, "b", "applied")  # a requeue skips it
    act(connection, dead_letters.requeue, dry_run=True)
    assert history(connection) == []
    act(connection, dead_letters.requeue)
    act(connection, dead_letters.discard)
    assert history(connection, "consumer, topic, key, action, attempts, error_class, error, failed_at") == [
        ("wallet", "orders", "a", "requeued", 5, "KeyError", "w1", FAILED_AT),
        ("wallet", "orders", "b", "discarded", 5, "KeyError", None, FAILED_AT),
    ]


def test_history_expires_with_the_ledger_counted_from_the_action(connection) -> None:
    for key in ("locked", "old", "recent"):
        insert_dead_letter(connection, key)
    act(connection, dead_letters.discard)
    connection.execute("UPDATE failure_history SET acted_at = now() - interval '31 days' WHERE key <> 'recent'")
    with psycopg.connect(connection.info.dsn, password=connection.info.password) as other:
        other.execute("SELECT FROM failure_history WHERE key = 'locked' FOR UPDATE")
        assert Ledger("other").cleanup.delete_expired(connection, datetime.now(UTC) - timedelta(days=30), 10) == 1
    assert sorted(history(connection)) == [("locked",), ("recent",)]
