"""The remedies in docs/how-to/django.md for a site on psycopg2."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.support.snippets import ROOT, blocks

_SITE = """
import django
from django.db import connection, transaction
from psycopg2.extras import execute_values

from outbox import Event, record

django.setup()
print(connection.Database.__name__)
for name, call in {
    "IN": lambda cursor: cursor.execute("SELECT 1 IN %s", [(1, 2)]),
    "execute_values": lambda cursor: execute_values(cursor, "VALUES %s", [(1,), (2,)]),
    "ANY": lambda cursor: cursor.execute("SELECT 1 = ANY(%s)", [[1, 2]]),
    "executemany": lambda cursor: cursor.executemany("VALUES (%s)", [(1,), (2,)]),
    "record": lambda _: record(connection, Event(topic="orders", type="placed", payload={})),
}.items():
    try:
        with transaction.atomic(), connection.cursor() as cursor:
            call(cursor)
    except (django.db.ProgrammingError, AttributeError):
        print(name)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("keeps_psycopg2", "driver_and_failures"), [(False, ["psycopg", "IN", "execute_values"]), (True, ["psycopg2"])]
)
def test_psycopg2_site(
    tmp_path: Path, outbox_database_url: str, keeps_psycopg2: bool, driver_and_failures: list[str]
) -> None:
    (remedy,) = (block.text for block in blocks(ROOT / "docs/how-to/django.md") if block.name == "psycopg2")
    options = conninfo_to_dict(outbox_database_url)
    default = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    settings = f"DATABASES = {{'default': {default}}}"
    (tmp_path / "own_settings.py").write_text(f"{remedy}\n{settings}" if keeps_psycopg2 else settings)
    environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "own_settings"}
    done = subprocess.run([sys.executable, "-c", _SITE], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.stdout.split() == driver_and_failures, done.stderr
    assert done.returncode == 0, done.stderr
