"""`eager` is the real call up to the insert: each case runs both ways, and the same calls must survive."""

import asyncio
import warnings
from contextlib import ExitStack, nullcontext

import psycopg
import pytest
import sqlalchemy as sa
from asgiref.sync import async_to_sync, sync_to_async
from django.core.exceptions import SynchronousOnlyOperation
from django.db import transaction
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from consumer import Consumer
from consumer.jobs import cancel_job
from consumer.testing import eager
from outbox import InvalidEvent, NoTransaction, SettingsError
from outbox.envelope import decode_json
from tests.support.drivers import dialect, opened, run_on

#: The kinds of connection that report their commits.
KINDS = [
    "session", "connection", "django", "async_session", "async_connection",
    "scoped_session", "binds", "connection+psycopg2", "async_scoped_session", "async_connection+asyncpg",
]  # fmt: skip


@pytest.fixture
def shared_tables():
    return "CREATE TABLE orders (number int)"


class Shop:
    """A task, and the calls of it that an eager block has run or a real one has stored."""

    def __init__(self, url, connection, is_eager):
        self.url, self._connection, self._is_eager = url, connection, is_eager
        self._ran = []
        self.orders_seen = []

    def task(self, database=None, is_async=False):
        def note(label):
            self._ran.append(label)
            self.orders_seen.append(self._connection.execute("SELECT count(*) FROM orders").fetchone()[0])

        async def note_async(label):
            note(label)

        return Consumer("shop", queues=["shop"], database=database).task(note_async if is_async else note)

    def calls(self):
        stored = self._connection.execute("SELECT data FROM outbox ORDER BY position").fetchall()
        assert not (self._is_eager and stored)
        return self._ran if self._is_eager else [decode_json(data)["label"] for (data,) in stored]


@pytest.fixture(params=["real", "eager"])
def shop(request, database_url):
    with ExitStack() as stack:
        connection = stack.enter_context(psycopg.connect(database_url, autocommit=True))
        if request.param == "eager":
            stack.enter_context(eager())
        yield Shop(database_url, connection, request.param == "eager")


async def enqueue(task, doing, label):
    return await task.enqueue_async(doing.handle, label) if doing.is_async else task.enqueue(doing.handle, label)


@pytest.mark.parametrize("kind", KINDS)
def test_call_follows_its_transaction(shop, kind):
    async def scenario(doing):
        task = shop.task(is_async=kind in ("async_session", "django"))
        await enqueue(task, doing, "rolled back")
        await doing.rollback()
        await doing.execute("INSERT INTO orders VALUES (1)")
        await enqueue(task, doing, "committed")
        assert shop.calls() == []
        await doing.commit()
        assert shop.calls() == ["committed"]
        assert set(shop.orders_seen) <= {1}
        await doing.execute("INSERT INTO orders VALUES (2)")
        await enqueue(task, doing, "abandoned")

    run_on(kind, shop.url, scenario)
    assert shop.calls() == ["committed"]


@pytest.mark.parametrize("kind", [*KINDS, "psycopg", "async_psycopg"])
def test_call_in_autocommit_mode_is_immediate(shop, kind):
    async def scenario(doing):
        await enqueue(shop.task(), doing, "alone")
        assert shop.calls() == ["alone"]

    run_on(kind, shop.url, scenario, autocommit=True)


@pytest.mark.parametrize("kind", ["session", "connection"])
def test_savepoint_discards_its_call(shop, kind):
    task = shop.task()
    with opened(kind, shop.url) as handle:
        for label, end in ("discarded", "rollback"), ("kept", "commit"):
            savepoint = handle.begin_nested()
            task.enqueue(handle, label)
            getattr(savepoint, end)()
        assert shop.calls() == []
        handle.commit()
    assert shop.calls() == ["kept"]


@pytest.mark.parametrize("kind", ["session", "scoped_session", "async_session", "connection"])
@pytest.mark.parametrize("end", ["close", "commit", "rollback"])
def test_call_after_the_last_commit_is_refused(shop, kind, end):
    async def scenario(doing):
        await doing.execute("INSERT INTO orders VALUES (1)")
        await doing.commit()
        await enqueue(shop.task(), doing, "late")
        if end != "close":
            await getattr(doing, end)()

    with pytest.raises(NoTransaction) if end == "close" else nullcontext():
        run_on(kind, shop.url, scenario)
    assert shop.calls() == (["late"] if end == "commit" else [])


@pytest.mark.parametrize("is_kept", [True, False])
def test_only_a_kept_savepoint_misses_the_commit(shop, is_kept):
    with pytest.raises(NoTransaction) if is_kept else nullcontext(), opened("session", shop.url) as session:
        session.commit()
        savepoint = session.begin_nested()
        shop.task().enqueue(session, "nested")
        if is_kept:
            savepoint.commit()
        else:
            savepoint.rollback()
    assert shop.calls() == []


@pytest.mark.parametrize("kind", ["psycopg", "psycopg2", "async_psycopg"])
@pytest.mark.parametrize("commits", [True, False])
def test_driver_warns_if_its_call_ran_without_a_commit(database_url, kind, commits):
    ran = []
    task = Consumer("shop", queues=["shop"]).task(type="note")(lambda label: ran.append(label))

    async def scenario(doing):
        await enqueue(task, doing, "at once")
        assert ran == ["at once"]
        if commits:
            await doing.commit()

    with warnings.catch_warnings(record=True) as issued:
        warnings.simplefilter("always", RuntimeWarning)
        with eager():
            run_on(kind, database_url, scenario)
    assert [each.filename for each in issued if each.category is RuntimeWarning] == ([] if commits else [__file__])


@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_drivers_commit_may_follow_the_block(database_url):
    task = Consumer("shop", queues=["shop"]).task(type="note")(lambda: None)
    with opened("psycopg", database_url) as connection, eager():
        task.enqueue(connection)


def test_session_leaves_the_commit_to_its_connection(shop):
    with opened("connection", shop.url) as connection, connection.begin():
        with Session(connection) as session:
            shop.task().enqueue(session, "kept")
        assert shop.calls() == []
    assert shop.calls() == ["kept"]


def test_delay_waits_for_the_outermost_atomic_block(shop):
    task = shop.task("own")
    with opened("django", shop.url, autocommit=True), transaction.atomic("own"):
        with transaction.atomic("own"):
            task.delay("kept")
        with transaction.atomic("own"):
            task.delay("discarded")
            transaction.set_rollback(True, "own")
        assert shop.calls() == []
    assert shop.calls() == ["kept"]


@pytest.mark.parametrize(
    ("kind", "call", "error"),
    [
        ("session", lambda task, handle: task.enqueue(handle, "x" * 2_000_000), InvalidEvent),
        ("django", lambda task, handle: task.enqueue(handle, "x" * 2_000_000), InvalidEvent),
        ("session", lambda task, handle: task.enqueue("a label", "another"), TypeError),
        ("session", lambda task, handle: task.enqueue(handle.bind, "an engine"), TypeError),
        ("session", lambda task, handle: asyncio.run(task.enqueue_async(handle, "sync")), TypeError),
        ("django", lambda task, handle: asyncio.run(task.enqueue_async(handle, "sync")), TypeError),
        ("session", lambda task, handle: task.enqueue(Session(), "unbound"), sa.exc.UnboundExecutionError),
    ],
)
def test_mistake_is_refused(shop, kind, call, error):
    with opened(kind, shop.url, **({"autocommit": True} if kind == "django" else {})) as handle, pytest.raises(error):
        call(shop.task(), handle)
    assert shop.calls() == []


def test_django_refuses_delay_in_a_coroutine_and_names_the_remedy(shop):
    task = shop.task("own")

    async def view():
        with pytest.raises(SynchronousOnlyOperation, match=r"sync_to_async\(note\.delay\)"):
            task.delay("refused")
        await sync_to_async(task.delay)("accepted")

    with opened("django", shop.url, autocommit=True):
        async_to_sync(view)()
    assert shop.calls() == ["accepted"]


def test_coroutine_must_have_the_threads_session(shop):
    scoped = scoped_session(sessionmaker(sa.create_engine(dialect(shop.url), poolclass=sa.NullPool)))
    task = shop.task(scoped)

    async def view():
        with pytest.raises(SettingsError, match=r"note\.enqueue\(session"):
            task.delay("refused")  # its Session may be another thread's
        scoped.execute(sa.text("INSERT INTO orders VALUES (1)"))
        task.delay("joined")
        scoped.commit()
        task.delay("after the commit")

    asyncio.run(view())
    scoped.remove()
    assert shop.calls() == ["joined", "after the commit"]


def test_outermost_block_of_the_application_counts_as_a_commit_in_a_test_case(database_url):
    ran = []
    task = Consumer("shop", queues=["shop"], database="own").task(type="note")(lambda label: ran.append(label))
    test_case = transaction.atomic("own")
    test_case._from_testcase = True
    with opened("django", database_url, autocommit=True), test_case, eager():
        task.delay("alone")
        with transaction.atomic("own"):
            task.delay("discarded")
            transaction.set_rollback(True, "own")
        with transaction.atomic("own"):
            task.delay("kept")
            assert ran == ["alone"]
        assert ran == ["alone", "kept"]


def test_commit_may_follow_the_block(database_url):
    ran = []
    task = Consumer("shop", queues=["shop"]).task(type="note")(lambda: ran.append(1))
    with opened("session", database_url) as session:
        with eager():
            task.enqueue(session)
        assert ran == []
        session.commit()
    assert ran == [1]


def test_failing_task_does_not_postpone_the_others(database_url):
    ran = []
    task = Consumer("shop", queues=["shop"]).task(type="divide")(lambda number: ran.append(1 // number))
    with opened("session", database_url) as session, eager():
        for number in 0, 1, -1:
            task.enqueue(session, number)
        with pytest.raises(ZeroDivisionError):
            session.commit()
        assert ran == [1, -1]


def test_delay_after_a_commit_runs_inside_a_tests_transaction(database_url):
    ran = []
    with opened("connection", database_url) as connection, eager():
        connection.begin()
        scoped = scoped_session(sessionmaker(connection, join_transaction_mode="create_savepoint"))
        task = Consumer("shop", queues=["shop"], database=scoped).task(type="note")(lambda: ran.append(1))
        scoped.execute(sa.text("INSERT INTO orders VALUES (1)"))
        scoped.commit()
        scoped.execute(sa.text("SELECT FROM orders"))
        task.delay()
        scoped.remove()
    assert ran == [1]


def test_caller_keeps_its_session_if_a_task_does_not_commit_its_call(database_url):
    """A fixture could not close the Session otherwise, and its locks would block the removal of the tables."""
    scoped = scoped_session(sessionmaker(sa.create_engine(dialect(database_url), poolclass=sa.NullPool)))
    consumer = Consumer("shop", queues=["shop"], database=scoped)
    inner = consumer.task(type="inner")(lambda: None)

    @consumer.task
    def outer():
        inner.enqueue(scoped)

    with scoped() as callers, eager():
        with pytest.raises(NoTransaction, match="inner"):
            outer.delay()
        assert scoped() is callers


def test_cancel_job_needs_no_server():
    app = Consumer("shop", queues=["shop"])
    with eager():
        assert cancel_job(app, app.task(type="note")(lambda: None).enqueue(None)) is False
