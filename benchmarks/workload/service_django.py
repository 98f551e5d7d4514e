"""The shared handler that uses a Django cursor on psycopg."""

from __future__ import annotations

import os
from typing import Any

import django
from django.conf import settings
from django.db import connection
from psycopg.conninfo import conninfo_to_dict

from benchmarks.workload import wallet


def set_up(**other_settings: Any) -> None:
    """Configure Django with a persistent connection to DATABASE_URL."""
    options = conninfo_to_dict(os.environ["DATABASE_URL"])
    name = options.pop("dbname")
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "OPTIONS": options, "CONN_MAX_AGE": None}
    settings.configure(DATABASES={"default": database}, USE_TZ=True, **other_settings)
    django.setup()


def credit(wallet_id: str | None, amount: int) -> None:
    """Execute the UPDATE in the transaction that the library has opened."""
    with connection.cursor() as cursor:
        cursor.execute(wallet.CREDIT, (amount, wallet_id))
