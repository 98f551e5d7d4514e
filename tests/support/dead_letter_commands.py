"""A harness for the dead letter commands."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg
from psycopg import sql
from typer.testing import Result

from consumer.cli import app
from tests.support.cached_cli import invoke

NAME = "wallet"


class DeadLetterCommands:
    """Runs ``consumer`` commands on dead letters and waiting events inserted directly into the tables."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.db = psycopg.connect(url, autocommit=True)

    def run(self, *arguments: str) -> Result:
        return invoke(app, arguments, env={"DATABASE_URL": self.url, "CONSUMER_SCHEMA": None})

    def output(self, *arguments: str, code: int = 0) -> str:
        """Run a command, check its exit code, and return its standard output."""
        result = self.run(*arguments)
        assert result.exit_code == code, (result.output, result.exception)
        return result.stdout

    def json(self, *arguments: str) -> Any:
        """Run a command with ``--json`` and return the parsed output."""
        return json.loads(self.output(*arguments, "--json"))

    def numbers(self, *arguments: str) -> list[int]:
        return [letter["number"] for letter in self.json("dead", "list", NAME, *arguments)]

    def add_dead_letter(self, event: uuid.UUID | None = None, *, outcome: str | None = "dead", **columns: Any) -> int:
        """Insert a dead letter and its ledger row, and return its number."""
        given: dict[str, Any] = {
            "consumer": NAME,
            "stream": "payments:1",
            "stream_id": f"{uuid.uuid4().int % 10**12}-0",
            "event_id": event,
            "reason": "failed",
            "error": "ValueError: no",
            "error_class": "ValueError",
            "fields": [b"data", b'{"n":1}'],
            "attempts": 8,
            "topic": "payments",
            "type": "credited",
            "key": "A",
            "version": 1,
        }
        given |= columns
        number = self._insert("dead_letters", given)
        if event is not None and outcome is not None:
            self.db.execute(
                "INSERT INTO public.processed_messages (consumer, event_id, outcome, processed_at) "
                "VALUES (%s, %s, %s, now() - interval '1 day') ON CONFLICT DO NOTHING",
                (given["consumer"], event, outcome),
            )
        return number

    def add_waiting(self, event: uuid.UUID | None = None, **columns: Any) -> None:
        """Insert a waiting event."""
        given: dict[str, Any] = {
            "consumer": NAME,
            "stream": "payments",
            "stream_id": "1-0",
            "topic": "payments",
            "event_id": event or uuid.uuid4(),
            "type": "credited",
            "key": "A",
            "version": 1,
            "fields": [b"data", b"1"],
            "reason": "failed",
        } | columns
        if given["reason"] not in ("failed", "key_blocked"):
            given["give_up_at"] = "2030-01-01T00:00:00Z"
        self._insert("message_failures", given)

    def _insert(self, table: str, given: dict[str, Any]) -> int:
        statement = sql.SQL("INSERT INTO {} ({}) VALUES ({}) RETURNING id").format(
            sql.Identifier("public", table),
            sql.SQL(", ").join(map(sql.Identifier, given)),
            sql.SQL(", ").join([sql.Placeholder()] * len(given)),
        )
        row = self.db.execute(statement, list(given.values())).fetchone()
        assert row is not None
        return int(row[0])

    def all(self, query: str, *parameters: Any) -> list[tuple[Any, ...]]:
        return self.db.execute(query, parameters).fetchall()

    def waiting(self) -> list[tuple[Any, ...]]:
        """Return the IDs of waiting events in retry order."""
        return [row[0] for row in self.all("SELECT event_id FROM public.message_failures ORDER BY next_attempt_at, id")]

    def outcome(self, event: uuid.UUID) -> str | None:
        rows = self.all(
            "SELECT outcome FROM public.processed_messages WHERE consumer = %s AND event_id = %s", NAME, event
        )
        return rows[0][0] if rows else None

    @contextmanager
    def holding(self, query: str, *parameters: Any) -> Iterator[None]:
        """Run a statement in another transaction, which stays open during the block."""
        with psycopg.connect(self.url) as other:
            other.execute(query, parameters)
            yield
            other.rollback()


def ids(number: int) -> list[uuid.UUID]:
    """Return IDs whose sort order is unrelated to their creation order."""
    return [uuid.uuid4() for _ in range(number)]
