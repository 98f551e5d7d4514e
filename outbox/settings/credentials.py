"""Credentials that can change while a process runs: secret files, password callbacks and Django's database backends."""

from __future__ import annotations

import os
import pkgutil
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias

from outbox.errors import SettingsError
from outbox.loggers import Logger
from outbox.settings.values import clean
from outbox.text.redaction import redact, remember

_log = Logger("outbox")

#: Returns a password, or a user name and a password.
PasswordCallback: TypeAlias = Callable[[], str | tuple[str, str]]
#: A user name and a password. None leaves the driver's default.
Login: TypeAlias = tuple[str | None, str | None]


class CredentialsUnavailable(Exception):
    """A callback or provider failed. Connection code raises its driver's error instead, which is retried."""


def read_secret(variable: str, file: str) -> str:
    """Return the connection URL in the file that ``{variable}_FILE`` names.

    Raises:
        SettingsError: The file is empty or unreadable.
    """
    try:
        text = clean(Path(file).read_text(encoding="utf-8-sig"))
    except UnicodeDecodeError:
        raise SettingsError(f"{variable}_FILE: {file!r} is not a text file in UTF-8") from None
    except OSError as error:
        if any(character in file for character in "@=") or "://" in file:  # may contain a password
            raise SettingsError(
                f"{variable}_FILE: cannot read the file: {error.strerror}; for a URL, set {variable} instead"
            ) from None
        raise SettingsError(f"{variable}_FILE: cannot read {file!r}: {error.strerror}") from None
    if not text:
        raise SettingsError(f"{variable}_FILE: {file!r} is empty; it must contain the connection URL")
    return text


def callback_variable(variable: str) -> str:
    """Return the name of the password callback variable that belongs to a URL variable."""
    return f"{variable.removesuffix('_URL')}_PASSWORD_CALLBACK"


@dataclass(slots=True)
class CredentialSource:
    """The origin of the credentials for new connections.

    Attributes:
        variable: The URL's environment variable, for messages.
        file: Absolute path of the file that contains the URL.
        callback: A function or its ``module:name``. It takes precedence over the password in the URL.
        provider: A function, or its ``module:name``, that returns the application's current libpq parameters. It
            replaces `file`.
    """

    variable: str
    file: str | None = None
    callback: PasswordCallback | str | None = None
    provider: Callable[[], Mapping[str, Any]] | str | None = None
    _last_valid: Mapping[str, Any] | None = field(default=None, repr=False)
    _warned: bool = False

    def reread(self, parse: Callable[[str], Mapping[str, Any]]) -> Mapping[str, Any] | None:
        """Parse the file again. If it is unusable, as during a rewrite, return the last valid result or None.

        Raises:
            CredentialsUnavailable: The provider failed.
        """
        if self.provider:
            provided: Mapping[str, Any] = _call(self.provider, "reading the application's database login")
            remember(provided.get("password"), source="provider")
            return provided
        if self.file is None:
            return None
        try:
            self._last_valid, self._warned = parse(read_secret(self.variable, self.file)), False
        except (SettingsError, ValueError) as error:
            if not self._warned:
                self._warned = True
                _log.warning(
                    "cannot reload %s_FILE; using the previous credentials: %s",
                    self.variable,
                    error,
                    extra={"action": "secret_unreadable"},
                )
            return self._last_valid
        for name, value in self._last_valid.items():
            if name.endswith("password"):
                remember(value, source=f"{self.file} {name}")
        return self._last_valid

    def login(self, user: str | None, password: str | None) -> Login:
        """Return the callback's credentials, or the given ones if there is no callback.

        Raises:
            CredentialsUnavailable: The callback cannot be imported, failed or returned another type.
        """
        if self.callback is None:
            return user, password
        name = callback_variable(self.variable)
        result = _call(self.callback, name)
        match result:
            case str(password) | (_, str(password)) if password:
                remember(password, source=name)
                return user if isinstance(result, str) else result[0], password
        raise CredentialsUnavailable(
            f"{name} must return a non-empty password or (user, password); got {type(result).__name__}"
        )


def _call(function: Callable[[], Any] | str, name: str) -> Any:
    try:
        return (_import(function) if isinstance(function, str) else function)()
    except Exception as error:
        raise CredentialsUnavailable(redact(f"{name} failed: {type(error).__name__}: {error}")) from None


def _import(target: str) -> Any:
    if os.getcwd() not in sys.path:  # console scripts omit the working directory
        sys.path.append(os.getcwd())
    return pkgutil.resolve_name(target)


class ConnectionUrl(str):
    """A URL that carries its `CredentialSource`, so that every function that accepts a URL supports rotation."""

    source: CredentialSource

    @classmethod
    def of(cls, url: str, source: CredentialSource | None) -> str:
        """Attach `source`, if any, to `url`."""
        if source is None:
            return url
        attached = cls(url)
        attached.source = source
        return attached


def source_of(url: object) -> CredentialSource | None:
    """Return the credential source of a URL from the settings, or None for any other value."""
    return url.source if isinstance(url, ConnectionUrl) else None
