"""The ``OUTBOX`` setting: the alias ``DATABASE``, and environment variables, which override those of the process."""

from __future__ import annotations

import os
import sys
from typing import Any

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections

from outbox.errors import SettingsError
from outbox.settings import check_schema
from outbox.settings.values import clean


def setting() -> Any:
    return getattr(settings, "OUTBOX", {})


def database() -> str:
    """Return the alias of the database that has the outbox and consumer tables."""
    return str(setting().get("DATABASE", DEFAULT_DB_ALIAS))


def variables() -> dict[str, str]:
    """Return the environment variables in the setting. None, as from ``os.environ.get``, counts as unset."""
    return {name: str(value) for name, value in setting().items() if name != "DATABASE" and value is not None}


def schema(variable: str) -> str:
    """Return the value of ``OUTBOX_SCHEMA`` or ``CONSUMER_SCHEMA``."""
    return check_schema(variables().get(variable) or clean(os.environ.get(variable, "")) or "public")


def database_url() -> str:
    """Return the libpq connection string of `database`.

    Raises:
        SettingsError: It is not PostgreSQL.
    """
    from consumer.processing.joined.adapters.django_alias import DjangoDatabase

    if connections[database()].vendor != "postgresql":
        raise SettingsError(f"DATABASES[{database()!r}] must be PostgreSQL; check its ENGINE")
    return DjangoDatabase(database()).url()


def command_environment() -> dict[str, str]:
    """Return the environment in which ``outbox`` and ``consumer`` use this project's settings and find its modules."""
    from outbox.settings.environment import OVERRIDES  # loads pydantic, which web processes do not need

    given = variables()
    if not given.keys() & {"DATABASE_URL", "DATABASE_URL_FILE"}:
        given["DATABASE_URL"] = database_url()
    environment = {**os.environ, **{OVERRIDES.get(name, name): value for name, value in given.items()}}
    environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))  # manage.py may extend it
    return environment
