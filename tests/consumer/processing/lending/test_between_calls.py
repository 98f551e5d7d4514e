"""Application code that runs between handler calls, such as a log handler or a span processor, uses the database."""

import itertools
import logging
from contextlib import contextmanager, suppress
from functools import partial

import pytest
import sqlalchemy
from django.apps import apps
from django.db import connection, transaction

from consumer import Consumer, Reject, RetryLater
from consumer.processing import runner
from outbox.errors import DatabaseUnavailable
from tests.consumer.processing.application import Application, processor
from tests.support.bank import delivery


def long(*values):
    return [pytest.param(value, marks=pytest.mark.long) for value in values]


class DjangoSite:
    database = "default"

    def __init__(self, bank):
        self.bank = bank

    def add_note(self, body):
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("INSERT INTO notes (body) VALUES (%s)", [body])


@pytest.fixture(params=["QueuePool", *long("django", "StaticPool", "SingletonThreadPool")])
def site(request, bank):
    if request.param == "django":
        request.getfixturevalue("django_database_url")
        return DjangoSite(bank)
    return Application(bank, "psycopg", poolclass=getattr(sqlalchemy, request.param))


@contextmanager
def log_handler(emit, caplog):
    handler = logging.Handler()
    handler.emit = emit
    logger = logging.getLogger("consumer")
    logger.addHandler(handler)
    try:
        with caplog.at_level(logging.DEBUG, "consumer"):
            yield
    finally:
        logger.removeHandler(handler)


def notes(bank, prefix):
    return sorted(note.removeprefix(prefix) for note in bank.notes if note.startswith(prefix))


def run_with_failures(site):
    """Give each event two attempts, of which the first fails. Those of the events "0" and "2" then succeed."""
    consumer = Consumer("bank", topics=["bank"], database=site.database)
    errors = {"0": [RetryLater(60)], "1": [ValueError(), Reject("invalid")], "2": [ValueError()]}

    @consumer.on("e")
    def handle(event):
        site.add_note(f"effect {event.key}")
        if errors[event.key]:
            raise errors[event.key].pop(0)

    worker = processor(site.bank, consumer)
    assert worker.process([delivery("e", key=key) for key in errors]) == ["retry"] * 3
    assert sorted(site.bank.retry(worker)) == ["applied", "applied", "dead"]
    assert notes(site.bank, "effect ") == ["0", "2"]


@pytest.mark.long
def test_log_handler_commits_its_own_writes(site, caplog):
    with log_handler(lambda record: site.add_note(f"log {record.action}"), caplog):
        run_with_failures(site)
    assert notes(site.bank, "log ") == ["dead_letter", "handler_failed", "handler_failed", "retry_later"]


@pytest.mark.long
def test_failing_log_handler_changes_no_outcome(bank, caplog, capsys):
    with log_handler(lambda record: 1 / 0, caplog):
        run_with_failures(Application(bank, "psycopg"))
    assert capsys.readouterr().err.count("ZeroDivisionError") == 4


@pytest.mark.long
def test_log_handler_needs_no_second_connection(bank, caplog):
    site = Application(bank, "psycopg", pool_size=1, max_overflow=0, pool_timeout=0.01)
    with log_handler(lambda record: site.add_note(f"log {record.action}"), caplog):
        run_with_failures(site)
    assert len(notes(bank, "log ")) == 4


def test_code_beside_an_open_transaction_commits_only_its_own_writes(site, monkeypatch):
    """A span starts after the ledger insert and ends before the commit. `progress` runs between two events."""

    @contextmanager
    def span(*_):
        site.add_note("beside start")
        try:
            yield
        finally:
            site.add_note("beside end")

    monkeypatch.setattr(runner, "is_traced", lambda: True)
    monkeypatch.setattr(runner, "HandlerSpan", span)
    consumer = Consumer("bank", topics=["bank"], database=site.database)

    @consumer.on("e")
    def handle(event):
        site.add_note(f"effect {event.payload}")
        return 1 / event.payload

    deliveries = [delivery("e", number) for number in (1, 0, 2)]
    outcomes = processor(site.bank, consumer).process(deliveries, progress=lambda: site.add_note("beside progress"))
    assert outcomes == ["applied", "retry", "applied"]
    assert notes(site.bank, "effect ") == ["1", "2"]
    assert notes(site.bank, "beside ") == ["end"] * 3 + ["progress"] * 4 + ["start"] * 3


@pytest.mark.long
@pytest.mark.usefixtures("django_database_url")
def test_django_keeps_its_connection_and_closes_the_second(bank, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", 600)
    connection.close()
    connection.ensure_connection()
    before = connection.connection, connection.close_at
    others = set()

    def query():
        apps.get_model("orders", "Total").objects.count()
        others.add(connection.connection)

    consumer = Consumer("bank", topics=["bank"], database="default")
    consumer.on("e")(lambda event: None)
    assert processor(bank, consumer).process([delivery("e"), delivery("e")], progress=query) == ["applied"] * 2
    assert (connection.connection, connection.close_at) == before
    assert [other.closed for other in others] == [True]


@pytest.mark.long
@pytest.mark.usefixtures("django_database_url")
def test_backend_sets_its_tenant_on_each_connection(bank, monkeypatch):
    """Like django-tenants, the backend remembers that it has set the search path until it rolls back or closes."""
    wrapper = transaction.get_connection()
    create_cursor = wrapper.create_cursor
    has_path = []

    def create_cursor_of_tenant(name=None):
        if not has_path:
            create_cursor().execute("SET search_path = tenant")
            has_path.append(True)
        return create_cursor(name)

    def forget_path(method):
        method()
        has_path.clear()

    site = DjangoSite(bank)
    consumer = Consumer("bank", topics=["bank"], database="default")
    consumer.on("e")(lambda event: site.add_note("effect"))
    worker = processor(bank, consumer)
    monkeypatch.setitem(vars(wrapper), "create_cursor", create_cursor_of_tenant)
    for name in ("rollback", "close"):
        monkeypatch.setitem(vars(wrapper), name, partial(forget_path, getattr(wrapper, name)))
    site.add_note("before")

    consumer.on("reset")(lambda event: wrapper.connection.execute("RESET search_path"))
    deliveries = [delivery("e"), delivery("reset"), delivery("e"), delivery("reset")]
    assert worker.process(deliveries, progress=lambda: site.add_note("between")) == ["applied"] * 4
    site.add_note("after")
    assert bank.notes == []
    assert set(bank.column("SELECT body FROM tenant.notes")) == {"before", "between", "effect", "after"}


@pytest.mark.core
@pytest.mark.parametrize("form", ["batch", "single", "failure", "retry"])
def test_ledger_row_cannot_commit_without_its_effect(bank, form):
    check_autocommit(Application(bank, "psycopg"), form)


@pytest.mark.long
@pytest.mark.parametrize("form", ["batch", "single", "failure", "retry"])
@pytest.mark.parametrize("driver", ["psycopg2", "psycopg_async", "asyncpg"])
def test_autocommit_is_noticed_on_other_drivers(bank, driver, form):
    check_autocommit(Application(bank, driver), form)


def check_autocommit(app, form):
    """Each form has its own ledger insert, before which something turns autocommit on."""
    bank = app.bank
    consumer = app.consumer()
    failures = [ValueError()] if form in ("failure", "retry") else []

    def handle(event):
        app.add_note("effect")
        if failures:
            raise failures.pop()

    register = consumer.on_batch if form == "batch" else consumer.on
    register("e")(app.adapted(handle))
    worker = processor(bank, consumer)
    transactions = worker._transactions
    connect = transactions.connect
    numbers = itertools.count(1)
    affected = {"failure": 2, "retry": 3}.get(form, 1)  # the transaction's number
    connections = []

    def connect_with_autocommit():
        connect()
        if next(numbers) == affected:
            driver = transactions._driver
            driver.call(setattr, driver.connection, "autocommit", True)
            connections.append(driver)

    transactions.connect = connect_with_autocommit
    deliveries = [delivery("e"), delivery("e")] if form == "batch" else [delivery("e")]
    try:
        worker.process(deliveries)
    except DatabaseUnavailable:
        worker.process(deliveries)
    with suppress(DatabaseUnavailable):
        bank.retry(worker)
    bank.retry(worker)
    assert bank.notes == ["effect"]
    assert bank.column("SELECT outcome FROM processed_messages") == ["applied"] * len(deliveries)
    assert [driver.is_closed for driver in connections] == [True]
