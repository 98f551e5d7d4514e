"""`capture` reports exactly the events that were committed."""

from __future__ import annotations

import asyncio
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker

from consumer import Consumer, Envelope, Reject, first_time, first_time_async
from consumer.testing import Rehearsal
from outbox import InvalidEvent, Job, NoTransaction, SettingsError, record
from outbox.migrate import migrate
from outbox.testing import CapturedEvents, capture
from tests.support.drivers import EVERY_KIND, SQLITE, Doing, opened, run_on
from tests.support.recording import Account, Base, event, rows

MEMORY = "sqlite://"


@pytest.fixture(scope="module")
def url(new_database_url: Callable[[], str]) -> str:
    return new_database_url()


@pytest.fixture
def engine() -> Iterator[sa.Engine]:
    engine = sa.create_engine(MEMORY, poolclass=sa.StaticPool, connect_args={"check_same_thread": False})
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


def numbers(events: CapturedEvents) -> list[int]:
    return [each.payload["n"] for each in events]


async def commits_and_rollbacks(doing: Doing, events: CapturedEvents) -> None:
    await doing.execute("SELECT 1")
    with suppress(ZeroDivisionError):
        async with doing.savepoint():  # begun before the first event
            await doing.record(event(-1))
            raise ZeroDivisionError
    await doing.record(event(1), event(2))
    with suppress(ZeroDivisionError):
        async with doing.savepoint():
            async with doing.savepoint():
                await doing.record(event(-2))
            await doing.record(event(-3))
            raise ZeroDivisionError
    async with doing.savepoint():
        await doing.record(event(3))
    assert events == []
    await doing.commit()
    assert numbers(events) == [1, 2, 3]

    retried = event(4)
    await doing.record(retried)
    async with doing.savepoint():
        await doing.record(event(-4))
    await doing.rollback()
    await doing.record(retried)
    await doing.commit()
    await doing.execute("SELECT 1")
    async with doing.savepoint():
        await doing.record(event(-5))  # never committed


@pytest.mark.parametrize("kind", SQLITE)
def test_only_committed_events_count_on_sqlite(kind: str) -> None:
    with capture() as events:
        run_on(kind, MEMORY, lambda doing: commits_and_rollbacks(doing, events))
    assert numbers(events) == [1, 2, 3, 4]


@pytest.mark.long
@pytest.mark.parametrize("kind", EVERY_KIND)
def test_result_matches_the_outbox_on_postgresql(url: str, kind: str) -> None:
    before = len(rows(url))
    with capture(url) as events, suppress(NoTransaction):  # SQLAlchemy's close reports the last event
        run_on(kind, url, lambda doing: commits_and_rollbacks(doing, events))
    assert numbers(events) == [1, 2, 3, 4]
    assert [(each.id,) for each in events] == rows(url, "event_id")[before:]


@pytest.mark.parametrize("kind", SQLITE)
def test_autocommit_is_refused_on_sqlite(kind: str) -> None:
    async def refused(doing: Doing) -> None:
        with pytest.raises(NoTransaction):
            await doing.record(event())

    with capture():
        run_on(kind, MEMORY, refused, autocommit=True)


@pytest.mark.parametrize("kind", SQLITE)
def test_first_time_follows_the_transaction_on_sqlite(kind: str) -> None:
    async def scenario(doing: Doing) -> None:
        async def first(key: object) -> Any:
            call: Any = first_time_async if doing.is_async else first_time
            result = call(doing.handle, "requests", key)
            return await result if doing.is_async else result

        assert [await first(1), await first("1")] == [True, False]
        await doing.rollback()
        assert await first(1)
        await doing.commit()
        assert [await first(1), await first(2)] == [False, True]

    with capture():
        run_on(kind, MEMORY, scenario)


@pytest.mark.parametrize("kind", ["connection", "session", "sqlite3"])
def test_failed_commit_does_not_count(kind: str) -> None:
    async def scenario(doing: Doing) -> None:
        await doing.execute("PRAGMA foreign_keys = ON")
        await doing.execute("CREATE TABLE t (id int PRIMARY KEY, parent REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
        await doing.execute("INSERT INTO t VALUES (1, 2)")
        await doing.record(event())
        with pytest.raises((sqlite3.IntegrityError, sa.exc.IntegrityError)):
            await doing.commit()
        assert events == []
        await doing.rollback()

    with capture() as events:
        run_on(kind, MEMORY, scenario)
    assert events == []


@pytest.mark.parametrize("kind", ["connection", "session+psycopg2"])
def test_commit_of_an_aborted_transaction_does_not_count(url: str, kind: str) -> None:
    with capture() as events, opened(kind, url) as handle:
        record(handle, event(1))
        with pytest.raises(sa.exc.DataError), handle.begin_nested():
            handle.execute(sa.text("SELECT 1 / 0"))
        handle.commit()
        record(handle, event(-1))
        with pytest.raises(sa.exc.DataError):
            handle.execute(sa.text("SELECT 1 / 0"))
        handle.commit()
    assert numbers(events) == [1]


@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint"])
def test_session_commit_counts_inside_the_tests_transaction(engine: sa.Engine, mode: Any) -> None:
    with engine.connect() as connection, connection.begin() as outer:
        with capture() as events:
            with Session(connection, join_transaction_mode=mode) as session:
                record(session, event(-1))
            with Session(connection, join_transaction_mode=mode) as session:
                record(session, event(1))
                record(session.connection(), event(2))  # as in a mapper hook
                assert events == []
                session.commit()
        outer.rollback()
    assert numbers(events) == [1, 2]


def test_outer_rollback_within_the_block_undoes_a_session_commit(engine: sa.Engine) -> None:
    with capture() as events, suppress(ZeroDivisionError), engine.begin() as connection:
        with Session(connection) as session, session.begin():
            record(session, event())
        raise ZeroDivisionError
    assert events == []


def test_other_threads_jobs_and_nested_blocks(engine: sa.Engine, outbox_events: CapturedEvents) -> None:
    made = [event(), Job(queue="mail", type="send", payload={})]

    def view() -> None:
        with Session(engine) as session, session.begin():
            session.add(Account(id="A", balance=1))
            record(session, *made)

    with capture() as inner, ThreadPoolExecutor(1) as pool:
        pool.submit(view).result()
    assert inner == outbox_events == made
    assert (len(inner), inner[-1], repr(inner)) == (2, made[1], repr(made))


def test_event_recorded_by_an_after_commit_hook(engine: sa.Engine) -> None:
    def hook(_session: Session) -> None:
        with engine.begin() as connection:
            record(connection, event())

    factory = sessionmaker(engine)
    sa.event.listen(factory, "after_commit", hook)
    with capture() as events, factory.begin():
        pass
    assert len(events) == 1


def test_limits_apply_and_nothing_outlasts_the_block(engine: sa.Engine) -> None:
    with Session(engine) as session:
        with capture() as events:
            with pytest.raises(InvalidEvent):
                record(session, event(payload="x" * 2**20))
            record(session, event())
        session.commit()
        record(session, event())
        session.commit()
        assert events == []


def test_bare_postgresql_connection_needs_the_url(url: str) -> None:
    with capture(), opened("psycopg", url) as connection, pytest.raises(SettingsError, match="database_url"):
        record(connection, event())


def test_migrate_does_nothing_on_sqlite(engine: sa.Engine) -> None:
    with engine.connect() as connection, closing(sqlite3.connect(":memory:")) as bare:
        migrate(connection)
        migrate(bare)  # type: ignore[arg-type]
        assert sa.inspect(connection).get_table_names() == ["accounts"]


def forwarding() -> Consumer:
    consumer = Consumer("forward", topics=["payments"])

    @consumer.on("credited")
    def forward(received: Envelope, session: Session) -> None:
        record(session, event(received.payload["n"] * 10, topic="forwarded"))
        session.commit()
        if received.payload["n"] == 2:
            raise Reject("unwanted")

    return consumer


@pytest.mark.long
def test_events_of_handlers_count_when_they_are_applied(
    outbox_engine: sa.Engine, outbox_run: Callable[..., Counter[str]], outbox_events: CapturedEvents
) -> None:
    with outbox_engine.begin() as connection:
        record(connection, event(1), event(2), event(3))
    assert outbox_run(forwarding()) == {"applied": 2, "dead": 1}
    assert numbers(outbox_events) == [1, 2, 3, 10, 30]


def test_rehearsal_inside_capture(engine: sa.Engine, outbox_events: CapturedEvents) -> None:
    rehearsal = Rehearsal(forwarding(), lambda: Session(engine))
    result = rehearsal.deliver(event(1), event(2), event(3), shuffled=False, strict=False)
    assert [each.payload["n"] for each in result.recorded] == numbers(outbox_events) == [10, 30]


@pytest.mark.long
def test_outbox_run_in_an_async_test(outbox_engine: sa.Engine, outbox_run: Callable[..., Counter[str]]) -> None:
    consumer = Consumer("waits", topics=["payments"])

    @consumer.on("credited")
    async def wait(_received: Envelope, session: Any) -> None:
        await asyncio.sleep(0)
        await session.execute(sa.text("SELECT 1"))

    async def test() -> Counter[str]:
        return outbox_run(consumer)

    with outbox_engine.begin() as connection:
        record(connection, event())
    assert asyncio.run(test()) == {"applied": 1}
