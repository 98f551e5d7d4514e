"""PostgreSQL connection URLs, including those written for other drivers."""

from __future__ import annotations

import re
from typing import Any, Final
from urllib.parse import unquote

import psycopg
from psycopg.conninfo import conninfo_to_dict

from outbox.settings.url_syntax import ESCAPES, describe_option, escape_credentials

_SCHEME: Final = re.compile(r"(?:jdbc:)?(?:postgres|postgresql|postgis|pgsql)(?:\+\w+)?://", re.IGNORECASE)
_LIBPQ: Final = frozenset(option.keyword.decode() for option in psycopg.pq.Conninfo.parse(b"")) | {"requiressl"}
#: Options of asyncpg and JDBC that libpq has under another name.
_RENAMED: Final = {
    "ssl": "sslmode",
    "timeout": "connect_timeout",
    "connectTimeout": "connect_timeout",
    "ApplicationName": "application_name",
    "channelBinding": "channel_binding",
}
#: Options that tune another driver's pool or statement cache. Poolers are detected when connecting.
_IGNORED: Final = frozenset({
    "prepared_statement_cache_size", "statement_cache_size", "max_cached_statement_lifetime", "command_timeout",
    "async_fallback", "pgbouncer", "connection_limit", "pool_timeout", "socket_timeout", "prepareThreshold",
    "prepare_threshold", "conn_max_age", "conn_health_checks", "pool_max_conns", "pool_min_conns",
    "default_query_exec_mode", "uselibpqcompat", "supa",
})  # fmt: skip
_SCHEMA: Final = frozenset({"schema", "currentSchema", "search_path"})
_KNOWN: Final = _LIBPQ | _RENAMED.keys() | _IGNORED | _SCHEMA
_SSL_MODES: Final = {"true": "require", "1": "require", "no-verify": "require", "false": "disable", "0": "disable"}
_FORMS: Final = "is not a PostgreSQL URL (postgresql://user@host:port/name) or a libpq key=value string"


def parse(url: str) -> tuple[str, dict[str, Any]]:
    """Return the connection string for libpq and its parameters.

    Raises:
        ValueError: The URL is malformed. The message omits it, because it may contain a password.
    """
    scheme = _SCHEME.match(url)
    if scheme:
        url = escape_credentials(f"postgresql://{url[scheme.end() :]}", _KNOWN)
        location, _, query = url.partition("?")
        credentials = location.split("/")[2].rpartition("@")[0]
        if "@" in credentials and ":" in credentials:  # libpq would read part of the password as the host
            raise ValueError(f"contains more than one @; {ESCAPES}")
        query = _translate(query)
        url = f"{location}{'' if location.count('/') > 2 else '/'}?{query}" if query else location
    elif url and not re.match(r"\w+\s*=", url):
        raise ValueError(_FORMS)
    try:
        parameters = conninfo_to_dict(url)
    except (psycopg.Error, UnicodeError):
        hint = f"has an invalid character or %-escape; {ESCAPES}"
        raise ValueError(hint if scheme else f"{_FORMS}; quote values that contain spaces") from None
    if not re.fullmatch(r"[\d, ]*", str(parameters.get("port") or "")):
        raise ValueError("the port is not a number")
    return url, parameters


def _translate(query: str) -> str:
    """Rewrite the options of other drivers for libpq."""
    pairs = [item.partition("=")[::2] for item in query.split("&") if item]
    names = [unquote(name) for name, _ in pairs]
    options: dict[str, str] = {}
    for index, (name, (_, value)) in enumerate(zip(names, pairs, strict=True)):
        if name not in _KNOWN:
            raise ValueError(f"{describe_option(names, index)} is not supported by libpq; remove it")
        if name in _SCHEMA and value != "public":
            raise ValueError(
                f"{describe_option(names, index)} is not supported by libpq; set OUTBOX_SCHEMA and CONSUMER_SCHEMA "
                "for the library's tables, and options=-csearch_path%3DNAME for your own"
            )
        if name in _IGNORED | _SCHEMA or (name in _RENAMED and _RENAMED[name] in names):
            continue
        name = _RENAMED.get(name, name)
        options[name] = _SSL_MODES.get(value.lower(), value) if name == "sslmode" else value.replace("=", "%3D")
    hosts = [re.fullmatch(r"([^:/,]+):(\d+)", unquote(value)) for name, value in pairs if name == "host"]
    if hosts and all(hosts):  # SQLAlchemy's form for several hosts: host=a:5432&host=b:5432
        options["host"], options["port"] = (",".join(host[part] for host in hosts if host) for part in (1, 2))
    return "&".join(f"{name}={value.replace('@', '%40')}" for name, value in options.items())
