"""A handler's write to the event's database through another Django connection is never committed."""

import asyncio
from contextlib import suppress

import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.db import DatabaseCache
from django.core.management import call_command
from django.db import connection, connections, transaction

from consumer import Consumer, separate_transaction
from consumer.processing.lending import database
from outbox import Event, record
from outbox.errors import HandlerMisuse
from tests.consumer.processing.application import Application, error, run
from tests.consumer.processing.lending.test_django import create, customers, new_consumer, totals
from tests.consumer.processing.lending.test_other_engines import INSERT, ROUTINES, assert_refused, commit
from tests.support.bank import Bank

pytestmark = pytest.mark.usefixtures("django_database_url")


@pytest.fixture
def second(django_database_url, monkeypatch):
    """Another alias of the same database."""
    monkeypatch.setitem(connections.settings, "second", {**connection.settings_dict})
    yield connections["second"]
    connections["second"].close()
    del connections["second"]


@pytest.fixture(params=["django", "sqlalchemy"])
def consumer(request, bank):
    return new_consumer() if request.param == "django" else Application(bank, "psycopg").consumer()


def execute(wrapper, statement):
    with wrapper.cursor() as cursor:
        cursor.execute(statement)


@pytest.mark.long
def test_write_through_an_alias_is_refused(bank, consumer, second):
    bank.connection.execute(ROUTINES)
    second.ensure_connection()  # before the worker starts
    send = Consumer("mail", queues=["mail"], database="second").task(type="send")(lambda: None)

    def atomic(write):
        def handle(event):
            with transaction.atomic("second"):
                write()

        return handle

    def swallowed(event):
        with suppress(HandlerMisuse):
            execute(second, INSERT)

    def copy(event):
        with second.cursor() as cursor, cursor.copy("COPY notes (body) FROM STDIN") as rows:
            rows.write_row(["other"])

    handlers = [
        lambda event: totals().using("second").create(customer="a", amount_cents=1, last_order_at="2026-07-01T00:00Z"),
        lambda event: execute(second, "SELECT add_note()"),
        lambda event: second.cursor().callproc("add_note"),
        lambda event: second.cursor().executemany("INSERT INTO notes (body) VALUES (%s)", [["a"], ["b"]]),
        lambda event: send.delay(),
        atomic(lambda: execute(second, INSERT)),
        atomic(lambda: record(second, Event(topic="a", type="b", payload=1))),
        swallowed,
        copy,
    ]
    assert_refused(bank, run(bank, consumer, *handlers))
    assert (customers(bank), bank.column("SELECT type FROM outbox")) == ([], [])


@pytest.mark.long
def test_refused_block_runs_no_commit_callback(bank, second):
    called = []

    def handle(event):
        with transaction.atomic("second"):
            execute(second, INSERT)
            transaction.on_commit(lambda: called.append(True), "second")

    assert_refused(bank, run(bank, new_consumer(), handle))
    with transaction.atomic("second"):
        execute(second, INSERT)
    assert (called, bank.notes) == ([], ["other"])


@pytest.mark.long
def test_write_through_an_engine_is_refused(bank):
    assert_refused(bank, run(bank, new_consumer(), lambda event: commit(bank.engine(), INSERT)))


@pytest.mark.long
def test_write_in_a_thread_with_its_own_connection_is_refused(bank):
    def service():
        try:
            create("a")
        finally:
            connection.close()

    async def own_connection(event):
        await asyncio.to_thread(service)

    async def joined(event):
        await sync_to_async(service)()

    assert run(bank, new_consumer(), own_connection, joined) == ["retry", "applied"]
    assert "sync_to_async" in error(bank)


@pytest.mark.long
def test_work_that_writes_nothing_is_not_refused(bank, consumer, second):
    create("a")

    def handle(event):
        rows = totals().using("second")
        assert [each.pk for each in rows.iterator(chunk_size=1)] == list(rows.values_list("pk", flat=True)) == ["a"]
        with transaction.atomic("second"):
            rows.select_for_update().get()
        with transaction.atomic("second"):
            execute(second, INSERT)
            transaction.set_rollback(True, "second")
        execute(second, "VACUUM entries")
        with second.cursor() as cursor:
            assert list(cursor.execute("SELECT 1")) == list(cursor.execute("SELECT %s", [1])) == [(1,)]

    assert (run(bank, consumer, handle), bank.notes) == (["applied"], [])


@pytest.mark.long
def test_alias_of_another_database_is_not_refused(bank, consumer, second, empty_database_url):
    with Bank(empty_database_url) as elsewhere:
        second.settings_dict["NAME"] = elsewhere.connection.info.dbname
        assert (run(bank, consumer, lambda event: execute(second, INSERT)), elsewhere.notes) == (["applied"], ["other"])
        second.close()


@pytest.mark.long
def test_commit_callback_and_separate_transaction_are_not_refused(bank, second):
    def handle(event):
        with separate_transaction():
            execute(second, INSERT)
        transaction.on_commit(lambda: execute(second, INSERT))

    assert (run(bank, new_consumer(), handle), bank.notes) == (["applied"], ["other"] * 2)


@pytest.mark.long
def test_separate_transaction_does_not_wait_for_the_event_forever(bank, second, monkeypatch):
    monkeypatch.setattr(database, "SEPARATE_LOCK_SECONDS", 0.05)

    def twice(event):
        execute(connection, "UPDATE wallets SET balance = 1")
        with separate_transaction():
            execute(second, "UPDATE wallets SET balance = 2")

    assert run(bank, new_consumer(), twice) == ["retry"]
    assert "waiting for a lock" in error(bank)


@pytest.mark.long
def test_coroutines_separate_transaction_serves_an_engine_but_not_the_async_orm(bank):
    async def with_engine(event):
        with separate_transaction():
            await asyncio.to_thread(commit, bank.engine(), INSERT)

    async def with_orm(event):
        with separate_transaction():
            await sync_to_async(create)("a")

    assert run(bank, new_consumer(), with_engine, with_orm) == ["applied", "retry"]
    assert (bank.notes, customers(bank)) == (["other"], [])
    assert "would have no effect" in error(bank)


@pytest.mark.long
def test_database_cache_is_not_refused(bank, monkeypatch):
    backend = {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "page_cache"}
    monkeypatch.setattr(settings, "CACHES", {**settings.CACHES, "pages": backend})
    call_command("createcachetable", "page_cache")
    cache = DatabaseCache("page_cache", {})

    def handle(event):
        cache.set("kept", 1)
        cache.set("expired", 1, timeout=-1)
        assert cache.get("expired") is None  # which deletes the entry

    assert Application(bank, "psycopg").run(handle) == ["applied"]
    assert bank.column("SELECT cache_key FROM page_cache") == [":1:kept"]
