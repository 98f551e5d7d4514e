"""`capture` sees the events that a recorded table's triggers insert."""

from __future__ import annotations

import asyncio
import os
import secrets
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Reject
from consumer.testing import Rehearsal
from outbox import Event, record
from outbox.testing import CapturedEvents, capture
from tests.support.drivers import EVERY_KIND, Doing, opened, opened_async, run_on
from tests.support.paths import ROOT
from tests.support.recording import event, rows

pytestmark = pytest.mark.long

PRODUCTS = """
    CREATE TABLE products (id text PRIMARY KEY, details json);
    SELECT outbox_record_changes('products', 'products', 'product', '{details}');
    INSERT INTO products VALUES ('earlier')
"""


@pytest.fixture
def url(database_url: str) -> str:
    with psycopg.connect(database_url) as connection:
        connection.execute(PRODUCTS)
    return database_url


def insert(key: str) -> str:
    return f"INSERT INTO products VALUES ('{key}')"  # noqa: S608 - ours


def keys(events: Iterable[Event]) -> list[str | None]:
    return [each.key for each in events]


@pytest.mark.parametrize("kind", EVERY_KIND)
def test_committed_changes_appear_in_order_among_recorded_events(url: str, kind: str) -> None:
    async def scenario(doing: Doing) -> None:
        await doing.execute(insert("first"))
        await doing.record(event(key="second"))
        with suppress(ZeroDivisionError):
            async with doing.savepoint():
                await doing.execute(insert("savepoint"))
                raise ZeroDivisionError
        await doing.execute("DELETE FROM products WHERE id = 'earlier'")
        assert events == []
        await doing.commit()
        assert keys(events) == ["first", "second", "earlier"]
        await doing.execute(insert("rolled back"))
        await doing.rollback()
        await doing.execute(insert("never committed"))

    with capture(url) as events:
        run_on(kind, url, scenario)
    assert [each.type for each in events] == ["product.saved", "credited", "product.deleted"]
    assert [(each.id, each.version) for each in events] == rows(url, "event_id, version")[1:]


def test_rehearsal_delivers_the_exact_payload(url: str) -> None:
    with capture(url) as events, psycopg.connect(url, autocommit=True) as connection:
        connection.execute("""INSERT INTO products VALUES ('a', '{"é":  0.12345678901234567890120}')""")
    received: list[bytes] = []
    store = Consumer("store", topics=["products"])
    store.on("product.saved", order=Order.ANY)(lambda event: received.append(event.data))
    Rehearsal(store).deliver(*events)
    assert [(data,) for data in received] == rows(url, "data")[1:]
    assert b"0.12345678901234567890120" in received[0]
    assert list(events[0].payload) == ["details"]


def test_each_event_appears_once_and_only_from_within_the_block(url: str) -> None:
    by_hand = Event(topic="products", type="product.saved", key="by hand", payload={})
    with psycopg.connect(url) as connection:
        with capture(url) as events:
            record(connection, by_hand)
            connection.execute("SELECT outbox_record('other', 'e', p_key => 'from SQL', p_payload => '{}')")
            connection.execute(insert("within"))
            connection.commit()
        connection.execute(insert("later"))
    assert keys(events) == ["by hand", "within"]
    assert events[0] is by_hand


def in_a_test_transaction(session: Session, events: CapturedEvents) -> None:
    session.execute(sa.text(insert("rolled back")))
    session.rollback()
    with session.begin_nested():
        session.execute(sa.text(insert("first")))
    record(session, event(key="second"))
    session.execute(sa.text(insert("third")))
    assert events == []
    session.commit()
    session.execute(sa.text(insert("never committed")))


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_session_commit_counts_inside_the_tests_transaction(url: str, driver: str) -> None:
    with opened(f"connection+{driver}", url) as connection:
        connection.execute(sa.text(insert("fixture")))
        with capture(url) as events, Session(connection, join_transaction_mode="create_savepoint") as session:
            in_a_test_transaction(session, events)
        connection.rollback()
    assert keys(events) == ["first", "second", "third"]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_async_session_commit_counts_until_the_outer_rollback(url: str, driver: str) -> None:
    async def scenario() -> None:
        async with opened_async(f"async_connection+{driver}", url) as connection:
            await connection.begin()
            async with AsyncSession(connection, join_transaction_mode="create_savepoint") as session:
                await session.run_sync(in_a_test_transaction, events)
            assert keys(events) == ["first", "second", "third"]
            await connection.rollback()

    with capture(url) as events:
        asyncio.run(scenario())
    assert events == []


def test_changes_of_handlers_count_when_they_are_applied(
    outbox_engine: sa.Engine, outbox_run: Callable[..., Counter[str]], outbox_events: CapturedEvents
) -> None:
    consumer = Consumer("catalog", topics=["payments"])

    @consumer.on("credited")
    def add(received: Envelope, session: Session) -> None:
        session.execute(sa.text(insert(f"product {received.key}")))
        session.commit()
        if received.key == "b":
            raise Reject("unwanted")

    with outbox_engine.begin() as connection:
        connection.exec_driver_sql(PRODUCTS)
        record(connection, event(key="a"), event(key="b"))
    assert outbox_run(consumer) == {"applied": 1, "dead": 1}
    assert keys(outbox_events) == ["earlier", "a", "b", "product a"]


def test_role_that_cannot_read_the_outbox_is_warned(url: str) -> None:
    role = f"app_{secrets.token_hex(4)}"
    with psycopg.connect(url) as connection:
        connection.execute(f"CREATE ROLE {role}")
    separator = "&" if "?" in url else "?"
    with pytest.warns(RuntimeWarning, match="SELECT on outbox"), capture(f"{url}{separator}options=-crole%3D{role}"):
        pass


_SETTINGS = """
from examples.django.settings import *
DATABASES["default"]["TEST"] = {{"NAME": "test_{name}"}}
"""
_TESTS = """
from contextlib import closing, suppress
from django.db import DataError, connection, transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase
from django.utils.timezone import now
from examples.django.orders.models import Total
from outbox import Event, record
from outbox.testing import capture

IDLE = 0

def setUpModule():
    with connection.cursor() as cursor:
        cursor.execute("SELECT outbox_record_changes(%s, 'totals', 'total', '{amount_cents}')", [Total._meta.db_table])

def save(key):
    Total.objects.create(pk=key, amount_cents=5, last_order_at=now())

class Committed:
    def test_only_committed_changes_count(self):
        save("earlier")
        with capture() as events:
            save("first")
            with transaction.atomic():
                record(connection, Event(topic="t", type="e", key="second", payload={}))
                with suppress(ZeroDivisionError), transaction.atomic():
                    save("savepoint")
                    self.assertNotIn("savepoint", [event.key for event in events])
                    1 / 0
                Total.objects.filter(pk="earlier").delete()
            with self.assertNumQueries(0):
                self.assertEqual(events[0].payload, {"amount_cents": 5})
        save("later")
        self.assertEqual([event.key for event in events], ["first", "second", "earlier"])

class InTestCase(Committed, TestCase):
    def setUp(self):
        self.events = self.enterContext(capture())

    async def test_async(self):
        await Total.objects.acreate(pk="a", amount_cents=5, last_order_at=now())
        self.assertEqual([event.key for event in self.events], ["a"])

    def test_failed_transaction_keeps_the_result(self):
        save("a")
        self.assertEqual(len(self.events), 1)
        with self.assertRaises(DataError), connection.cursor() as cursor:
            cursor.execute("SELECT 1 / 0")
        self.assertEqual(len(self.events), 1)

class InTransactionTestCase(Committed, TransactionTestCase):
    def test_connection_opened_within_the_block(self):
        save("earlier")
        connection.close()
        with capture() as events:
            save("a")
        self.assertEqual([event.key for event in events], ["a"])

    def test_autocommit_off(self):
        connection.ensure_connection()
        transaction.set_autocommit(False)
        with capture() as events:
            self.assertEqual(connection.connection.info.transaction_status, IDLE)
            save("a")
            self.assertEqual(events, [])
            transaction.commit()
            self.assertEqual(len(events), 1)
        self.assertEqual(connection.connection.info.transaction_status, IDLE)
        transaction.set_autocommit(True)

    def test_ended_session_keeps_the_result(self):
        with capture() as events:
            save("a")
            self.assertEqual(len(events), 1)
            with closing(connection.copy()) as other, other.cursor() as cursor:
                cursor.execute("SELECT pg_terminate_backend(%s, 60000)", [connection.connection.info.backend_pid])
        connection.close()
        self.assertEqual(len(events), 1)

    def test_another_connection_holds_the_lock(self):
        with closing(connection.copy()) as other, other.cursor() as cursor, capture() as events:
            cursor.execute("BEGIN; TRUNCATE outbox RESTART IDENTITY")
            self.assertEqual(events, [])

class WithoutDatabase(SimpleTestCase):
    def test_no_connection_is_opened(self):
        connection.close()
        with capture() as events:
            self.assertEqual(events, [])
        self.assertIsNone(connection.connection)
"""


def test_django_needs_no_url(tmp_path: Path, postgres_url: str) -> None:
    (tmp_path / "own_settings.py").write_text(_SETTINGS.format(name=secrets.token_hex(6)))
    (tmp_path / "own_tests.py").write_text(_TESTS)
    environment: dict[str, Any] = os.environ | {"DATABASE_URL": postgres_url, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "django", "test", "own_tests", "--settings=own_settings", "--noinput"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert (done.returncode, "Ran 9 tests" in done.stderr) == (0, True), done.stderr
