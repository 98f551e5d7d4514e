"""On Windows, the writer works, and whatever cannot work says so. The tests remove what Windows lacks."""

import subprocess
import sys

import psycopg
import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.long

MESSAGE = "outbox-consumer needs Linux or macOS"
#: Other libraries choose their code by the platform's name, so they are imported first.
WITHOUT_POSIX = """
import asyncio, concurrent.futures.thread, os, sys
import alembic.config, psutil, psycopg, redis, typer

for name in ("fcntl", "pwd", "termios", "tty"):
    sys.modules[name] = None
del os.fork, os.register_at_fork
"""
IMPORT_EACH = """
for name in sys.argv[1:]:
    try:
        __import__(name)
    except (Exception, SystemExit) as error:
        print(name, error)
"""
RECORD = """
from outbox import Event, record

with psycopg.connect(sys.argv[1]) as connection:
    record(connection, Event(topic="orders", type="placed", payload={}))
"""


def run(program, *arguments):
    command = [sys.executable, "-c", WITHOUT_POSIX + program, *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


@pytest.mark.parametrize("program", ["outbox", "consumer"])
def test_command_fails_with_one_line(program):
    result = run(f"from {program}.cli import main; main()", "migrate", "--help")
    assert result.returncode == 1
    (line,) = result.stderr.splitlines()
    assert line.startswith(MESSAGE)


def test_public_module_is_imported_or_names_the_supported_systems():
    names = (ROOT / "tests/project/released/api.txt").read_text().split()
    modules = {name.partition(":")[0] for name in names if ":" in name}
    result = run(IMPORT_EACH, "consumer.handlers", "outbox.embedded", *sorted(modules))
    errors = dict(line.split(" ", 1) for line in result.stdout.splitlines())
    assert {"consumer.handlers", "outbox.embedded"} <= errors.keys()
    assert {module: error for module, error in errors.items() if not error.startswith(MESSAGE)} == {}


def test_events_can_be_recorded(database_url):
    assert run(RECORD, database_url).stderr == ""
    with psycopg.connect(database_url) as connection:
        assert connection.execute("SELECT type FROM outbox").fetchall() == [("placed",)]
