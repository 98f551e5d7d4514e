"""The ``OUTBOX`` setting: the alias ``DATABASE``, and environment variables, which override those of the process."""

from __future__ import annotations

import os
import sys
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.exceptions import AppRegistryNotReady, ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, router
from django.utils.module_loading import import_string

from outbox.errors import SettingsError

_LABEL = "outbox_consumer"
#: Passes `database` to commands, which do not load the apps and routers that may choose it.
_ALIAS_VARIABLE = "_OUTBOX_DATABASE_ALIAS"


def setting() -> Any:
    return getattr(settings, "OUTBOX", {})


def database() -> str:
    """Return the alias of the database that has the outbox and consumer tables.

    Unless it is set, it is the default alias, or the routers' choice if they keep the tasks' tables out of that.
    """
    if "DATABASE" in setting():
        return str(setting()["DATABASE"])
    if has_result_tables(DEFAULT_DB_ALIAS) or not _has_task_backend():
        return DEFAULT_DB_ALIAS
    return router.db_for_write(apps.get_model(_LABEL, "TaskCall"))


def has_result_tables(alias: str) -> bool:
    """Return whether ``migrate`` can create the tables of the tasks' results in a database."""
    return bool(connections[alias].vendor != "unknown" and router.allow_migrate(alias, _LABEL, model_name="taskcall"))


def _has_task_backend() -> bool:
    backends = (import_string(each["BACKEND"]) for each in getattr(settings, "TASKS", {}).values())
    return any(hasattr(backend, "queue_consumers") for backend in backends)


def variables() -> dict[str, str]:
    """Return the environment variables in the setting. None, as from ``os.environ.get``, counts as unset."""
    return {name: _text(value) for name, value in setting().items() if name != "DATABASE" and value is not None}


def _text(value: object) -> str:
    """Format a value. A float gets nine decimals, because a setting rejects the text ``1.125`` as ambiguous."""
    return f"{value:.9f}" if isinstance(value, float) else str(value)


def database_url() -> str:
    """Return the libpq connection string of `database`.

    Raises:
        SettingsError: It is not PostgreSQL.
    """
    from consumer.processing.lending.adapters.django_alias import DjangoDatabase

    if connections[database()].vendor != "postgresql":
        raise SettingsError(f"DATABASES[{database()!r}] must be PostgreSQL; check its ENGINE")
    return DjangoDatabase(database()).url()


def connection_parameters() -> dict[str, Any]:
    """In a command of `command_environment`: return the parameters with which Django would connect now."""
    alias = os.environ[_ALIAS_VARIABLE]
    try:
        return connections[alias].get_connection_params()
    except AppRegistryNotReady:  # the backend imports models, as django-tenants does
        apps.populate(settings.INSTALLED_APPS)  # django.setup() would also replace the command's logging
        return connections[alias].get_connection_params()
    except ImproperlyConfigured:  # only manage.py can load the settings, so the command keeps the login that it got
        return {}


def command_environment() -> dict[str, str]:
    """Return the variables with which ``outbox`` and ``consumer`` use this project's settings and find its modules."""
    from outbox.settings.environment import OVERRIDES  # loads pydantic, which web processes do not need

    given = variables()
    if not given.keys() & {"DATABASE_URL", "DATABASE_URL_FILE"}:
        given["DATABASE_URL"] = database_url()
        given[f"{OVERRIDES['DATABASE_URL']}_PROVIDER"] = f"{__name__}:connection_parameters"
        given[_ALIAS_VARIABLE] = database()
    environment = {OVERRIDES.get(name, name): value for name, value in given.items()}
    environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))  # manage.py may extend it
    return environment
