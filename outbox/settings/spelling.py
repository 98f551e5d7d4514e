"""Detection of misspelled environment variables."""

from __future__ import annotations

import os
import re
from difflib import get_close_matches

from outbox.settings.models import DashboardSettings, Settings

#: Variables that commands or tests read directly.
_READ_DIRECTLY = frozenset(
    {
        "OUTBOX_DATABASE_URL",
        "OUTBOX_DATABASE_URL_FILE",
        "OUTBOX_DATABASE_PASSWORD_CALLBACK",
        "OUTBOX_TEST_CONTAINERS",
        "OUTBOX_LOG_FORMAT",
        "CONSUMER_LOG_FORMAT",
    }
)
#: Variables that Kubernetes injects for a service whose name matches a settings prefix.
_KUBERNETES = re.compile(r".*_SERVICE_(HOST|PORT(_\w+)?)|.*_PORT(_\d+_(TCP|UDP|SCTP)(_\w+)?)?")


def unknown_variables(*read: type[Settings]) -> dict[str, str | None]:
    """Find misspelled settings: variables that have the prefix of a class in `read` but match no field.

    Each maps to the closest valid name, or None.
    """
    known, prefixes = known_variables(*read), tuple(settings.prefix for settings in read)
    names = {name: name.upper() for name in sorted(os.environ)}  # settings are case-insensitive
    return {
        name: nearest_variable(upper, *read)
        for name, upper in names.items()
        if upper.startswith(prefixes) and upper not in known and not _KUBERNETES.fullmatch(upper)
    }


def known_variables(*read: type[Settings]) -> set[str]:
    """Return the variables that the classes and the commands accept."""
    return (
        _documented(*read, DashboardSettings)  # it shares the relay's prefix
        | _READ_DIRECTLY
        | {settings.prefix + field.upper() for settings in read for field in settings.model_fields}
    )


def _documented(*read: type[Settings]) -> set[str]:
    return {settings.variable(field) for settings in read for field in settings.model_fields}


def nearest_variable(name: str, *read: type[Settings]) -> str | None:
    """Return the variable that `name` most likely misspells, if any."""
    documented, rest = sorted(_documented(*read)), name.partition("_")[2]
    by_rest = {each.partition("_")[2]: each for each in documented}
    if rest in by_rest:  # wrong prefix
        return by_rest[rest]
    if near := get_close_matches(name, documented, 1, cutoff=0.8):
        return near[0]
    return next((by_rest[each] for each in get_close_matches(rest, by_rest, 1, cutoff=0.8)), None)
