"""Redis and Valkey connection URLs for a single server, a cluster or Sentinel."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, Literal
from urllib.parse import unquote, urlsplit

from outbox.settings.url_syntax import ESCAPES, describe_option, escape_credentials

Host = tuple[str, int]

_SEVERAL: Final = re.compile(r"(rediss?)\+(cluster|sentinel)://([^/?#]*)([^?#]*)(\?[^#]*)?")
_PORTS: Final = {"cluster": 6379, "sentinel": 26379}
#: URL options that apply only to sentinel connections.
_TO_SENTINELS: Final = ("sentinel_username", "sentinel_password")
#: Options whose value may contain an unescaped @, or that commonly precede one.
_COMMON_OPTIONS: Final = frozenset({
    "db", "username", "password", "client_name", "protocol", "socket_timeout", "socket_connect_timeout",
    "health_check_interval", "ssl", "ssl_cert_reqs", "ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_password",
    "sentinel_username", "sentinel_password",
})  # fmt: skip


def normalize(url: str) -> str:
    """Rewrite Valkey schemes, unescaped passwords and the TLS options of other clients for `RedisAddress.parse`.

    Raises:
        ValueError: The URL is malformed. The message omits it.
    """
    scheme, separator, rest = url.partition("://")
    scheme = re.sub("^valkey", "redis", scheme.lower())
    if not separator or not re.fullmatch(r"unix|rediss?(\+cluster|\+sentinel)?", scheme):
        raise ValueError(_FORMS)
    try:
        location, _, query = escape_credentials(f"{scheme}://{rest}", _COMMON_OPTIONS).partition("?")
    except ValueError as error:
        raise ValueError(f"is not a Redis URL: {error}") from None
    options = []
    for option in filter(None, query.split("&")):
        name, _, value = option.lower().partition("=")
        if name == "ssl" and value in ("true", "1"):
            location = re.sub("^rediss?", "rediss", location)
        elif name == "ssl_cert_reqs":  # Celery's form: CERT_NONE
            options.append(f"{name}={value.removeprefix('ssl.').removeprefix('cert_')}")
        elif name != "ssl" or value not in ("false", "0") or scheme.startswith("rediss"):
            options.append(option)
    return f"{location}?{'&'.join(options)}" if options else location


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
    options: dict[str, Any] = field(repr=False)
    hosts: tuple[Host, ...] = ()
    service: str = ""
    sentinel_options: dict[str, Any] | None = field(default=None, repr=False)

    @classmethod
    @lru_cache(maxsize=8)  # `_checked` takes milliseconds, and worker restarts must be fast
    def parse(cls, url: str) -> RedisAddress:
        """Parse a URL with a ``redis`` (not ``valkey``) scheme. The result is cached and must not be mutated.

        Raises:
            ValueError: The URL is malformed. The message omits the URL, which may contain a password.
        """
        try:
            return cls._parse(url)
        except _InvalidOption:
            location, _, query = url.partition("?")
        options = query.split("&")
        names = [option.partition("=")[0] for option in options]
        for index, name in enumerate(names):
            try:
                cls._parse(f"{location}?{'&'.join(options[: index + 1])}")
            except ValueError:
                tls = "; TLS options require rediss://" if name.startswith("ssl") and url[:6] != "rediss" else ""
                raise ValueError(
                    f"{describe_option(names, index)} is not supported by redis-py or has an invalid value{tls}"
                ) from None
        raise ValueError(_FORMS)

    @classmethod
    def _parse(cls, url: str) -> RedisAddress:
        from redis.connection import parse_url

        found = _SEVERAL.fullmatch(url)
        scheme, kind, authority, path, query = found.groups(default="") if found else ("", "", "", "", "")
        credentials, at, hosts = authority.rpartition("@")
        if "@" in credentials or "," in credentials:
            raise ValueError(f"is not a Redis URL: all hosts share one login; {ESCAPES}")
        try:
            one = f"{scheme}://{credentials}{at}host{query}" if found else url
            options = parse_url(one)  # type: ignore[no-untyped-call]  # redis-py has no types for it
        except ValueError:
            if "?" in url:
                cls._parse(url.partition("?")[0])  # raises if the options are not the cause
                raise _InvalidOption from None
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
                raise _InvalidOption from None
        return self


class _InvalidOption(ValueError):
    """redis-py rejected a query option."""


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
