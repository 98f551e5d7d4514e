"""A session advisory lock must outlast the writes that it guards, which commit with the event."""

import asyncio
from contextlib import contextmanager, suppress

import psycopg
import pytest
from django.db import connection as django_connection
from django.db import transaction
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from consumer import Consumer
from tests.consumer.processing.application import Application, run
from tests.support.bank import ADD_NOTE, CREDIT

LOCK = text("SELECT pg_advisory_lock(7)")
UNLOCK = text("SELECT pg_advisory_unlock(7)")
SEVEN = [(0, 7, 1, "ExclusiveLock")]


def locks(bank):
    """Return the advisory locks that another connection would wait for."""
    return bank.rows("""
        SELECT classid, objid, objsubid, mode FROM pg_locks
        WHERE locktype = 'advisory' AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
        ORDER BY 1, 2, 3, 4
    """)


@contextmanager
def locked(app):
    """Hold the lock on a connection of its own, which is closed without a commit."""
    with app.engine.connect() as connection:
        connection.execute(LOCK)
        try:
            yield connection
        finally:
            assert connection.scalar(UNLOCK)


@pytest.mark.core
def test_lock_lasts_until_the_commit(bank):
    app = Application(bank, "psycopg")
    seen = []

    def work(event):
        with locked(app):
            app.add_note("guarded")
        seen.append(locks(bank))

    assert app.run(work, lambda event: seen.append(locks(bank))) == ["applied"] * 2
    assert seen == [SEVEN, []]


@pytest.mark.parametrize("unlock", ["pg_advisory_unlock{mode}({key})", "PG_ADVISORY_UNLOCK_ALL()"])
@pytest.mark.long
def test_every_kind_of_lock_lasts_until_the_commit(app, bank, unlock):
    keys = ["7", "-7", "0, 7", "-2147483648, -1", "-9223372036854775808", "9223372036854775807"]
    seen = []

    def work(event):
        for mode in "", "_shared":
            with app.engine.connect() as connection:
                for key in keys:
                    connection.execute(text(f"SELECT pg_advisory_lock{mode}({key})"))
                app.add_note("guarded")
                seen.append(locks(bank))
                for key in keys:
                    connection.execute(text("SELECT " + unlock.format(mode=mode, key=key)))
            seen.append(locks(bank))

    assert app.run(work) == ["applied"]
    assert [len(each) for each in seen] == [6, 6, 12, 12]
    assert seen[1::2] == seen[::2]
    assert (bank.notes, locks(bank)) == (["guarded"] * 2, [])


def close_without_commit(app):
    with locked(app):
        app.add_note("guarded")


def commit_after_the_unlock(app):
    with app.engine.begin() as connection:
        connection.execute(LOCK)
        app.add_note("guarded")
        connection.execute(UNLOCK)


def autocommit(app):
    with app.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(LOCK)
        connection.execute(ADD_NOTE, {"body": "guarded"})
        connection.execute(UNLOCK)


def roll_back_an_earlier_write(app):
    with locked(app) as connection:
        app.add_note("guarded")
        connection.execute(ADD_NOTE, {"body": "undone"})


def roll_back_nested_savepoints(app):
    with app.engine.connect() as connection:
        connection.execute(LOCK)
        app.add_note("guarded")
        connection.execute(ADD_NOTE, {"body": "undone"})
        with connection.begin_nested() as savepoint:
            connection.execute(ADD_NOTE, {"body": "undone"})
            connection.execute(UNLOCK)
            savepoint.rollback()


def error_before_the_unlock(app):
    with suppress(DBAPIError), locked(app), app.Session() as session:
        app.add_note("guarded")
        session.execute(text("SELECT 1 / 0"))


def error_after_the_unlock(app):
    with suppress(DBAPIError), app.engine.connect() as connection:
        connection.execute(LOCK)
        app.add_note("guarded")
        connection.execute(ADD_NOTE, {"body": "undone"})
        connection.execute(UNLOCK)
        connection.execute(text("SELECT 1 / 0"))


def unlock_in_a_block(app):
    with app.engine.connect() as connection:
        connection.execute(LOCK)
        app.add_note("guarded")
        connection.execute(text("DO $$ BEGIN PERFORM pg_advisory_unlock(7); END $$"))


def unlock_as_often_as_locked(app):
    with app.engine.connect() as connection:
        connection.execute(LOCK)
        connection.execute(LOCK)
        app.add_note("guarded")
        for expected in True, True, False:
            connection.execute(ADD_NOTE, {"body": "undone"})
            assert connection.scalar(UNLOCK) is expected
            connection.rollback()


@pytest.mark.parametrize(
    "service",
    [
        close_without_commit,
        commit_after_the_unlock,
        autocommit,
        roll_back_an_earlier_write,
        roll_back_nested_savepoints,
        error_before_the_unlock,
        error_after_the_unlock,
        unlock_in_a_block,
        unlock_as_often_as_locked,
    ],
)
@pytest.mark.long
def test_lock_outlasts_its_unlock_and_later_rollbacks(app, bank, service):
    seen = []

    def work(event):
        service(app)
        seen.append(locks(bank))

    assert app.run(work, lambda event: seen.append(locks(bank))) == ["applied"] * 2
    assert seen == [SEVEN, []]
    assert bank.notes == ["guarded"]


@pytest.mark.long
def test_callproc_keeps_the_lock(bank):
    seen = []

    def work(event, connection):
        connection.cursor().callproc("pg_advisory_lock", [7])
        connection.cursor().callproc("pg_advisory_unlock", [7])
        seen.append(locks(bank))

    assert run(bank, Application(bank, "psycopg2").consumer(), work, raw=True) == ["applied"]
    assert (seen, locks(bank)) == ([SEVEN], [])


@pytest.mark.usefixtures("django_database_url")
@pytest.mark.long
def test_django_keeps_the_lock(bank):
    seen = []

    def work(event, *_):
        with django_connection.cursor() as cursor:
            cursor.execute("SELECT pg_advisory_lock(%s)", [7])
            with transaction.atomic():
                cursor.execute("INSERT INTO notes (body) VALUES ('guarded')")
            cursor.execute("SELECT pg_advisory_unlock(%s)", [7])
        seen.append(locks(bank))

    assert run(bank, Consumer("bank", topics=["bank"], database="default"), work) == ["applied"]
    assert (seen, locks(bank)) == ([SEVEN], [])


@pytest.mark.long
def test_session_keeps_the_lock_without_database(bank):
    seen = []

    def work(event, session):
        session.execute(LOCK)
        session.execute(ADD_NOTE, {"body": "guarded"})
        session.commit()
        seen.append(session.scalar(UNLOCK))
        seen.append(locks(bank))

    assert run(bank, Consumer("bank", topics=["bank"]), work) == ["applied"]
    assert (seen, locks(bank)) == ([True, SEVEN], [])


@pytest.mark.long
def test_lock_is_released_after_a_serialization_failure(app, bank):
    """The doomed transaction refuses the unlock, and the connection returns to the pool."""
    app = Application(bank, app.driver, isolation_level="REPEATABLE READ")

    def work(event):
        with locked(app), app.Session.begin() as session:
            bank.connection.execute("UPDATE wallets SET balance = 1")
            session.execute(CREDIT, {"amount": 1, "wallet": 1})

    assert app.run(work) == ["retry"]
    assert locks(bank) == []


@pytest.mark.long
def test_lock_is_released_after_a_caught_misuse(app, bank):
    def work(event):
        with suppress(Exception), locked(app) as connection:
            connection.execute(text("COMMIT"))

    assert app.run(work) == ["retry"]
    assert (bank.failures, locks(bank)) == ([("HandlerMisuse", 1)], [])


@pytest.mark.long
def test_failed_event_leaves_an_unrelated_lock(bank):
    app = Application(bank, "psycopg", pool_size=1, max_overflow=0)
    with app.engine.connect() as connection:
        connection.execute(LOCK)

    def work(event):
        with app.engine.begin() as connection:
            connection.execute(text("SELECT pg_advisory_xact_lock(8), 1 / 0"))

    assert app.run(work) == ["retry"]
    assert locks(bank) == SEVEN


@pytest.mark.usefixtures("late_statement_timeout")
@pytest.mark.long
def test_lock_is_released_after_a_timeout(sync_app, bank, clock):
    def work(event):
        with locked(sync_app), sync_app.Session() as session:
            clock.start()
            session.execute(text("SELECT pg_sleep(600)"))

    assert sync_app.run(work, timeout_seconds=0.2) == ["retry"]
    assert (bank.failures, locks(bank)) == ([("HandlerTimeout", 1)], [])


@pytest.mark.long
def test_lock_is_released_after_a_cancelled_task(async_app, bank):
    """SQLAlchemy invalidates the connection, which ends its locks in a direct call."""

    async def expire_during_the_sleep(timeout):
        """PostgreSQL ignores a cancellation that overtakes its statement."""
        sleeping = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"
        with psycopg.connect(bank.url, autocommit=True) as observer:
            while observer.execute(sleeping).rowcount == 0:
                await asyncio.sleep(0.01)
        timeout.reschedule(0)

    async def work(event):
        async with async_app.async_engine.connect() as connection:
            await connection.execute(LOCK)
            async with asyncio.timeout(None) as timeout:
                watcher = asyncio.create_task(expire_during_the_sleep(timeout))
                await connection.execute(text("SELECT pg_sleep(600)"))
                await watcher

    assert run(bank, async_app.consumer(), work) == ["retry"]
    assert locks(bank) == []
