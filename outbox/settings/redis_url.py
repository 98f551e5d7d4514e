"""Redis and Valkey connection URLs for a single server, a cluster or Sentinel."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, Literal
from urllib.parse import unquote, urlsplit

Host = tuple[str, int]

_SEVERAL: Final = re.compile(r"(rediss?)\+(cluster|sentinel)://([^/?#]*)([^?#]*)(\?[^#]*)?")
_PORTS: Final = {"cluster": 6379, "sentinel": 26379}
#: URL options that apply only to sentinel connections.
_TO_SENTINELS: Final = ("sentinel_username", "sentinel_password")


@dataclass(frozen=True, slots=True)
class RedisAddress:
    """A parsed connection URL.

    Attributes:
        hosts: Cluster seed nodes or sentinels. Empty for a single server.
        service: The Sentinel service name.
        options: redis-py connection options. For a single server, they include its location.
        sentinel_options: Connection options for the sentinels.
    """

    kind: Literal["server", "cluster", "sentinel"]
    options: dict[str, Any]
    hosts: tuple[Host, ...] = ()
    service: str = ""
    sentinel_options: dict[str, Any] | None = None

    @classmethod
    @lru_cache(maxsize=8)  # `_checked` takes milliseconds, and worker restarts must be fast
    def parse(cls, url: str) -> RedisAddress:
        """Parse a URL with a ``redis`` (not ``valkey``) scheme. The result is cached and must not be mutated.

        Raises:
            ValueError: The URL is malformed. The message omits the URL, which may contain a password.
        """
        from redis.connection import parse_url

        found = _SEVERAL.fullmatch(url)
        scheme, kind, authority, path, query = found.groups(default="") if found else ("", "", "", "", "")
        credentials, at, hosts = authority.rpartition("@")
        if "@" in credentials or "," in credentials:  # all hosts share one login; escape these as %40 and %2C
            raise ValueError(_FORMS)
        try:
            one = f"{scheme}://{credentials}{at}host{query}" if found else url
            options = parse_url(one)  # type: ignore[no-untyped-call]  # redis-py has no types for it
        except ValueError:
            raise ValueError(_FORMS) from None
        if url.startswith("rediss"):  # redis-py before version 6 does not verify TLS host names by default
            options.setdefault("ssl_check_hostname", options.get("ssl_cert_reqs") != "none")
        if not found:
            return cls("server", options)._checked()
        del options["host"]
        members = tuple(_member(host, _PORTS[kind]) for host in hosts.split(","))
        if kind == "cluster":
            if path not in ("", "/", "/0") or options.pop("db", 0):
                raise ValueError("a cluster supports only database 0 (redis+cluster://host:port,host:port)")
            return cls("cluster", options, members)._checked()
        if not (named := re.fullmatch(r"/([^/]+)(?:/(\d*))?", path)):
            raise ValueError("has a missing or invalid service name (redis+sentinel://host:port,host:port/service/0)")
        options.setdefault("db", int(named[2] or 0))
        login = {name.removeprefix("sentinel_"): options.pop(name) for name in _TO_SENTINELS if name in options}
        tls = {name: value for name, value in options.items() if name.startswith("ssl_") or name == "connection_class"}
        return cls("sentinel", options, members, unquote(named[1]), login | tls)._checked()

    def _checked(self) -> RedisAddress:
        """Validate the options now, because redis-py only does so on the first connection."""
        from redis.connection import ConnectionPool

        for options in (self.options, self.sentinel_options or {}):
            try:
                pool = ConnectionPool(**options)
                pool.connection_class(**pool.connection_kwargs)
            except Exception:  # the class depends on the redis-py version
                raise ValueError("has an option that redis-py does not support, or an invalid option value") from None
        return self


_FORMS = "is not a Redis URL (redis://host:port/0; rediss://, unix://, redis+cluster://, redis+sentinel://)"


def _member(text: str, port: int) -> Host:
    try:
        parts = urlsplit(f"//{text}")
        host, port = parts.hostname, parts.port or port
    except ValueError:
        host = None
    if not host or "@" in text:
        raise ValueError(_FORMS)
    return host, port
