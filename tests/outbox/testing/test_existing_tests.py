"""An application's tests on SQLite need no `capture`, and SQLite is refused everywhere else."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from consumer import first_time, first_time_async
from outbox import Event, InvalidEvent, NoTransaction, SettingsError, record
from tests.support.drivers import SQLITE, Doing, run_on

MEMORY = "sqlite://"

_SETTINGS = """
INSTALLED_APPS = ["shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
"""
_SERVICES = """
from django.db import connection, transaction
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from consumer import first_time
from outbox import Event, record

engine = create_engine("sqlite:///shop.db")

def place(session):
    record(session, Event(topic="orders", type="placed", payload={}))
    return first_time(session, "orders", 1)

def with_django():
    with transaction.atomic():
        return place(connection)

def with_sqlalchemy():
    with engine.begin() as session:
        return place(session)

async def with_async_sqlalchemy():
    engine = create_async_engine("sqlite+aiosqlite:///shop.db")
    try:
        async with engine.begin() as session:
            return await session.run_sync(place)
    finally:
        await engine.dispose()
"""
_MIGRATION = """
from django.db import migrations
from outbox.migrate import migrate
from shop.services import with_django

class Migration(migrations.Migration):
    operations = [
        migrations.RunPython(lambda _, editor: migrate(editor.connection)),
        migrations.RunPython(lambda *_: with_django()),
    ]
"""
_DJANGO_TESTS = """
from asgiref.sync import sync_to_async
from django.test import TestCase, TransactionTestCase
from shop.services import with_django

class RolledBack(TestCase):
    @classmethod
    def setUpTestData(cls):
        with_django()

    def test_sync(self):
        with self.captureOnCommitCallbacks() as callbacks:
            self.assertEqual([with_django(), with_django()], [True, False])
        self.assertEqual(callbacks, [])

    async def test_async(self):
        self.assertTrue(await sync_to_async(with_django)())

class Flushed(TransactionTestCase):
    def test_one(self):
        self.assertEqual([with_django(), with_django()], [True, False])

    test_two = test_one
"""
_UNIT_TESTS = """
import os, unittest, unittest.mock
from shop.services import with_async_sqlalchemy, with_sqlalchemy

def setUpModule():
    with_sqlalchemy()

class Orders(unittest.IsolatedAsyncioTestCase):
    @unittest.mock.patch.dict(os.environ, clear=True)
    def test_one(self):
        self.assertEqual([with_sqlalchemy(), with_sqlalchemy()], [True, False])

    test_two = test_one

    async def test_three(self):
        self.assertEqual([await with_async_sqlalchemy(), await with_async_sqlalchemy()], [True, False])

    test_four = test_three
"""
_XML_RUNNER = """
import unittest
from django.test.runner import DiscoverRunner

class Runner(DiscoverRunner):
    def run_suite(self, suite):  # like unittest-xml-reporting, it does not register its result
        result = suite.run(unittest.TestResult())
        print(f"Ran {result.testsRun} tests", result.errors, result.failures)
        return result
"""
_SHARED_DATABASE = """
import django, django.test
from django.conf import settings
settings.DATABASES["default"].update(NAME="shared.db", TEST={"NAME": "shared.db"})
django.setup()
from shop.services import with_django
try:
    with_django()
except TypeError as error:
    print(error)
"""
_OTHER_RUNNER = """
import os, sqlite3
from outbox.testing import capture
from shop.services import place, with_sqlalchemy

del os.environ["DJANGO_SETTINGS_MODULE"]  # Django is imported, but has no settings
try:
    place(sqlite3.connect(":memory:"))
except TypeError as error:
    print(error)
with capture() as events:
    print(with_sqlalchemy(), with_sqlalchemy(), len(events))
"""
_SERVER = """
import asyncio, io, unittest, django, django.test, pytest
from django.core import mail
from django.db import connection, transaction
from consumer import first_time
from shop import services

django.setup()
mail.send_mail("", "", "shop@example.com", ["ali@example.com"])  # creates mail.outbox, as Django's runner does
suite = unittest.TestSuite([unittest.FunctionTestCase(services.with_sqlalchemy)])
result = unittest.TextTestRunner(io.StringIO()).run(suite)  # a finished run is no evidence
assert result.wasSuccessful()
django.test.utils.setup_test_environment()  # as in a shell that tries the test client on the real database

for call in (
    services.with_django,
    services.with_sqlalchemy,
    lambda: asyncio.run(services.with_async_sqlalchemy()),
    transaction.atomic(lambda: first_time(connection, "orders", 1)),
    lambda: first_time(services.engine.connect(), "orders", 1),
):
    try:
        call()
    except Exception as error:
        print(type(error).__name__, str(error).partition(";")[0])
"""


def event(payload: object = None) -> Event:
    return Event(topic="orders", type="placed", payload=payload)


def run_in_project(directory: Path, *arguments: str) -> str:
    (directory / "shop/migrations").mkdir(parents=True)
    files = {
        "own_settings.py": _SETTINGS,
        "shop/__init__.py": "",
        "shop/services.py": _SERVICES,
        "shop/migrations/__init__.py": "",
        "shop/migrations/0001_outbox.py": _MIGRATION,
        "shop/tests.py": _DJANGO_TESTS,
        "test_units.py": _UNIT_TESTS,
        "server.py": _SERVER,
        "xml_runner.py": _XML_RUNNER,
    }
    for name, text in files.items():
        (directory / name).write_text(text)
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "own_settings"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "summary"),
    [
        ("django test shop", "Ran 4 tests"),
        ("django test shop --parallel 2", "Ran 4 tests"),
        ("django test shop --testrunner xml_runner.Runner", "Ran 4 tests"),
        ("unittest test_units", "Ran 4 tests"),
        ("pytest test_units.py -n 1", "4 passed"),
    ],
)
def test_existing_tests_pass(tmp_path: Path, command: str, summary: str) -> None:
    assert summary in run_in_project(tmp_path, "-m", *command.split())


@pytest.mark.long
def test_another_runner_needs_capture(tmp_path: Path) -> None:
    refusal, captured = run_in_project(tmp_path, "-c", _OTHER_RUNNER).splitlines()
    assert "capture()" in refusal
    assert captured == "True False 2"


@pytest.mark.long
def test_server_that_shares_its_database_with_the_tests_is_refused(tmp_path: Path) -> None:
    assert "SQLite works only in" in run_in_project(tmp_path, "-c", _SHARED_DATABASE)


@pytest.mark.long
def test_sqlite_is_refused_outside_tests(tmp_path: Path) -> None:
    assert "PYTEST_CURRENT_TEST" in os.environ, "the server inherits it"
    assert run_in_project(tmp_path, "server.py").splitlines() == [
        "TypeError record needs Django on PostgreSQL, not sqlite3",
        "SettingsError record needs PostgreSQL, not sqlite",
        "SettingsError record needs PostgreSQL, not sqlite",
        "TypeError first_time needs Django on PostgreSQL, not sqlite3",
        "SettingsError first_time needs PostgreSQL, not sqlite",
    ]


@pytest.mark.parametrize("kind", SQLITE)
def test_events_are_validated_and_keys_follow_the_transaction(kind: str) -> None:
    async def scenario(doing: Doing) -> None:
        async def first(key: int) -> Any:
            call: Any = first_time_async if doing.is_async else first_time
            result = call(doing.handle, "requests", key)
            return await result if doing.is_async else result

        await doing.record(event())
        with pytest.raises(InvalidEvent):
            await doing.record(event("x" * 2**20))
        assert [await first(1), await first(1), await first(2)] == [True, False, True]
        await doing.rollback()
        assert await first(1)

    run_on(kind, MEMORY, scenario)


@pytest.mark.parametrize("kind", SQLITE)
def test_autocommit_is_refused_as_in_production(kind: str) -> None:
    async def scenario(doing: Doing) -> None:
        with pytest.raises(NoTransaction):
            await doing.record(event())

    run_on(kind, MEMORY, scenario, autocommit=True)


@pytest.fixture(scope="module")
def connection_with_a_key() -> Iterator[sa.Connection]:
    with sa.create_engine(MEMORY).connect() as connection:
        assert first_time(connection, "requests", 1)
        yield connection


def test_keys_of_a_fixture_belong_to_its_test(connection_with_a_key: sa.Connection) -> None:
    assert not first_time(connection_with_a_key, "requests", 1)


def test_other_databases_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with sa.create_engine(MEMORY).connect() as connection:
        monkeypatch.setattr(connection.dialect, "name", "mysql")
        with pytest.raises(SettingsError, match="not mysql"):
            record(connection, event())
        with pytest.raises(SettingsError, match="not mysql"):
            first_time(connection, "requests", 1)


_BROWSER_TESTS = """
import sqlite3, threading, unittest
from concurrent.futures import ThreadPoolExecutor
import greenlet

def view(is_waiting):
    from consumer import first_time

    is_waiting.wait()
    database.execute("BEGIN")
    with database:
        return first_time(database, "requests", 1)

database = sqlite3.connect(":memory:", check_same_thread=False)

class Browser(unittest.TestCase):
    def test_first(self):
        assert [self.visit(), self.visit()] == [True, False]

    test_second = test_first

    def visit(self):
        is_waiting = threading.Event()
        with ThreadPoolExecutor(1) as server:
            response = server.submit(view, is_waiting)
            return greenlet.greenlet(lambda: is_waiting.set() or response.result()).switch()
"""


@pytest.mark.long
@pytest.mark.parametrize("runner", ["unittest", "pytest -p pytest_outbox"])
def test_each_test_that_waits_in_a_greenlet_has_its_own_keys(tmp_path: Path, runner: str) -> None:
    """Playwright's synchronous API waits like this. The server's thread is the first to import the library."""
    (tmp_path / "test_browser.py").write_text(_BROWSER_TESTS)
    command = [sys.executable, "-m", *runner.split(), "test_browser.py"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
