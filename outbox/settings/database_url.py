"""PostgreSQL connection URLs, including those written for other drivers."""

from __future__ import annotations

import re
from typing import Any, Final
from urllib.parse import quote, unquote

import psycopg
from psycopg.conninfo import conninfo_to_dict

from outbox.settings.url_syntax import ESCAPES, describe_option, escape_credentials

_SCHEME: Final = re.compile(
    r"(?P<jdbc>jdbc:)?(?:postgres|postgresql|postgis|pgsql)(?P<driver>\+\w+)?://", re.IGNORECASE
)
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
#: pgjdbc's ``ssl`` option, which applies only without ``sslmode``.
_JDBC_SSL_MODES: Final = {"true": "verify-full", "": "verify-full", "false": "prefer"}
#: A value of ``options`` in which + separates the server's arguments, as in ``-c+a=1`` or ``-ca=1+-cb=2``.
_PLUS_AS_SEPARATOR: Final = re.compile(r"^-c\+|\+-[c-]\+?[\w.-]+(?:=|%3[Dd])")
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
        authority, slash, database = location.removeprefix("postgresql://").partition("/")
        query = _translate(query, jdbc=bool(scheme["jdbc"]), sqlalchemy=bool(scheme["driver"]))
        path = _escape_spaces(database)
        url = f"postgresql://{authority}/{path}?{query}" if query else f"postgresql://{authority}{slash}{path}"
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


def _translate(query: str, *, jdbc: bool, sqlalchemy: bool) -> str:
    """Rewrite the options of other drivers for libpq.

    Where drivers disagree, the one that the scheme names decides, and otherwise libpq. The result contains no + and no
    repeated option, so libpq and SQLAlchemy read it alike.
    """
    pairs = [item.partition("=")[::2] for item in query.split("&") if item]
    names = [unquote(name) for name, _ in pairs]
    options: dict[str, list[str]] = {}
    for index, (name, (_, value)) in enumerate(zip(names, pairs, strict=True)):
        if name == "sslfactory":
            raise ValueError(
                f"{describe_option(names, index)} is not supported by libpq; replace it with sslrootcert=FILE to "
                "verify the server's certificate, or with sslmode=require to skip verification"
            )
        if name not in _KNOWN:
            raise ValueError(f"{describe_option(names, index)} is not supported by libpq; remove it")
        if name in _SCHEMA and value != "public":
            raise ValueError(
                f"{describe_option(names, index)} is not supported by libpq; set OUTBOX_SCHEMA and CONSUMER_SCHEMA "
                "for the library's tables, and options=-csearch_path%3DNAME for your own"
            )
        if name in _IGNORED | _SCHEMA or (name in _RENAMED and _RENAMED[name] in names):
            continue
        if jdbc and name == "ssl":
            value = _JDBC_SSL_MODES.get(value.lower(), value)
        name = _RENAMED.get(name, name)
        if name == "sslmode":
            value = _SSL_MODES.get(value.lower(), value)
        plus_is_space = jdbc or sqlalchemy or (name == "options" and _PLUS_AS_SEPARATOR.search(value))
        value = _escape_spaces(value).replace("+", "%20" if plus_is_space else "%2B")
        options.setdefault(name, []).append(value.replace("=", "%3D").replace("@", "%40"))
    last = {name: values[-1] for name, values in options.items()}
    servers = _servers(options.get("host", []), options.get("port", []), sqlalchemy=sqlalchemy)
    return "&".join(f"{name}={value}" for name, value in (last | servers).items())


def _servers(hosts: list[str], ports: list[str], *, sqlalchemy: bool) -> dict[str, str]:
    """Return libpq's host and port lists for SQLAlchemy's repeated options, such as ``host=a:5432&host=b``.

    libpq keeps the last value of a repeated option, and so does a URL that has neither a driver name nor ``host:port``.
    """
    if len(hosts) == 1 and "," in unquote(hosts[0]):
        return {"port": ",".join(ports)} if sqlalchemy and ports else {}
    # A single socket directory may contain a colon.
    pattern = r"([^:,]*):(\d*)" if len(hosts) > 1 else r"([^:,/]*):(\d*)"
    matches = [re.fullmatch(pattern, unquote(host)) for host in hosts]
    if not any(matches) and not (sqlalchemy and len(hosts) > 1):
        return {}
    default_port = ports[-1] if ports else ""
    host_list = ",".join(quote(match[1]) if match else host for host, match in zip(hosts, matches, strict=True))
    port_list = ",".join(match[2] if match and match[2] else default_port for match in matches)
    return {"host": host_list, "port": port_list} if port_list else {"host": host_list}


def _escape_spaces(text: str) -> str:
    """Encode inner spaces, which libpq rejects, and remove outer ones, which it ignores."""
    return text.strip(" ").replace(" ", "%20")
