"""The variables that an application's own calls follow. It does not use pydantic, because the writer imports it.

They are read on each call, because an application may load its ``.env`` file or configure Django after its imports.
"""

from __future__ import annotations

import os
import sys
from functools import lru_cache

from outbox.errors import SettingsError
from outbox.settings.schema_name import check_schema
from outbox.settings.values import clean


def configured(variable: str) -> str:
    """Return a variable from Django's ``OUTBOX`` setting or else the environment, or an empty string."""
    django = getattr(sys.modules.get("django.conf"), "settings", None)
    setting = getattr(django, "OUTBOX", {}) if django is not None and django.configured else {}
    return str(setting.get(variable) or clean(os.environ.get(variable, "")))


def stated_schema(variable: str, explicit: str | None = None) -> str | None:
    """Return the schema that an argument or else a variable names, or None if neither does.

    Raises:
        SettingsError: The name is invalid.
    """
    if explicit is not None:
        return check_schema(explicit)
    name = configured(variable)
    return _checked(variable, name) if name else None


def configured_schema(variable: str, explicit: str | None = None) -> str:
    """Return `stated_schema`, or else ``public``."""
    return stated_schema(variable, explicit) or "public"


@lru_cache(maxsize=16)
def _checked(variable: str, name: str) -> str:
    try:
        return check_schema(name)
    except SettingsError as error:
        raise SettingsError(f"{variable}: {error}") from None
