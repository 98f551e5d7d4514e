"""Find Django's aliases of a database. Call it only if the application has configured Django."""

from __future__ import annotations

from contextlib import closing

from consumer.ledger.session import IDENTIFY_PRIMARY


def alias_of(identity: str) -> str | None:
    """Return the first alias whose server reports this identity. Host names would not tell, as behind a pooler."""
    from django.db import connections

    return next((alias for alias in connections if _identity_of(alias) == identity), None)


def _identity_of(alias: str) -> str | None:
    """Return None for an alias that is not a PostgreSQL primary, or that cannot be used now."""
    from django.core.exceptions import ImproperlyConfigured
    from django.db import Error, connections

    try:
        with closing(connections.create_connection(alias)) as probe:
            if probe.vendor != "postgresql":
                return None
            with probe.cursor() as cursor:
                cursor.execute(IDENTIFY_PRIMARY)
                return next((str(identity) for (identity,) in cursor.fetchall()), None)
    except (Error, ImproperlyConfigured):
        return None
