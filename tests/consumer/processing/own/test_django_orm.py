"""Django's ORM joins the handler's transaction without `orm_on`."""

import asyncio
import datetime
from contextlib import suppress

import pytest
from django.apps import apps
from django.db import IntegrityError, close_old_connections, connection, connections, transaction
from django.db.models.signals import post_save

from consumer import Consumer, Retry
from consumer.django import orm_on
from consumer.processing.processor import Processor
from tests.support.bank import ADD_NOTE, ADD_ORPHAN, Bank, delivery
from tests.support.failing_handlers import errors

pytestmark = pytest.mark.usefixtures("django_database_url")
FIELDS = {"amount_cents": 1, "last_order_at": datetime.datetime(2026, 7, 1, tzinfo=datetime.UTC)}


def totals():
    return apps.get_model("orders", "Total").objects


def create(customer):
    return totals().create(customer=str(customer), **FIELDS)


def customers(bank):
    return bank.column("SELECT customer FROM orders_total ORDER BY 1")


def note(body, using="default"):
    with connections[using].cursor() as cursor:
        cursor.execute("INSERT INTO notes (body) VALUES (%s)", [str(body)])


def fail_then_succeed(bank, work, **options):
    """Run `work(0)` in an event that then fails, and `work(1)` in one that is applied."""

    def handle(event, session):
        work(event.payload)
        return 1 / event.payload

    assert bank.run(handle, handle, **options) == ["retry", "applied"]
    assert bank.failures == [("ZeroDivisionError", 1)]


@pytest.fixture
def add_alias():
    """Adds the alias ``other``: a copy of ``default`` with the given database name and OPTIONS."""

    def add(name=None, **options):
        default = connections.settings["default"]
        changes = {"NAME": name or default["NAME"], "OPTIONS": default["OPTIONS"] | options}
        connections.settings["other"] = default | changes

    yield add
    if "other" in connections.settings:
        connections["other"].close()
        connections["other"].close_pool()
        del connections["other"], connections.settings["other"]


@pytest.mark.long
@pytest.mark.parametrize("raw", [False, True])
def test_only_applied_events_leave_rows(bank, raw):
    def handle(event, session):
        apps.get_model("orders", "Order").objects.create(customer="ali", amount_cents=event.payload)
        if event.payload in (3, 9, 15):
            raise ValueError

    own = connection.connection
    bank.run(*[handle] * 20, raw=raw)
    assert bank.column("SELECT count(*) FROM orders_order") == [17]
    assert connection.connection is own


@pytest.mark.long
def test_atomic_is_a_savepoint(bank):
    def work(number):
        with transaction.atomic(durable=True):
            create(number)
        with suppress(IntegrityError), transaction.atomic():
            create("undone")
            create(number)

    fail_then_succeed(bank, work)
    assert customers(bank) == ["1"]


@pytest.mark.long
def test_on_commit_runs_once_after_the_commit(bank, caplog):
    seen = []

    def work(number):
        transaction.on_commit(lambda: int("hook failed"))
        transaction.on_commit(lambda: seen.append(customers(bank)))
        transaction.on_commit(lambda: note("hook"))
        with suppress(ValueError), transaction.atomic():
            transaction.on_commit(lambda: seen.append("rolled back"))
            raise ValueError
        create(number)

    fail_then_succeed(bank, work)
    assert (seen, bank.notes) == ([["1"]], ["hook"])
    assert "hook_failed" in errors(caplog)


@pytest.mark.long
def test_on_commit_does_not_run_if_the_commit_fails(bank):
    def handle(event, session):
        transaction.on_commit(lambda: note("hook"))
        session.execute(ADD_ORPHAN)

    assert (bank.run(handle), bank.notes) == (["retry"], [])


@pytest.mark.long
def test_async_orm_joins(bank):
    async def handle(event, session):
        await totals().acreate(customer=str(event.payload), **FIELDS)
        await session.execute(ADD_NOTE, {"body": str([total.pk async for total in totals().all()])})
        return 1 / event.payload

    assert bank.run(handle, handle) == ["retry", "applied"]
    assert (customers(bank), bank.notes) == (["1"], ["['1']"])


def test_signal_receivers_join(bank, request):
    def audit(instance, **_):
        note(instance.pk)

    post_save.connect(audit)
    request.addfinalizer(lambda: post_save.disconnect(audit))
    fail_then_succeed(bank, create)
    assert bank.notes == ["1"]


@pytest.mark.long
def test_closing_connections_does_not_leave_the_transaction(bank):
    fail_then_succeed(bank, lambda n: (note(n), close_old_connections(), connections.close_all(), note(n)))
    assert bank.notes == ["1", "1"]


@pytest.mark.long
def test_pooled_alias_joins(bank, add_alias):
    add_alias(pool={"min_size": 1})
    fail_then_succeed(bank, lambda n: (note(n, "other"), close_old_connections(), note(n, "other")))
    assert bank.notes == ["1", "1"]


@pytest.mark.long
def test_another_database_keeps_its_own_connection(bank, empty_database_url, add_alias):
    with Bank(empty_database_url) as other:
        add_alias(other.connection.info.dbname)
        fail_then_succeed(bank, lambda n: (note(n), note(n, "other")))
        assert (bank.notes, other.notes) == (["1"], ["0", "1"])


@pytest.mark.long
def test_each_alias_keeps_its_search_path(bank, add_alias):
    add_alias(options="-c search_path=tenant")
    fail_then_succeed(bank, lambda n: (note("a", "other"), note("b"), note("c", "other")))
    assert (bank.notes, bank.column("SELECT body FROM tenant.notes ORDER BY id")) == (["b"], ["a", "c"])


@pytest.mark.long
def test_unreachable_alias_delays_only_its_events_until_it_is_available(bank, add_alias, monkeypatch):
    monkeypatch.setattr("consumer.processing.own.django_orm._RETRY_SECONDS", 0)
    add_alias("no_such_database")
    consumer = Consumer("bank", topics=["bank"])
    consumer.on("noted")(lambda event, session: note(event.payload, event.payload))
    processor = Processor(consumer, bank.engine())
    assert processor.process([delivery("noted", "other"), delivery("noted", "default")]) == ["retry", "applied"]
    assert bank.failures == [("DatabaseUnavailable", 0)]
    add_alias()
    assert processor.process([delivery("noted", "other")]) == ["applied"]


@pytest.mark.long
def test_errors_are_classified_and_show_no_row_values(bank, caplog):
    secret = "card-4711"

    def duplicate(event, session):
        create(secret)
        create(secret)

    def wrapped(event, session):
        try:
            duplicate(event, session)
        except IntegrityError as error:
            raise LookupError from error

    def deadlock(event, session):
        connection.cursor().execute("DO $$ BEGIN RAISE USING ERRCODE = '40P01'; END $$")

    bank.run(duplicate, wrapped, deadlock)
    assert bank.failures == [("UniqueViolation", 1), ("LookupError", 1), ("DeadlockDetected", 0)]
    assert bank.run(duplicate, retry=Retry(reject_on=(IntegrityError,))) == ["dead"]
    stored = bank.column("SELECT error FROM message_failures UNION ALL SELECT error FROM dead_letters")
    assert "UniqueViolation" in caplog.text
    assert secret not in caplog.text + str(stored)


@pytest.mark.long
@pytest.mark.parametrize("using", ["default", "other"])
def test_orm_on_joins_any_alias_and_runs_on_commit(bank, empty_database_url, add_alias, using):
    add_alias(empty_database_url.rpartition("/")[2].partition("?")[0])
    seen = []

    def handle(event, raw):
        with orm_on(raw, using):
            note(event.payload, using)
            transaction.on_commit(lambda: seen.append(bank.notes), using)
        return 1 / event.payload

    assert bank.run(handle, handle, raw=True) == ["retry", "applied"]
    assert seen == [["1"]]


@pytest.mark.long
def test_on_commit_callback_reconnects_after_an_outage(bank):
    connection.ensure_connection()
    bank.connection.execute("SELECT pg_terminate_backend(%s, 10000)", [connection.connection.info.backend_pid])
    bank.run(lambda *_: transaction.on_commit(lambda: create("ali")))
    assert customers(bank) == ["ali"]


@pytest.mark.long
def test_commit_statement_fails_the_event(bank):
    assert bank.run(lambda *_: (create("ali"), connection.cursor().execute("COMMIT"))) == ["retry"]
    assert customers(bank) == []


@pytest.mark.long
def test_alias_without_a_driver_is_skipped(bank, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(connections.settings, "legacy", connections.settings["default"] | {"ENGINE": "not.installed"})
        fail_then_succeed(bank, create)
    assert customers(bank) == ["1"]


@pytest.mark.long
def test_async_orm_and_session_overlap_on_one_connection(bank):
    async def handle(event, session):
        await asyncio.gather(
            *(totals().acreate(customer=str(number), **FIELDS) for number in range(5)),
            *(session.execute(ADD_NOTE, {"body": "note"}) for _ in range(5)),
        )
        return 1 / event.payload

    assert bank.run(handle, handle) == ["retry", "applied"]
    assert (len(customers(bank)), len(bank.notes)) == (5, 5)


@pytest.mark.long
@pytest.mark.parametrize(("engine", "warnings"), [("postgresql", 1), ("sqlite3", 1), ("dummy", 0), (None, 0)], ids=str)
def test_warning_when_no_database_joins(bank, engine, warnings, empty_database_url, monkeypatch, caplog):
    if engine:
        name = empty_database_url.rpartition("/")[2].partition("?")[0]
        changes = {"ENGINE": f"django.db.backends.{engine}", "NAME": name}
        monkeypatch.setitem(connections.settings, "default", connections.settings["default"] | changes)

    assert bank.run(*[lambda event, session: None] * 2) == ["applied"] * 2
    assert [getattr(entry, "action", "") for entry in caplog.records].count("django_mismatch") == warnings
