"""Resettable servers and a manual clock for the state machines."""

from __future__ import annotations

import secrets
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from unittest import mock

import psycopg
import redis

from outbox import clock
from outbox.embedded import EmbeddedServerError, PostgresServer, ValkeyServer, postgres_servers
from outbox.postgres import schema as schemas
from pytest_outbox import _with_database, started
from tests.support.bouncer import Bouncer
from tests.support.wal import LAZY_WAL, crash


class Clock:
    """Replaces the `clock` module to make examples deterministic. Each reading advances it by `slow` seconds."""

    def __init__(self) -> None:
        self.now, self.slow = 1000.0, 0.0

    def monotonic(self) -> float:
        self.now += self.slow
        return self.now

    def __getattr__(self, name: str) -> Any:
        return getattr(clock, name)

    @contextmanager
    def installed(self, *packages: str) -> Iterator[None]:
        """Replace `clock` in every imported module of the packages."""
        with ExitStack() as stack:
            for name, module in list(sys.modules.items()):
                if name.startswith(packages) and vars(module).get("clock") is clock:
                    stack.enter_context(mock.patch.object(module, "clock", self))
            yield


class Sandbox:
    """Databases and a dedicated Redis server that can be saved and restored.

    Args:
        template: A database with the outbox and consumer tables.
        prepare: Creates the initial state, given the URL of a copy of the template.
    """

    def __init__(
        self,
        postgres: PostgresServer,
        bouncer: Bouncer | None,
        valkey: ValkeyServer,
        template: str,
        prepare: Callable[[str], object],
    ) -> None:
        self.postgres, self._bouncer, self._valkey = postgres, bouncer, valkey
        self._admin = psycopg.connect(postgres.url, autocommit=True)
        self._name = f"model_{secrets.token_hex(6)}"
        self._databases: set[str] = set()
        self.has_pooler = bouncer is not None
        self.redis_url = valkey.url
        self.redis: Any = redis.Redis.from_url(valkey.url)
        self._create("template", template)
        prepare(self.url("template"))

    def begin(self) -> None:
        """Reset both servers to the initial state."""
        self._reconnect()
        self.redis.flushall()
        self.redis.script_flush()
        self.clone("template", "")

    def crash(self) -> int:
        """Kill and restart PostgreSQL. Return the number of ledger rows lost."""
        return crash(self.postgres, self.url())

    def _reconnect(self) -> None:
        """Reconnect, because any machine that shares the server may have killed it."""
        self._admin.close()
        self._admin = psycopg.connect(self.postgres.url, autocommit=True)

    def close(self) -> None:
        self._reconnect()
        for name in self._databases:
            self._admin.execute(f'DROP DATABASE IF EXISTS "{name}" WITH (FORCE)')
        self._admin.close()
        self.redis.close()

    def url(self, database: str = "", *, pooled: bool = False) -> str:
        """Return the URL of the main database or of a named one, through PgBouncer if that is wanted and installed."""
        url = _with_database(self.postgres.url, self._full_name(database))
        return self._bouncer.through(url) if pooled and self._bouncer else url

    def connect(self, database: str = "") -> psycopg.Connection[Any]:
        return psycopg.connect(self.url(database), autocommit=True, options="-c lock_timeout=5s")

    def clone(self, source: str, target: str) -> None:
        """Replace a database with a copy of another. This closes all connections to both, like a restart."""
        self._disconnect(source)
        self._create(target, self._full_name(source))

    def move(self, database: str) -> None:
        """Replace a database with its restored dump, in which every row has a new transaction ID."""
        self._disconnect(database)
        binaries = postgres_servers()[max(postgres_servers())]
        dump = subprocess.check_output([binaries / "pg_dump", "--format=custom", self.url(database)])
        self._create(database, "template0")
        restore = [binaries / "pg_restore", "--single-transaction", "--dbname", self.url(database)]
        subprocess.run(restore, input=dump, check=True)

    def _full_name(self, database: str) -> str:
        return f"{self._name}_{database}" if database else self._name

    def _disconnect(self, database: str) -> None:
        query = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s"
        self._admin.execute(query, (self._full_name(database),))

    def _create(self, database: str, template: str) -> None:
        name = self._full_name(database)
        self._admin.execute(f'DROP DATABASE IF EXISTS "{name}" WITH (FORCE)')
        self._admin.execute(f'CREATE DATABASE "{name}" TEMPLATE "{template}"')
        self._databases.add(name)

    def save_redis(self) -> dict[bytes, bytes]:
        """Return a dump of every key."""
        keys = sorted(self.redis.keys("*"))
        return {key: self.redis.dump(key) for key in keys}

    def restore_redis(self, saved: dict[bytes, bytes]) -> None:
        self.redis.flushall()
        for key, value in saved.items():
            self.redis.restore(key, 0, value)

    def restart_redis(self) -> None:
        """Restart Redis with all its data."""
        self.redis.save()
        self._valkey.restart()
        self.redis.connection_pool.disconnect()


@contextmanager
def own_servers() -> Iterator[tuple[PostgresServer, Bouncer | None, ValkeyServer, str]]:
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
        yield postgres, bouncer, valkey, name
