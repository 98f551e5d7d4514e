"""The servers that the cases share. Each case has its own database, role and key prefix."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Self

import psycopg
import redis

from outbox.embedded import ValkeyServer
from pytest_outbox import new_database, started
from tests.support.cached_postgres import CachedPostgres
from tests.support.cluster import Cluster
from tests.support.sentinels import NAME, Watched

#: Silence after which a Redis node counts as failed. A busy machine must not cause a failover.
_NODE_TIMEOUT_SECONDS = 60


class Servers(ExitStack):
    """Starts each Redis deployment on first use. Thread-safe."""

    def __enter__(self) -> Self:
        self._redis_urls: dict[str, str] = {}
        self._starting = threading.Lock()
        settings = {"fsync": "off", "max_connections": "500"}
        self.postgres = self.enter_context(started(CachedPostgres, settings=settings))
        rules = self.postgres.data_dir / "data" / "pg_hba.conf"
        rules.write_text("host all +with_password 127.0.0.1/32 scram-sha-256\n" + rules.read_text())
        self.execute("CREATE ROLE with_password; SELECT pg_reload_conf()")
        return self

    def execute(self, statement: str) -> None:
        with psycopg.connect(self.postgres.url, autocommit=True) as connection:
            connection.execute(statement)

    @contextmanager
    def database(self) -> Iterator[tuple[str, str]]:
        """Create an empty database. Yield its URL for the superuser, and the role that owns it."""
        role = f"shop_{secrets.token_hex(4)}"
        with new_database(self.postgres.url) as url:
            with psycopg.connect(url, autocommit=True) as connection:
                connection.execute(f"CREATE ROLE {role} LOGIN; ALTER DATABASE {connection.info.dbname} OWNER TO {role}")
            yield url, role

    def redis_url(self, kind: str) -> str:
        with self._starting:
            if kind not in self._redis_urls:
                self._redis_urls[kind] = self._start_redis(kind)
            return self._redis_urls[kind]

    def _start_redis(self, kind: str) -> str:
        if kind == "standalone":
            return self.enter_context(started(ValkeyServer)).url
        if kind == "cluster":
            cluster = self.enter_context(Cluster(replicas=False))
            cluster.set_node_timeout(_NODE_TIMEOUT_SECONDS)
            return cluster.url
        watched = self.enter_context(Watched())
        for sentinel in watched.sentinels:
            with redis.Redis.from_url(sentinel.url, protocol=2) as client:
                client.execute_command("SENTINEL", "SET", NAME, "down-after-milliseconds", _NODE_TIMEOUT_SECONDS * 1000)
        return watched.url
