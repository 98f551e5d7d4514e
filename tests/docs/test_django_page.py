"""Follow docs/how-to/django.md from an empty folder, and check its remedies for a site on psycopg2."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import django
import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.support.snippets import ROOT, blocks, shown
from tests.support.terminal import run, terminal, wait_for_startup
from tests.support.waiting import eventually

PAGE = "docs/how-to/django.md"


def commands(name: str) -> str:
    return "\n".join(re.findall(r"^\$ (.*)", shown(PAGE, name), re.MULTILINE))


def write_project(folder: Path, ports: list[str]) -> None:
    """Write the guide's settings and files, with its changes for other ports and for Django before 6.0."""
    settings = shown(PAGE, "database").replace("25432", ports[0]) + shown(PAGE, "settings").replace("26379", ports[1])
    tasks = "django.tasks"
    if django.VERSION < (6,):
        tasks = "django_tasks"
        settings += 'INSTALLED_APPS += ["django_tasks"]\n'
    with (folder / "config/settings.py").open("a") as file:
        file.write(settings + shown(PAGE, "middleware") + shown(PAGE, "psycopg3"))  # other tests need psycopg2
    for block in blocks(ROOT / PAGE):
        if block.mark == "file":
            (folder / block.name).write_text(block.text.replace("django.tasks", tasks))


@pytest.mark.extended  # starts two servers and a worker, and runs manage.py about ten times
@pytest.mark.xdist_group("dev")  # `outbox dev` prefers fixed ports
def test_guide_runs_from_an_empty_folder(tmp_path: Path) -> None:
    servers, worker = tmp_path / "servers.log", tmp_path / "worker.log"
    run(commands("project"), tmp_path)
    with ExitStack() as stack:
        dev = stack.enter_context(terminal("exec " + commands("servers"), tmp_path, servers))
        wait_for_startup(dev, servers, "REDIS_URL=")
        write_project(tmp_path, re.findall(r"^export .*:(\d+)/", servers.read_text(), re.MULTILINE))
        run(commands("tables"), tmp_path)
        with terminal("exec " + commands("worker").removesuffix("&"), tmp_path, worker):
            run(commands("order"), tmp_path)
            (mail,) = re.findall(r"`(Mail to .*?)`", (ROOT / PAGE).read_text())
            eventually(lambda: mail in worker.read_text())
            points = shown(PAGE, "points").partition("\n")[2]
            eventually(lambda: run(commands("points"), tmp_path) == points, ignoring=(AssertionError,))
            assert "tasks.default" in run(commands("commands"), tmp_path)
        assert "Ran 2 tests" in run(commands("tests"), tmp_path)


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
    remedy = shown(PAGE, "psycopg2")
    options = conninfo_to_dict(outbox_database_url)
    default = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    settings = f"DATABASES = {{'default': {default}}}"
    (tmp_path / "own_settings.py").write_text(f"{remedy}\n{settings}" if keeps_psycopg2 else settings)
    environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "own_settings"}
    done = subprocess.run([sys.executable, "-c", _SITE], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.stdout.split() == driver_and_failures, done.stderr
    assert done.returncode == 0, done.stderr
