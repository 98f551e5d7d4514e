"""Services that have a database each and share only Redis. The test advances their relays and workers."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import psycopg
from typer.testing import Result

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, Job, record
from outbox.cli import app
from outbox.diagnostics.judge.problems import Thresholds, problems
from outbox.diagnostics.models import Status
from outbox.diagnostics.monitoring import detailed_overview
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support import cached_cli
from tests.support.relay_harness import drain


class Team:
    """A service with a migrated database. `stack` closes its relay and workers."""

    def __init__(self, url: str, redis_url: str, prefix: str, stack: ExitStack) -> None:
        self.url = url
        self.servers: dict[str, Any] = {"database_url": url, "redis_url": redis_url, "key_prefix": prefix}
        self.environment = {"DATABASE_URL": url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
        self._stack = stack
        self._relay: Relay | None = None

    def publish(self, *events: Event | Job, **relay_options: Any) -> None:
        """Record and publish events. The first call starts the relay with `relay_options`."""
        with psycopg.connect(self.url) as connection:
            for event in events:
                record(connection, event)
        if self._relay is None:
            self._relay = Relay(RelaySettings(**self.servers, check_seconds=0.001, **relay_options))
            self._stack.callback(self._relay.close)
        drain(self._relay)

    def start(self, consumer: Consumer, **options: Any) -> Worker:
        worker = Worker(consumer, ConsumerSettings(**self.servers, block_seconds=0.001, **options))
        self._stack.callback(worker.close)
        worker.run_once()
        return worker

    def status(self, **servers: Any) -> Status:
        return detailed_overview(RelaySettings(**self.servers | servers), redis_seconds=30).status

    def levels(self, **thresholds: Any) -> dict[str, str]:
        """Return the level of each current problem, by code."""
        found = detailed_overview(RelaySettings(**self.servers), redis_seconds=30)
        return {each.code: each.level for each in problems(found, Thresholds(**thresholds))}

    def run(self, *arguments: str, **environment: str) -> Result:
        """Run an `outbox` command in this process."""
        return cached_cli.invoke(app, arguments, env=self.environment | environment)

    def sql(self, statement: str) -> None:
        with psycopg.connect(self.url) as connection:
            connection.execute(statement.encode())


NewTeam = Callable[..., Team]
