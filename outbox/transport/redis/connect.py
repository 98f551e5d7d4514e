"""Connect by URL to a standalone server, a cluster or a Sentinel-managed primary."""

from __future__ import annotations

from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

from outbox.settings.redis_url import RedisAddress
from outbox.transport.redis.cluster import Cluster
from outbox.transport.redis.servers import Server


def connect(url: str, *, timeout_seconds: float, block_seconds: float = 0.0) -> Server | Cluster:
    """Return a lazily connecting client with a reply timeout of `timeout_seconds` plus `block_seconds`.

    Options in the URL take precedence. Client retries are disabled: callers first check whether a command took effect.

    Raises:
        ValueError: The URL is malformed.
    """
    address = RedisAddress.parse(url)
    defaults: dict[str, Any] = {"socket_timeout": timeout_seconds + block_seconds, "retry": Retry(NoBackoff(), 0)}
    if "path" not in address.options:
        defaults |= {"socket_connect_timeout": timeout_seconds, "socket_keepalive": True}
    options = defaults | address.options
    if address.kind == "cluster":
        return Cluster(address.hosts, options)
    if address.kind == "server":
        return Server(redis.Redis.from_pool(redis.ConnectionPool(**options)))
    sentinel_options: dict[str, Any] = defaults | {"socket_timeout": timeout_seconds} | (address.sentinel_options or {})
    for client_options in (options, sentinel_options):  # Sentinel selects its own connection class through `ssl`
        client_options["ssl"] = client_options.pop("connection_class", None) is not None
    sentinel = Sentinel(address.hosts, sentinel_kwargs=sentinel_options, **options)  # type: ignore[no-untyped-call]
    sentinel.sentinels = [_Sentinel(host=host, port=port, **sentinel_options) for host, port in address.hosts]
    primary: redis.Redis = sentinel.master_for(address.service)  # type: ignore[no-untyped-call]
    return Server(primary)


class _Sentinel(redis.Redis):
    """A client with a repr that is safe in error messages. Some redis-py versions include the password."""

    def __repr__(self) -> str:
        options = self.connection_pool.connection_kwargs
        return f"sentinel {options['host']}:{options['port']}"
