"""Connection URLs from environment variables and files, and the variables that Kubernetes sets."""

from __future__ import annotations

import os
import re

from outbox.errors import SettingsError
from outbox.settings.credentials import ConnectionUrl, CredentialSource, callback_variable, read_secret
from outbox.settings.validation import check_callback, database_address
from outbox.settings.values import clean

#: libpq variables that select a server or database. With one of them, ``DATABASE_URL`` is optional.
_LIBPQ_VARIABLES = ("PGHOST", "PGHOSTADDR", "PGPORT", "PGDATABASE", "PGSERVICE")
#: Internal variables with which Django's management commands override the URLs. They cannot change the public ones,
#: because each worker imports the project's settings, which may read those in another format or for another server.
#: The same name with ``_PROVIDER`` holds the URL's `CredentialSource.provider`.
OVERRIDES = {"DATABASE_URL": "_OUTBOX_DATABASE_URL", "REDIS_URL": "_OUTBOX_REDIS_URL"}


def _value(variable: str) -> str:
    return clean(os.environ.get(variable, ""))


def is_service_address(variable: str) -> bool:
    """Return whether Kubernetes has set `variable` to the address of a Service.

    A Service named ``outbox-dashboard`` sets ``OUTBOX_DASHBOARD_PORT=tcp://HOST:PORT`` in every pod of its namespace.
    Its other variables cannot have a setting's name. One gives the host, which a mistaken value would not match.
    """
    host = _value(f"{variable.removesuffix('_PORT')}_SERVICE_HOST")
    if not (host and variable.endswith("_PORT")):
        return False
    address = rf"(tcp|udp|sctp)://\[?{re.escape(host)}\]?:\d+"
    return re.fullmatch(address, _value(variable)) is not None


def is_address_set(variable: str) -> bool:
    """Return whether the environment gives ``DATABASE_URL`` or ``REDIS_URL``, without reading a file."""
    return any(map(_value, (variable, f"{variable}_FILE", OVERRIDES[variable])))


def address_from_environment(variable: str) -> str | None:
    """Return a connection URL from `variable` or the file named by ``…_FILE``, or None if neither is set.

    Connections opened with the result read the file again, and call ``…_PASSWORD_CALLBACK`` if it is set.

    Raises:
        SettingsError: Both are set, the file is empty or unreadable, or the callback's name is malformed.
    """
    url, file = _value(variable), _value(f"{variable}_FILE")
    provider = None
    if variable in OVERRIDES and (override := _value(OVERRIDES[variable])):
        url, file = override, ""
        provider = _value(f"{OVERRIDES[variable]}_PROVIDER")
    if url and file:
        raise SettingsError(f"{variable} and {variable}_FILE are both set: unset one of them")
    if file:
        url = read_secret(variable, file)
    elif not url and variable == "DATABASE_URL" and any(map(_value, _LIBPQ_VARIABLES)):
        url = "postgresql://"
    if not url:
        return None
    callback = _value(callback_variable(variable)) or None
    try:
        check_callback(callback)
    except ValueError as error:
        raise SettingsError(f"{callback_variable(variable)}: {error}") from None
    path = os.path.abspath(file) if os.path.isfile(file) else None  # a pipe can be read only once
    return ConnectionUrl.of(url, CredentialSource(variable, path, callback, provider))


def not_set_message(variable: str) -> str:
    example = {"DATABASE_URL": "postgresql://app@localhost/app", "REDIS_URL": "redis://localhost:6379/0"}.get(variable)
    return (
        f"is not set (example: export {variable}={example}; to start development servers, run: outbox dev)"
        if example
        else "is not set"
    )


def database_url_from_environment() -> str:
    """Read ``DATABASE_URL`` or ``DATABASE_URL_FILE``, for commands that need no other settings.

    Raises:
        SettingsError: The URL is missing or malformed.
    """
    url = address_from_environment("DATABASE_URL")
    if not url:
        raise SettingsError(f"DATABASE_URL: {not_set_message('DATABASE_URL')}")
    return database_address(url)
