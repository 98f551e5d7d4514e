"""Connect by URL to a standalone server, a cluster or a Sentinel-managed primary."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.credentials import CredentialProvider
from redis.retry import Retry
from redis.sentinel import Sentinel

from outbox.settings.credentials import CredentialSource, CredentialsUnavailable, source_of
from outbox.settings.redis_url import RedisAddress, normalize
from outbox.transport.redis.cluster import Cluster
from outbox.transport.redis.servers import Server


def connect(url: str, *, timeout_seconds: float, block_seconds: float = 0.0) -> Server | Cluster:
    """Return a lazily connecting client with a reply timeout of `timeout_seconds` plus `block_seconds`.

    Options in the URL take precedence. Client retries are disabled: callers first check whether a command took effect.

    Raises:
        ValueError: The URL is malformed.
    """
    address, source = RedisAddress.parse(normalize(url)), source_of(url)
    defaults: dict[str, Any] = {"socket_timeout": timeout_seconds + block_seconds, "retry": Retry(NoBackoff(), 0)}
    if "path" not in address.options:
        defaults |= {"socket_connect_timeout": timeout_seconds, "socket_keepalive": True}
    options = defaults | address.options
    if source and (source.file or source.callback):
        options = _with_provider(options, source)
    if address.kind == "cluster":
        return Cluster(address.hosts, options)
    if address.kind == "server":
        options.setdefault("max_connections", 1 << 20)  # a sharded endpoint needs one connection per stream
        return Server(redis.Redis.from_pool(redis.ConnectionPool(**options)))
    sentinel_options: dict[str, Any] = defaults | {"socket_timeout": timeout_seconds} | (address.sentinel_options or {})
    if source and source.file:  # the callback is for the data servers
        sentinel_options = _with_provider(sentinel_options, replace(source, callback=None), "sentinel_")
    for client_options in (options, sentinel_options):  # Sentinel selects its own connection class through `ssl`
        client_options["ssl"] = client_options.pop("connection_class", None) is not None
    sentinel = Sentinel(address.hosts, sentinel_kwargs=sentinel_options, **options)  # type: ignore[no-untyped-call]
    sentinel.sentinels = [_Sentinel(host=host, port=port, **sentinel_options) for host, port in address.hosts]
    primary: redis.Redis = sentinel.master_for(address.service)  # type: ignore[no-untyped-call]
    return Server(primary)


def _with_provider(options: dict[str, Any], source: CredentialSource, prefix: str = "") -> dict[str, Any]:
    """Replace the fixed credentials in `options`. redis-py rejects them in combination with a provider."""
    options = dict(options)
    initial = {prefix + name: options.pop(name, None) for name in ("username", "password")}
    return options | {"credential_provider": _CurrentCredentials(source, initial, prefix)}


def _logins(url: str) -> dict[str, Any]:
    address = RedisAddress.parse(normalize(url))
    return address.options | {f"sentinel_{name}": value for name, value in (address.sentinel_options or {}).items()}


class _CurrentCredentials(CredentialProvider):
    """Consults the secret file and the password callback for each new connection."""

    def __init__(self, source: CredentialSource, initial: dict[str, Any], prefix: str) -> None:
        self._source, self._initial, self._prefix = source, initial, prefix

    def get_credentials(self) -> Any:
        found = self._source.reread(_logins) or self._initial
        try:
            user, password = self._source.login(*(found.get(self._prefix + name) for name in ("username", "password")))
        except CredentialsUnavailable as error:
            raise redis.ConnectionError(str(error)) from None
        return (user, password or "") if user else (password,) if password else ()  # an empty result skips AUTH


class _Sentinel(redis.Redis):
    """A client with a repr that is safe in error messages. Some redis-py versions include the password."""

    def __repr__(self) -> str:
        options = self.connection_pool.connection_kwargs
        return f"sentinel {options['host']}:{options['port']}"
