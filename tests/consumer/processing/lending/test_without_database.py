"""A consumer without ``database`` lends its own connections: a synchronous one, and an async one to async handlers."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Annotated

import psycopg
import pytest
import sqlmodel
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlmodel.ext.asyncio.session import AsyncSession as SQLModelAsyncSession

from consumer import Consumer, Execute, Reject, separate_transaction
from consumer.background import BackgroundServices
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from outbox import Event, record
from tests.consumer.processing.application import processor, run
from tests.support.bank import ADD_NOTE, Note, delivery
from tests.support.waiting import eventually

OTHER_CONNECTIONS = """SELECT pid FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
        AND application_name <> 'shared database'"""


class CustomSession(Session):
    pass


class CustomAsyncSession(AsyncSession):
    pass


@pytest.fixture
def consumer():
    return Consumer("bank", topics=["bank"])


def note(event, session):
    session.add(Note(body=str(event.payload)))


async def note_async(event, session):
    await session.execute(ADD_NOTE, {"body": str(event.payload)})


@pytest.mark.long
def test_annotation_chooses_the_session_class(bank, consumer):
    seen = []

    def handler(annotation, is_async):
        def handle(event, session):
            seen.append(next(each for each in type(session).__mro__ if each in classes))
            note(event, session)

        async def handle_async(event, session):
            handle(event, session)

        function = handle_async if is_async else handle
        function.__annotations__ = {"session": annotation} if annotation else {}
        return function

    classes = [Session, CustomSession, sqlmodel.Session, AsyncSession, CustomAsyncSession, SQLModelAsyncSession]
    handlers = [handler(each, issubclass(each, AsyncSession)) for each in classes]
    handlers += [handler(Annotated[each, "dependency"], issubclass(each, AsyncSession)) for each in classes]
    handlers += [handler(None, False), handler(None, True)]
    assert run(bank, consumer, *handlers) == ["applied"] * len(handlers)
    assert seen == [*classes, *classes, Session, AsyncSession]
    assert len(bank.notes) == len(handlers)


def test_raw_handler_gets_the_interface_of_a_psycopg_connection(bank, consumer):
    def handle(event, connection):
        connection.execute("INSERT INTO notes (body) VALUES (%s)", [str(event.payload)])
        with connection.transaction(), connection.cursor().copy("COPY notes (body) FROM STDIN") as copy:
            copy.write_row(["copied"])
        assert isinstance(connection, psycopg.Connection)
        1 / event.payload

    assert run(bank, consumer, handle, handle, raw=True) == ["retry", "applied"]
    assert (bank.notes, bank.failures) == (["1", "copied"], [("ZeroDivisionError", 1)])


#: What a handler does with its session or raw connection, its outcome, and the number of notes that it leaves.
ENDINGS = [
    ("write rollback", "retry", 0),
    ("rollback", "retry", 0),
    ("write commit error rollback read commit", "retry", 0),
    ("error", "retry", 0),
    ("write close", "retry", 0),
    ("write rollback reject", "dead", 0),
    ("write rollback write", "applied", 1),
    ("error rollback write commit read", "applied", 1),
    ("write commit read close", "applied", 1),
    ("error_in_savepoint", "applied", 0),
    ("write error_in_savepoint", "applied", 1),
]


@pytest.mark.parametrize("raw", [False, True])
@pytest.mark.parametrize(("steps", "outcome", "notes"), ENDINGS)
def test_handler_that_ends_with_a_rollback_fails(bank, consumer, raw, steps, outcome, notes):
    sql = str if raw else text

    def handle(event, target):
        for step in steps.split():
            if step == "write":
                target.execute(sql("INSERT INTO notes (body) VALUES ('written')"))
            elif step == "read":
                target.execute(sql("SELECT 1"))
            elif step == "error":
                with suppress(DBAPIError, psycopg.Error):
                    target.execute(sql("SELECT 1 / 0"))
            elif step == "error_in_savepoint":
                with suppress(DBAPIError, psycopg.Error), target.transaction() if raw else target.begin_nested():
                    target.execute(sql("SELECT 1 / 0"))
            elif step == "reject":
                raise Reject("no")
            else:
                getattr(target, step)()

    assert run(bank, consumer, handle, raw=raw) == [outcome]
    assert len(bank.notes) == notes


def test_async_handler_that_ends_with_a_rollback_fails(bank, consumer):
    async def handle(event, session):
        await session.rollback()

    assert run(bank, consumer, handle) == ["retry"]
    assert bank.failures == [("HandlerMisuse", 1)]


def test_failed_block_fails_the_attempt_even_if_it_has_sent_nothing(bank, consumer):
    def handle(event, session):
        with suppress(ConnectionError), session.begin():
            session.add(Note(body="lost"))
            raise ConnectionError

    async def handle_async(event, session):
        with suppress(ConnectionError):
            async with session.begin():
                session.add(Note(body="lost"))
                raise ConnectionError

    assert run(bank, consumer, handle, handle_async) == ["retry"] * 2
    assert bank.failures == [("HandlerMisuse", 1)] * 2


def test_savepoint_may_fail_inside_a_block(bank, consumer):
    def handle(event, session):
        with session.begin(), suppress(ConnectionError), session.begin_nested():
            session.add(Note(body="optional"))
            raise ConnectionError

    assert run(bank, consumer, handle) == ["applied"]


def test_returned_statement_may_follow_a_rollback(bank, consumer):
    def handle(event, session):
        session.rollback()
        return Execute(ADD_NOTE, {"body": "returned"})

    assert run(bank, consumer, handle) == ["applied"]
    assert bank.notes == ["returned"]


@pytest.mark.parametrize("raw", [False, True])
@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_local_settings_outlast_a_commit_until_the_event_ends(bank, consumer, raw, ending):
    sql = str if raw else text
    note_tenant = sql("INSERT INTO notes (body) VALUES (coalesce(current_setting('app.tenant', true), ''))")

    def set_tenant(event, target):
        target.execute(sql("SET LOCAL app.tenant = 'a'"))
        getattr(target, ending)()
        target.execute(note_tenant)
        target.rollback()
        target.execute(note_tenant)

    def following(event, target):
        target.execute(note_tenant)

    assert run(bank, consumer, set_tenant, following, raw=raw) == ["applied"] * 2
    assert bank.notes == ["a" if ending == "commit" else "", ""]


@pytest.mark.long
def test_sync_and_async_handlers_keep_their_order_in_one_fetch(bank, consumer):
    def fail(event, session):
        note(event, session)
        session.commit()
        raise ValueError

    async def fail_async(event, session):
        await note_async(event, session)
        await session.commit()
        raise ValueError

    handlers = [note, note_async, note_async, fail, note_async, note, fail_async, note]
    outcomes = run(bank, consumer, *handlers)
    assert outcomes == ["retry" if each in (fail, fail_async) else "applied" for each in handlers]
    assert bank.notes == ["0", "1", "2", "4", "5", "7"]


@pytest.mark.long
@pytest.mark.parametrize("is_callback_async", [False, True])
def test_on_dead_may_be_of_the_other_kind(bank, consumer, is_callback_async):
    def reject(event, session):
        note(event, session)
        raise Reject("no")

    async def reject_async(event, session):
        reject(event, session)

    def on_dead(event, failure, session):
        session.add(Note(body=failure.reason))

    async def on_dead_async(event, failure, session):
        await session.execute(ADD_NOTE, {"body": failure.reason})

    consumer.on_dead(on_dead_async if is_callback_async else on_dead)
    consumer.on("rejected")(reject if is_callback_async else reject_async)
    consumer.on("noted")(note if is_callback_async else note_async)
    working = processor(bank, consumer)
    outcomes = working.process([delivery("noted", 0), delivery("rejected", 1), delivery("noted", 2)])
    assert outcomes == ["applied", "retry", "applied"]  # the callback is still to run
    assert bank.retry(working) == ["dead"]
    assert sorted(bank.notes) == ["0", "2", "rejected"]


@pytest.mark.long
def test_concurrent_workers_mix_both_kinds(bank, consumer):
    together = threading.Barrier(4, timeout=30)

    @consumer.on("sync")
    def meet(event, session):
        session.execute(ADD_NOTE, {"body": "sync"})
        together.wait()
        1 / event.payload

    @consumer.on("async")
    async def meet_async(event, session):
        await session.execute(ADD_NOTE, {"body": "async"})
        await asyncio.to_thread(together.wait)
        1 / event.payload

    def work(number):
        kinds = ["sync", "async"] if number % 2 else ["async", "sync"]
        return processor(bank, consumer).process([delivery(kind, number, key=f"{kind}{number}") for kind in kinds])

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(work, range(4))) == [["retry"] * 2] + [["applied"] * 2] * 3
    assert sorted(bank.notes) == ["async"] * 3 + ["sync"] * 3


def test_close_leaves_no_connection(bank, consumer):
    consumer.on("sync")(note)
    consumer.on("async")(note_async)
    engine = bank.engine()
    with closing(Processor(consumer, engine)) as working:
        assert working.process([delivery("async"), delivery("sync")]) == ["applied"] * 2
    engine.dispose()
    eventually(lambda: not bank.column(OTHER_CONNECTIONS))


@pytest.mark.long
def test_both_kinds_on_the_applications_event_loop(bank, consumer, redis_url, prefix):
    loops = []
    consumer.on("sync")(note)

    @consumer.on("async")
    async def handle(event, session):
        loops.append(asyncio.get_running_loop())
        await note_async(event, session)

    with bank.connection.transaction():
        for number, kind in enumerate(["sync", "async"] * 2):
            record(bank.connection, Event(topic="bank", type=kind, key="k", payload=number))
    settings = ConsumerSettings(database_url=bank.url, redis_url=redis_url, key_prefix=prefix, block_seconds=0.02)

    async def main():
        async with BackgroundServices(consumer, settings=settings):
            await asyncio.to_thread(eventually, lambda: len(bank.notes) == 4)
        await asyncio.to_thread(eventually, lambda: not bank.column(OTHER_CONNECTIONS))
        assert loops == [asyncio.get_running_loop()] * 2

    asyncio.run(main())
    assert bank.notes == ["0", "1", "2", "3"]


@pytest.mark.long
def test_separate_transaction_survives_the_failure(bank, consumer):
    def audit(event, session):
        session.execute(ADD_NOTE, {"body": "undone"})
        with separate_transaction(), Session(session.bind) as separate, separate.begin():
            note(event, separate)
        raise ValueError

    async def audit_async(event, session):
        await session.execute(ADD_NOTE, {"body": "undone"})
        with separate_transaction():
            async with AsyncSession(session.bind) as separate, separate.begin():
                note(event, separate)
        raise ValueError

    assert run(bank, consumer, audit, audit_async) == ["retry"] * 2
    assert (bank.notes, bank.failures) == (["0", "1"], [("ValueError", 1)] * 2)


@pytest.mark.parametrize("threshold", [None, 2])
def test_async_connection_has_the_consumers_prepare_threshold(bank, consumer, threshold):
    prepared = []

    @consumer.on("read")
    async def read(event, session):
        for _ in range(7):  # more than psycopg's default threshold
            await session.execute(text("SELECT 4711"))
        query = text("SELECT count(*) FROM pg_prepared_statements WHERE statement = 'SELECT 4711'")
        prepared.append(await session.scalar(query))
        connection = await session.connection()
        prepared.append((await connection.get_raw_connection()).driver_connection.prepare_threshold)

    with closing(Processor(consumer, bank.engine(threshold))) as working:
        assert working.process([delivery("read")]) == ["applied"]
    assert prepared == [int(threshold is not None), threshold]


def test_tasks_and_jobs_without_a_session_have_no_transaction(bank):
    consumer, open_transactions = Consumer("bank", queues=["bank"]), []

    def count():
        open_transactions.append(len(bank.column(f"{OTHER_CONNECTIONS} AND state LIKE 'idle in%'")))

    async def count_async():
        count()

    async def job_async(job):
        count()

    consumer.task(type="task")(count)
    consumer.task(type="async_task")(count_async)
    consumer.job("job")(lambda job: count())
    consumer.job("async_job")(job_async)
    consumer.job("with_session")(lambda job, session: count())
    kinds = ["with_session", "task", "async_task", "job", "async_job"]
    assert processor(bank, consumer).process([delivery(kind, {}) for kind in kinds]) == ["applied"] * 5
    assert open_transactions == [1, 0, 0, 0, 0]
