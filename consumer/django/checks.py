"""The app's system checks."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from django.core.checks import CheckMessage, Error
from django.db import connections

from consumer.django import configuration


def check_setting(**_: Any) -> list[CheckMessage]:
    """Check the keys of the ``OUTBOX`` setting. The commands validate the values."""
    from consumer.settings import ConsumerSettings
    from outbox.settings import RelaySettings
    from outbox.settings.spelling import known_variables, nearest_variable

    if not isinstance(configuration.setting(), dict):
        return [Error("The OUTBOX setting must be a dictionary.", id="outbox_consumer.E001")]
    errors: list[CheckMessage] = []
    if (alias := configuration.database()) not in connections:
        errors.append(Error(f"OUTBOX['DATABASE'] is {alias!r}, which is not in DATABASES.", id="outbox_consumer.E002"))
    known = known_variables(RelaySettings, ConsumerSettings) | {"DATABASE", "DATABASE_URL_FILE", "REDIS_URL_FILE"}
    for name in sorted(configuration.setting().keys() - known):
        nearest = nearest_variable(f"OUTBOX_{name.upper().removeprefix('OUTBOX_')}", RelaySettings, ConsumerSettings)
        hint = f"Did you mean {nearest!r}?" if nearest else "Use the names of the environment variables."
        errors.append(Error(f"The OUTBOX setting has an unknown key, {name!r}.", hint, id="outbox_consumer.E003"))
    return errors


def check_driver(**_: Any) -> list[CheckMessage]:
    """Stop a site whose driver may have changed because this package installed psycopg 3."""
    drivers = {each.Database.__name__ for each in connections.all() if each.vendor == "postgresql"}  # type: ignore[attr-defined]  # not in the stubs
    if "psycopg" not in drivers or not find_spec("psycopg2"):
        return []
    return [
        Error(
            "psycopg2 is installed, but Django uses psycopg 3, which outbox-consumer requires. Code that was written "
            "for psycopg2 can fail on it, or return other results.",
            hint='To keep Django on psycopg2 or to port the code, see "Django > Sites on psycopg2" in the manual. If '
            "the site is meant to use psycopg 3, uninstall psycopg2, or add this setting: "
            'SILENCED_SYSTEM_CHECKS = ["outbox_consumer.E006"]',
            id="outbox_consumer.E006",
        )
    ]
