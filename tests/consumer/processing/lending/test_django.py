"""A Django alias as the consumer's database."""

import asyncio
import datetime
import threading
from contextlib import nullcontext

import psycopg
import pytest
from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import IntegrityError, close_old_connections, connection, connections, transaction
from sqlalchemy.orm import Session

from consumer import Consumer, separate_transaction
from consumer.processing.lending import database
from consumer.processing.lending.adapters.django_alias import DjangoDatabase
from consumer.testing import Rehearsal
from outbox import Event, record
from outbox.errors import SettingsError
from tests.consumer.processing.application import error, run

pytestmark = pytest.mark.usefixtures("django_database_url")
FIELDS = {"amount_cents": 1, "last_order_at": datetime.datetime(2026, 7, 1, tzinfo=datetime.UTC)}


def totals():
    return apps.get_model("orders", "Total").objects


def create(customer):
    return totals().create(customer=str(customer), **FIELDS)


def customers(bank):
    return bank.column("SELECT customer FROM orders_total ORDER BY 1")


def new_consumer():
    return Consumer("bank", topics=["bank"], database="default")


def fail_then_succeed(bank, work):
    """Run `work` in an event that then fails, and in one that is applied."""

    def handle(event):
        work()
        return 1 / event.payload

    assert run(bank, new_consumer(), handle, handle) == ["retry", "applied"]
    assert bank.failures == [("ZeroDivisionError", 1)]
    assert (connection.get_autocommit(), connection.in_atomic_block) == (True, False)


@pytest.mark.long
def test_durable_block_records_an_event(bank):
    def work():
        with transaction.atomic(durable=True):
            record(connection, Event(topic="out", type="kept", payload={}))
        with transaction.atomic():
            record(connection, Event(topic="out", type="undone", payload={}))
            transaction.set_rollback(True)

    fail_then_succeed(bank, work)
    assert bank.column("SELECT type FROM outbox") == ["kept"]


@pytest.mark.long
def test_closing_the_connection_does_not_leave_the_transaction(bank):
    def forget():  # as django-tenants does after migrating a new schema
        connection.close()
        connection.connection = None

    def work():
        for n, close in enumerate((close_old_connections, forget, connections.close_all, connection.connect)):
            close()
            create(n)

    fail_then_succeed(bank, work)
    assert customers(bank) == list("0123")


@pytest.mark.long
def test_iterator_survives_caught_errors(bank):
    for name in "abc":
        create(name)

    def work():
        for total in totals().order_by("customer").iterator(chunk_size=1):
            with pytest.raises(IntegrityError):
                create(total.customer)
            create(total.customer * 2)

    fail_then_succeed(bank, work)
    assert customers(bank) == ["a", "aa", "b", "bb", "c", "cc"]


@pytest.mark.long
def test_on_commit_sees_the_connections_state_of_its_commit(bank):
    seen = []

    def work():
        for tenant in ("a", "b"):
            connection.tenant = tenant
            with transaction.atomic():
                transaction.on_commit(lambda: seen.append((connection.tenant, create(connection.tenant).pk)))
        del connection.tenant

    fail_then_succeed(bank, work)
    assert seen == [("a", "a"), ("b", "b")]
    assert customers(bank) == ["a", "b"]
    assert not hasattr(connection, "tenant")


@pytest.mark.long
def test_atomic_block_left_open_fails_by_name(bank):
    def leave_open(event):
        transaction.atomic().__enter__()
        create("lost")

    assert run(bank, new_consumer(), leave_open, lambda event: create("next")) == ["retry", "applied"]
    assert "uncommitted" in error(bank)
    assert customers(bank) == ["next"]


@pytest.mark.long
def test_session_is_djangos_connection(bank):
    seen = []
    assert run(bank, new_consumer(), lambda event, session: seen.append(session)) == ["applied"]
    assert seen == [connections["default"]]


@pytest.mark.long
def test_separate_transaction(bank, monkeypatch):
    monkeypatch.setattr(database, "SEPARATE_LOCK_SECONDS", 0.05)

    def audit(event):
        create("locked")
        with separate_transaction():
            create("audit")
            create("locked")

    assert run(bank, new_consumer(), audit) == ["retry"]
    assert (customers(bank), bank.failures) == (["audit"], [("HandlerMisuse", 1)])


@pytest.mark.long
def test_async_orm(bank):
    threads = []

    async def work(event):
        await asyncio.gather(*(totals().acreate(customer=name, **FIELDS) for name in "ab"))
        await sync_to_async(transaction.on_commit)(lambda: threads.append((threading.current_thread(), create("c").pk)))
        assert event.payload

    assert run(bank, new_consumer(), work, work) == ["retry", "applied"]
    assert customers(bank) == ["a", "b", "c"]
    assert threads == [(threading.current_thread(), "c")]


@pytest.mark.long
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.usefixtures("late_statement_timeout")
def test_timeout_in_a_statement(bank, clock, is_async):
    def sleep(event):
        with transaction.atomic(), connection.cursor() as cursor:
            create("undone")
            clock.start()
            cursor.execute("SELECT pg_sleep(600)")

    async def sleep_async(event):
        await sync_to_async(sleep)(event)

    assert run(bank, new_consumer(), sleep_async if is_async else sleep, timeout_seconds=0.2) == ["retry"]
    assert (customers(bank), bank.failures) == ([], [("HandlerTimeout", 1)])


@pytest.mark.long
def test_rehearsal_inside_a_test_cases_transaction(bank):
    consumer, mails = new_consumer(), []

    @consumer.on("e")
    def work(event):
        with separate_transaction(), transaction.atomic(durable=True):
            create(event.key)
            record(connection, Event(topic="out", type=event.key, payload={}))
            transaction.on_commit(lambda: mails.append(event.key))
        assert event.key == "good"

    with transaction.atomic():
        create("fixture")
        events = [Event(topic="bank", type="e", key=key, payload={}) for key in ("good", "bad")]
        result = Rehearsal(consumer).deliver(*events, strict=False)
        assert sorted(totals().values_list("pk", flat=True)) == ["fixture", "good"]
        transaction.set_rollback(True)
    assert (mails, [event.type for event in result.recorded], customers(bank)) == (["good"], ["good"], [])


@pytest.mark.long
@pytest.mark.parametrize("error", [psycopg.errors.ConnectionTimeout, psycopg.OperationalError])
def test_role_is_kept_after_a_brief_outage(monkeypatch, error):
    errors = [error]

    def connect(*_, **__):
        if errors:
            raise errors.pop()
        return nullcontext()

    with monkeypatch.context() as patch:
        patch.setitem(connection.settings_dict["OPTIONS"], "assume_role", "owner")
        patch.setattr("consumer.processing.lending.adapters.django_alias.connect", connect)
        assert "role=owner" in DjangoDatabase("default").url()


@pytest.mark.long
@pytest.mark.parametrize(("robust", "expected"), [(False, ["next transaction"]), (True, ["later", "next transaction"])])
def test_callbacks_after_one_that_fails(bank, robust, expected):
    called = []

    def work(event):
        with transaction.atomic():
            transaction.on_commit(lambda: 1 / 0, robust=robust)
            transaction.on_commit(lambda: called.append("later"))
        with transaction.atomic():
            transaction.on_commit(lambda: called.append("next transaction"))

    assert run(bank, new_consumer(), work) == ["applied"]
    assert called == expected
    assert bank.column("SELECT reason FROM dead_letters") == ([] if robust else ["hook_failed"])


@pytest.mark.long
@pytest.mark.parametrize("robust", [False, True])
def test_failed_callback_outside_an_atomic_block_leaves_a_notice_unless_it_is_robust(bank, robust):
    assert run(bank, new_consumer(), lambda event: transaction.on_commit(lambda: 1 / 0, robust=robust)) == ["applied"]
    assert bank.column("SELECT reason FROM dead_letters") == ([] if robust else ["hook_failed"])


@pytest.mark.long
def test_handler_that_expects_a_sqlalchemy_session_is_refused(bank):
    def credit(event, session: Session):
        pass

    with pytest.raises(SettingsError, match="credit would receive Django's connection"):
        run(bank, Consumer("bank", topics=["bank"], database="default"), credit)
