"""Tasks and threads that outlive their handler, with its context."""

import asyncio
import contextvars
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial

import psycopg
import pytest
import sqlalchemy
from asgiref.sync import sync_to_async
from django.db import connection, connections
from sqlalchemy.orm import scoped_session

from consumer import Consumer, separate_transaction
from consumer.processing.aio.event_loop import handler_loop, run_on_loop, running_handlers
from consumer.processing.lending import leftovers
from consumer.processing.lending.transactions import WorkerTransactions
from outbox.errors import HandlerMisuse
from tests.consumer.processing.application import Application, error, run
from tests.consumer.processing.lending.test_django import FIELDS, create, customers, new_consumer, totals
from tests.support.bank import ADD_NOTE, ADD_ORPHAN, Note

TRACER = """
import asyncio

def create_task(original, coroutine, **options):
    return original(coroutine, **options)

def factory(previous, loop, coroutine, **options):
    async def traced():
        return await coroutine
    if previous:
        return previous(loop, traced(), **options)
    return asyncio.Task(traced(), loop=loop, **options)
"""
refused = partial(pytest.raises, HandlerMisuse, match="separate_transaction")


@pytest.fixture(autouse=True)
def nothing_reported(monkeypatch):
    monkeypatch.setattr(leftovers, "_reported", set())


@pytest.fixture
def tracer(request, monkeypatch):
    """Wrap the creation of tasks, in code that belongs to an installed distribution."""
    kind = getattr(request, "param", "later factory")
    library = {"__name__": "httpx.tracer"}
    exec(compile(TRACER, "/lib/site-packages/httpx/tracer.py", "exec"), library)  # noqa: S102 - a constant
    loop = handler_loop()
    ours = loop.get_task_factory()
    if kind == "create_task":
        monkeypatch.setitem(vars(loop), "create_task", partial(library["create_task"], loop.create_task))
    else:
        loop.set_task_factory(partial(library["factory"], ours if kind == "later factory" else None))
    with running_handlers(loop) if kind == "earlier factory" else nullcontext():
        yield
    loop.set_task_factory(ours)


@pytest.fixture
def pool():
    with ThreadPoolExecutor(1) as executor:
        yield executor


class Leftover:
    """A task that does its work when the test lets it."""

    def __init__(self, work):
        self.work = work
        self.proceed = asyncio.Event()

    def start(self):
        async def later():
            await self.proceed.wait()
            await self.work()

        self.task = asyncio.create_task(later())
        return self.task

    async def finish(self):
        self.proceed.set()
        await self.task


async def add_note(app, body):
    async with app.database.begin() as session:
        await session.execute(ADD_NOTE, {"body": body})


def warnings(caplog):
    return sum(getattr(record, "action", "") == "separate_commit" for record in caplog.records)


def contexts_of_attempts(bank, consumer):
    """Return the contexts of a failed attempt and of a committed one."""
    contexts = []

    def handle(event):
        contexts.append(contextvars.copy_context())
        assert event.payload

    assert run(bank, consumer, handle, handle) == ["retry", "applied"]
    return contexts


@pytest.mark.parametrize("tracer", ["create_task", "earlier factory", "later factory", "only factory"], indirect=True)
def test_sibling_of_a_failed_task_does_not_write(bank, tracer, caplog):
    app = Application(bank, "asyncpg")
    leftover = Leftover(partial(add_note, app, "first"))

    async def fail():
        raise ConnectionError

    async def first(event):
        await asyncio.gather(leftover.start(), fail())

    async def second(event):
        await asyncio.gather(leftover.finish(), add_note(app, "second"), return_exceptions=True)

    assert run(bank, app.consumer(), first, second) == ["retry", "applied"]
    assert bank.notes == ["second"]
    assert not warnings(caplog)


def test_refused_task_keeps_running_and_can_commit_separately(async_app, bank, tracer):
    async def work():
        with refused():
            await add_note(async_app, "refused")
        with separate_transaction():
            await add_note(async_app, "separate")

    async def handle(event):
        leftover.start()
        raise ConnectionError

    leftover = Leftover(work)
    assert run(bank, async_app.consumer(), handle) == ["retry"]
    run_on_loop(leftover.finish())
    assert bank.notes == ["separate"]


@pytest.mark.parametrize("commits", [True, False])
def test_leftover_waits_for_the_commit(app, bank, tracer, pool, monkeypatch, caplog, commits):
    is_waiting = threading.Event()
    wait = leftovers.Attempt._wait
    commit = WorkerTransactions.commit
    contexts = []
    results = []

    def write():
        return run_on_loop(add_note(app, "late")) if app.is_async else app.add_note("late")

    def late_commit(self, *arguments, **options):
        if contexts:
            results.append(pool.submit(contexts.pop().run, write))
            if app.is_async:
                assert sqlalchemy.util.await_only(asyncio.to_thread(is_waiting.wait, 30))
            assert is_waiting.wait(30)
            if not commits:
                self.raw.execute(ADD_ORPHAN.text + " RETURNING id")
        commit(self, *arguments, **options)

    monkeypatch.setattr(leftovers.Attempt, "_wait", lambda self: (is_waiting.set(), wait(self)))
    monkeypatch.setattr(WorkerTransactions, "commit", late_commit)
    assert app.run(lambda event: contexts.append(contextvars.copy_context())) == ["applied" if commits else "retry"]
    with nullcontext() if commits else refused():
        results[0].result()
    assert bank.notes == ["late"] * commits
    assert warnings(caplog) == commits


@pytest.mark.parametrize("is_executing", [False, True])
def test_task_that_would_lose_its_transaction_fails_the_event(async_app, bank, tracer, is_executing):
    has_locked = asyncio.Event()
    has_ended = asyncio.Event()
    tasks = []

    async def work():
        async with async_app.database() as session:
            await session.execute(sqlalchemy.text("SELECT FROM wallets FOR UPDATE"))
            has_locked.set()
            if is_executing:
                await session.execute(sqlalchemy.text("SELECT pg_sleep(0.05)"))
            await has_ended.wait()
            await session.execute(ADD_NOTE, {"body": "without the lock"})
            await session.commit()

    async def handle(event):
        tasks.append(asyncio.create_task(work()))
        await has_locked.wait()

    async def following(event):
        has_ended.set()
        await asyncio.gather(*tasks, return_exceptions=True)

    assert run(bank, async_app.consumer(), handle, following) == ["retry", "applied"]
    assert "still using" in error(bank)
    assert bank.notes == []


@pytest.mark.parametrize(
    "step", ["after_transaction_create", "after_begin", "before_commit", "after_flush", "after_commit"]
)
def test_handlers_error_is_kept_while_a_leftover_is_busy(async_app, bank, tracer, step):
    has_reached = asyncio.Event()

    async def work():
        while True:
            async with async_app.database() as session:
                sqlalchemy.event.listen(session.sync_session, step, lambda *_: has_reached.set())
                session.add(Note(body="leftover"))
                await session.commit()
            has_reached.set()

    async def handle(event):
        leftover.start()
        leftover.proceed.set()
        await has_reached.wait()
        raise ConnectionError

    async def following(event):
        await add_note(async_app, "following")

    leftover = Leftover(work)
    assert run(bank, async_app.consumer(), handle, following) == ["retry", "applied"]
    assert bank.failures == [("ConnectionError", 1)]
    with pytest.raises(HandlerMisuse):
        run_on_loop(leftover.finish())
    assert bank.notes == ["following"]


def test_commit_hook_is_not_a_leftover(app, bank, tracer, caplog):
    def handle(event):
        with app.Session.begin() as session:
            sqlalchemy.event.listen(session, "after_commit", lambda _: app.add_note("hook"))
            session.connection()

    assert app.run(handle) == ["applied"]
    assert bank.notes == ["hook"]
    assert not warnings(caplog)


def test_thread_is_refused_only_the_consumers_database(sync_app, bank, pool, caplog):
    failed, committed = contexts_of_attempts(bank, sync_app.consumer())
    sync_app.engine.dispose()
    with refused():
        pool.submit(failed.run, sync_app.add_note, "refused").result()
    pool.submit(failed.run, Application(bank, "psycopg").add_note, "other engine").result()
    pool.submit(committed.run, separate_transaction()(sync_app.add_note), "separate").result()
    assert not warnings(caplog)
    for _ in range(2):
        pool.submit(committed.run, sync_app.add_note, "late").result()
    assert bank.notes == ["other engine", "separate", "late", "late"]
    assert warnings(caplog) == 1


@pytest.mark.long
@pytest.mark.parametrize("library", ["sqlalchemy", "django"])
def test_delay_is_refused_after_a_failure(bank, pool, request, caplog, library):
    if library == "django":
        request.getfixturevalue("django_database_url")
        request.addfinalizer(lambda: pool.submit(connections.close_all).result())
        database = "default"
    else:
        database = scoped_session(Application(bank, "psycopg").Session)
    consumer = Consumer("bank", topics=["bank"], database=database)

    @Consumer("mail", queues=["mail"], database=database).task(type="send")
    def send():
        pass

    failed, committed = contexts_of_attempts(bank, consumer)
    pool.submit(send.delay).result()  # the thread's connection precedes the leftover
    with refused():
        pool.submit(failed.run, send.delay).result()
    pool.submit(failed.run, separate_transaction()(lambda: send.delay())).result()
    pool.submit(committed.run, send.delay).result()
    assert bank.column("SELECT count(*) FROM outbox") == [3]
    assert warnings(caplog) == 1


@pytest.mark.long
@pytest.mark.usefixtures("django_database_url")
@pytest.mark.parametrize("commits", [True, False])
def test_async_orm_after_the_attempt(bank, tracer, caplog, commits):
    async def work():
        with nullcontext() if commits else refused():
            await totals().acreate(customer="late", **FIELDS)
        await sync_to_async(separate_transaction()(create))("separate")
        await sync_to_async(connections.close_all)()

    async def handle(event):
        leftover.start()
        assert commits

    leftover = Leftover(work)
    assert run(bank, new_consumer(), handle) == ["applied" if commits else "retry"]
    run_on_loop(leftover.finish())
    assert customers(bank) == ["late"] * commits + ["separate"]
    assert warnings(caplog) == commits


@pytest.mark.long
@pytest.mark.usefixtures("django_database_url")
def test_async_orm_writes_nothing_while_the_attempt_is_ending(bank, tracer):
    async def work():
        for number in range(1000):
            await totals().acreate(customer=str(number), **FIELDS)

    async def handle(event):
        leftover.start()
        leftover.proceed.set()
        await totals().acount()
        raise ConnectionError

    leftover = Leftover(work)
    assert run(bank, new_consumer(), handle) == ["retry"]
    with refused():
        run_on_loop(leftover.finish())
    assert customers(bank) == []
    assert connection.get_autocommit()


@pytest.mark.parametrize("outcome", ["in doubt", "never known"])
def test_leftover_is_refused_unless_the_commit_is_confirmed(bank, monkeypatch, outcome):
    app = Application(bank, "psycopg")
    contexts = []
    commit = WorkerTransactions.commit

    def lose_reply(self, *arguments, **options):
        monkeypatch.setattr(WorkerTransactions, "commit", commit)
        commit(self, *arguments, **options)
        self.disconnect()
        raise psycopg.OperationalError("the reply was lost")

    if outcome == "in doubt":
        monkeypatch.setattr(WorkerTransactions, "commit", lose_reply)
    else:
        monkeypatch.setattr(leftovers.Attempt, "settle", lambda *_, **__: None)
        monkeypatch.setattr(leftovers, "_OUTCOME_SECONDS", 0.01)
    assert app.run(lambda event: contexts.append(contextvars.copy_context())) == ["applied"]
    with refused():
        contexts[0].run(app.add_note, "late")


@pytest.mark.long
def test_forked_child_does_not_inherit_a_failed_attempt(bank):
    def fork():
        child = os.fork()
        if child == 0:
            os._exit(leftovers.ended_attempt() is not None)
        return os.waitpid(child, 0)[1]

    failed, _ = contexts_of_attempts(bank, Application(bank, "psycopg").consumer())
    assert failed.run(leftovers.ended_attempt) is not None
    assert failed.run(fork) == 0
