"""Resettable servers and a manual clock for the state machines."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import psycopg
import redis

from outbox.embedded import EmbeddedServerError, PostgresServer, ValkeyServer
from outbox.postgres import schema as schemas
from pytest_outbox import _with_database, started
from tests.support.bouncer import Bouncer
from tests.support.wal import LAZY_WAL, crash


class Clock:
    """Replaces the `time` module to make examples deterministic. Each reading advances it by `slow` seconds."""

    time = staticmethod(time.time)

    def __init__(self) -> None:
        self.now, self.slow = 1000.0, 0.0

    def monotonic(self) -> float:
        self.now += self.slow
        return self.now


class Sandbox:
    """A database and a dedicated Redis server that can be saved and restored.

    Args:
        template: A database with the outbox and consumer tables.
        prepare: Creates the initial state, given the URL of a copy of the template.

    Attributes:
        pooled_url: the database behind PgBouncer; None if that is not installed.
    """

    def __init__(
        self,
        postgres: PostgresServer,
        bouncer: Bouncer | None,
        redis_url: str,
        template: str,
        prepare: Callable[[str], object],
    ) -> None:
        self.postgres, postgres_url = postgres, postgres.url
        self._admin = psycopg.connect(postgres_url, autocommit=True)
        self._name = f"model_{secrets.token_hex(6)}"
        self._template, self._copy = f"{self._name}_template", f"{self._name}_copy"
        self.database_url = _with_database(postgres_url, self._name)
        self.pooled_url = bouncer.through(self.database_url) if bouncer else None
        self.redis_url = redis_url
        self.redis: Any = redis.Redis.from_url(redis_url)
        self._clone(template, self._template)
        prepare(_with_database(postgres_url, self._template))

    def begin(self) -> None:
        """Reset both servers to the initial state."""
        self._reconnect()
        self.redis.flushall()
        self.redis.script_flush()
        self._clone(self._template, self._name)

    def crash(self) -> int:
        """Kill and restart PostgreSQL. Return the number of ledger rows lost."""
        return crash(self.postgres, self.database_url)

    def _reconnect(self) -> None:
        """Reconnect, because any machine that shares the server may have killed it."""
        self._admin.close()
        self._admin = psycopg.connect(self.postgres.url, autocommit=True)

    def close(self) -> None:
        self._reconnect()
        for name in (self._name, self._template, self._copy):
            self._admin.execute(f'DROP DATABASE IF EXISTS "{name}" WITH (FORCE)')
        self._admin.close()
        self.redis.close()

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(self.database_url, autocommit=True, options="-c lock_timeout=5s")

    def copy_database(self) -> None:
        """Back up the database. This closes all its connections, like a restart."""
        self._admin.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", (self._name,))
        self._clone(self._name, self._copy)

    def restore_database(self) -> None:
        """Replace the database with the backup."""
        self._clone(self._copy, self._name)

    def _clone(self, source: str, target: str) -> None:
        self._admin.execute(f'DROP DATABASE IF EXISTS "{target}" WITH (FORCE)')
        self._admin.execute(f'CREATE DATABASE "{target}" TEMPLATE "{source}"')

    def save_redis(self) -> dict[bytes, bytes]:
        """Return a dump of every key."""
        keys = sorted(self.redis.keys("*"))
        return {key: self.redis.dump(key) for key in keys}

    def restore_redis(self, saved: dict[bytes, bytes]) -> None:
        self.redis.flushall()
        for key, value in saved.items():
            self.redis.restore(key, 0, value)


@contextmanager
def own_servers() -> Iterator[tuple[PostgresServer, Bouncer | None, str, str]]:
    """Start servers and yield the leading arguments of `Sandbox`."""
    with started(PostgresServer, settings=LAZY_WAL) as postgres, started(ValkeyServer) as valkey, ExitStack() as stack:
        bouncer = None
        with suppress(EmbeddedServerError):  # not installed
            bouncer = Bouncer(postgres.url, pool_size=10)
        if bouncer:
            stack.enter_context(bouncer)
        name = "tables"
        with psycopg.connect(postgres.url, autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        for side in ("outbox", "consumer"):
            schemas.upgrade(_with_database(postgres.url, name), side)
        yield postgres, bouncer, valkey.url, name
