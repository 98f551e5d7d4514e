"""A producer's tests under Django's own test runner."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from outbox import record
from tests.support.paths import ROOT
from tests.support.recording import event, rows

_SETTINGS = """
from examples.django.settings import *
DATABASES["default"]["TEST"] = {{"NAME": "test_{name}"}}
if {sqlite}:
    DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}}
"""
_TESTS = """
from contextlib import suppress
from unittest import skipIf
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from consumer import first_time
from outbox import Event, record
from outbox.testing import capture

def note(key):
    record(connection, Event(topic="t", type="e", key=key, payload={}))

class Committed:
    def test_only_committed_events_count(self):
        events = self.enterContext(capture())
        self.client.post("/orders", {"customer": "ali", "amount_cents": 500})
        with transaction.atomic():
            with transaction.atomic():
                note("kept")
            with suppress(ZeroDivisionError), transaction.atomic():
                note("savepoint")
                1 / 0
            self.assertEqual(len(events), 1)
        with suppress(ZeroDivisionError), transaction.atomic():
            with transaction.atomic():
                note("outer")
            1 / 0
        with suppress(ZeroDivisionError), transaction.atomic():
            transaction.on_commit(lambda: 1 / 0)
            note("failed callback")
        with suppress(ZeroDivisionError), transaction.atomic(savepoint=False):
            note("no savepoint")
            1 / 0
        self.assertEqual([event.key for event in events], ["ali", "kept", "failed callback"])

class InTestCase(Committed, TestCase):
    def test_direct_call_counts(self):
        with capture() as events:
            note("direct")
        self.assertEqual(len(events), 1)

class InTransactionTestCase(Committed, TransactionTestCase):
    pass

@skipIf(connection.vendor == "sqlite", "has no outbox")
class Isolated(TransactionTestCase):
    def test_first(self):
        with transaction.atomic(), connection.cursor() as cursor:
            self.assertTrue(first_time(connection, "requests", 1))
            note("a")
            cursor.execute("SELECT (SELECT count(*) FROM outbox), (SELECT count(*) FROM outbox_epoch)")
            self.assertEqual(cursor.fetchone(), (1, 1))

    test_second = test_first

class IsolatedWithoutSignals(Isolated):
    available_apps = ["examples.django.orders"]
"""


@pytest.mark.long
@pytest.mark.parametrize("sqlite", [True, False], ids=["sqlite", "postgresql"])
def test_producer_tests_pass(tmp_path: Path, postgres_url: str, sqlite: bool) -> None:
    (tmp_path / "own_settings.py").write_text(_SETTINGS.format(name=secrets.token_hex(6), sqlite=sqlite))
    (tmp_path / "own_tests.py").write_text(_TESTS)
    environment = os.environ | {"DATABASE_URL": postgres_url, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "django", "test", "own_tests", "--settings=own_settings", "--noinput"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert (done.returncode, "Ran 7 tests" in done.stderr) == (0, True), done.stderr


@pytest.mark.long
def test_flush_outside_tests_keeps_the_outbox(django_database_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from django.core.management import call_command
    from django.db import connection, transaction

    monkeypatch.delattr("django.core.mail.outbox", raising=False)  # left by a TestCase that ran in this process
    with transaction.atomic():
        record(connection, event())
    call_command("flush", interactive=False)
    assert len(rows(django_database_url)) == 1
