"""Two named outboxes and the unnamed one, which publish to a consumer in the unnamed outbox's database."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import psycopg
from typer.testing import Result

from consumer import Consumer
from consumer.cli import app as consumer_app
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support.cached_cli import invoke
from tests.support.waiting import eventually

OUTBOXES = (None, "eu", "us")


class SharedTopics:
    """Relays and workers that the test advances one iteration at a time."""

    def __init__(
        self, migrated_databases: Callable[..., str], redis_url: str, stack: ExitStack, prefix: str = ""
    ) -> None:
        self.urls = {
            name: migrated_databases("outbox") if name else migrated_databases("outbox", "consumer")
            for name in OUTBOXES
        }
        self.redis_url, self.prefix, self._stack = redis_url, prefix, stack
        self.environment = {"DATABASE_URL": self.urls[None], "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
        self._running: list[Relay | Worker] = []
        self._connections: dict[str, psycopg.Connection[Any]] = {}  # by URL; they stay open because conditions poll

    def settings(self, name: str | None, **options: Any) -> RelaySettings:
        return RelaySettings(**(self._options(name) | {"name": name, "trim_seconds": 0.02} | options))

    def start_relays(self, *names: str | None, **options: Any) -> None:
        for name in names or OUTBOXES:
            self._start(Relay(self.settings(name, **options)))

    def start_worker(self, consumer: Consumer, **options: Any) -> None:
        self._start(Worker(consumer, ConsumerSettings(**(self._options(None) | {"block_seconds": 0.02} | options))))

    def record(self, name: str | None, *events: Event) -> list[str]:
        connection = self._connect(name)
        with connection.transaction():
            record(connection, *events)
        return [str(each.id) for each in events]

    def run(self, until: Callable[[], object]) -> None:
        eventually(lambda: [each.run_once() for each in self._running] and until())

    def sql(self, name: str | None, statement: str, *parameters: Any) -> list[tuple[Any, ...]]:
        cursor = self._connect(name).execute(statement.encode(), parameters)
        return cursor.fetchall() if cursor.description is not None else []

    def command(self, *arguments: str, code: int = 0, **environment: str) -> Result:
        result = invoke(consumer_app, arguments, env=self.environment | environment)
        assert result.exit_code == code, (result.output, result.exception)
        return result

    def json(self, *arguments: str, code: int = 0, **environment: str) -> Any:
        return json.loads(self.command(*arguments, "--json", code=code, **environment).stdout)

    def _connect(self, name: str | None) -> psycopg.Connection[Any]:
        url = self.urls[name]
        if url not in self._connections:
            self._connections[url] = self._stack.enter_context(psycopg.connect(url, autocommit=True))
        return self._connections[url]

    def _options(self, name: str | None) -> dict[str, Any]:
        addresses = {"database_url": self.urls[name], "redis_url": self.redis_url, "key_prefix": self.prefix}
        return addresses | {"check_seconds": 0.02}

    def _start(self, process: Relay | Worker) -> None:
        self._stack.callback(process.close)
        self._running.append(process)
