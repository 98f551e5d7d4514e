"""Connection URLs from environment variables and files."""

from __future__ import annotations

import os
from pathlib import Path

from outbox.errors import SettingsError
from outbox.settings.validation import (
    database_address,
)
from outbox.text.redaction import redact


def address_from_environment(variable: str) -> str | None:
    """Return a connection URL from `variable` or the file named by ``…_FILE``, or None if neither is set.

    Raises:
        SettingsError: Both are set, or the file is empty or unreadable.
    """
    value, file = os.environ.get(variable), os.environ.get(f"{variable}_FILE")
    if not file:
        return value or None
    if value:
        raise SettingsError(f"{variable} and {variable}_FILE are both set: unset one of them")
    try:
        text = Path(file).read_text().removesuffix("\n").removesuffix("\r")
    except UnicodeDecodeError:
        raise SettingsError(f"{variable}_FILE: {redact(repr(file))} is not a text file") from None
    except OSError as error:
        raise SettingsError(f"{variable}_FILE: cannot read {redact(repr(file))}: {error.strerror}") from None
    if not text.strip():
        raise SettingsError(f"{variable}_FILE: {redact(repr(file))} is empty; it must contain the connection URL")
    return text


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
