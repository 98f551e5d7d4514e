"""Servers that one example after the other may ruin, and clocks that it may turn."""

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
    """Stands for `time` in modules of the product: it stands still until somebody turns it, so that an example does the same
    each time. Every look at it takes `slow` seconds."""

    time = staticmethod(time.time)

    def __init__(self) -> None:
        self.now, self.slow = 1000.0, 0.0

    def monotonic(self) -> float:
        self.now += self.slow
        return self.now


class Place:
    """A database that can be copied and taken back, and a Redis of our own.

    Args:
        template: a database with the tables of both sides.
        prepare: does in a copy of it, by its address, what every example begins with.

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
        """Everything is as if nobody had ever used it."""
        self._reconnect()
        self.redis.flushall()
        self.redis.script_flush()
        self._clone(self._template, self._name)

    def crash(self) -> int:
        """Kill and restart PostgreSQL. Return the number of ledger rows lost."""
        return crash(self.postgres, self.database_url)

    def _reconnect(self) -> None:
        """Any machine on the same server may have killed it."""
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
        """Keep a copy; all connections end, as when PostgreSQL is restarted."""
        self._admin.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", (self._name,))
        self._clone(self._name, self._copy)

    def restore_database(self) -> None:
        """Put the copy in the place of the database."""
        self._clone(self._copy, self._name)

    def _clone(self, source: str, target: str) -> None:
        self._admin.execute(f'DROP DATABASE IF EXISTS "{target}" WITH (FORCE)')
        self._admin.execute(f'CREATE DATABASE "{target}" TEMPLATE "{source}"')

    def save_redis(self) -> dict[bytes, bytes]:
        """All that Redis has, as in a dump."""
        keys = sorted(self.redis.keys("*"))
        return {key: self.redis.dump(key) for key in keys}

    def restore_redis(self, saved: dict[bytes, bytes]) -> None:
        self.redis.flushall()
        for key, value in saved.items():
            self.redis.restore(key, 0, value)


@contextmanager
def own_servers() -> Iterator[tuple[PostgresServer, Bouncer | None, str, str]]:
    """The arguments of a `Place`: servers that are started for it, and the name of a database."""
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
