"""Driver-specific cases. The shared contract is the `on_every_kind` tests here, in test_writer and test_idempotency."""

from __future__ import annotations

import asyncio
import enum
import subprocess
import sys
import uuid
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, object_session
from sqlalchemy.pool import NullPool

from consumer import first_time, first_time_async
from outbox import InvalidEvent, NoTransaction, SchemaError, SettingsError, Writer, record, record_async
from outbox.migrate import migrate
from tests.support.drivers import EVERY_KIND, Doing, dialect, on_every_kind, opened, opened_async, run_on
from tests.support.paths import ROOT
from tests.support.recording import Account, Base, event, rows


@pytest.mark.parametrize("kind", EVERY_KIND)
def test_autocommit_is_refused(url: str, kind: str) -> None:
    async def refused(doing: Doing) -> None:
        with pytest.raises(NoTransaction):
            await doing.record(event())

    run_on(kind, url, refused, autocommit=True)
    assert rows(url) == []


@on_every_kind
async def test_missing_tables_raise_schema_error(doing: Doing, url: str) -> None:
    with pytest.raises(SchemaError, match="outbox migrate"):
        await doing.record(event(), writer=Writer(schema="absent $1"))


class Plan(int, enum.Enum):
    FREE = 3


def test_integer_and_uuid_keys_become_text() -> None:
    given = [0, -5, 2**70, Plan.FREE, uuid.UUID(int=1)]
    assert [event(key=key).key for key in given] == ["0", "-5", str(2**70), "3", str(uuid.UUID(int=1))]


@pytest.mark.parametrize("key", [True, 1.0, b"1", (1, 2), pytest.param(10**5000, id="huge")])
def test_other_keys_are_rejected(key: object) -> None:
    with pytest.raises(InvalidEvent) as refused:
        event(key=key)
    assert refused.value.field == "key"


def test_sync_call_on_asyncpg_names_the_async_form(url: str) -> None:
    async def run() -> None:
        async with opened_async("async_asyncpg_pool", url) as connection:
            with pytest.raises(TypeError, match="record_async"):
                record(connection, event())

    asyncio.run(run())


@pytest.mark.long
@pytest.mark.parametrize("kind", ["psycopg2", "connection+psycopg2"])
def test_migrate_on_psycopg2(empty_database_url: str, kind: str) -> None:
    with opened(kind, empty_database_url) as handle:
        migrate(handle, "outbox")
        migrate(handle, "outbox")
        record(handle, event())
        handle.commit()
    assert len(rows(empty_database_url)) == 1


def test_connection_with_raw_cursors(url: str) -> None:
    key = uuid.uuid4()

    async def record_on_async_connection() -> None:
        async with await psycopg.AsyncConnection.connect(url, cursor_factory=psycopg.AsyncRawCursor) as connection:
            await record_async(connection, event())
            assert not await first_time_async(connection, "orders", key)

    with psycopg.connect(url, cursor_factory=psycopg.RawCursor) as connection:
        migrate(connection, "outbox")
        record(connection, event())
        assert first_time(connection, "orders", key)
        assert connection.execute("SELECT $1::int", [1]).fetchone() == (1,)
    asyncio.run(record_on_async_connection())
    assert len(rows(url)) == 2


# --- Session(binds=…) ----------------------------------------------------------------------------------------------


def test_only_postgresql_bind_is_chosen(url: str) -> None:
    cache = sa.table("cache")
    engine = sa.create_engine(dialect(url), poolclass=NullPool)
    with Session(binds={cache: sa.create_engine("sqlite://"), Base: engine}) as session, session.begin():
        record(session, event())
    assert len(rows(url)) == 1


def test_several_postgresql_binds_need_a_default(url: str) -> None:
    first, second = (sa.create_engine(dialect(url), poolclass=NullPool) for _ in range(2))
    with Session(binds={Base: first, sa.table("other"): second}) as session, session.begin():
        with pytest.raises(SettingsError, match="bind_arguments"):
            record(session, event())
        record(session.connection(bind_arguments={"mapper": Account}), event())
    assert len(rows(url)) == 1


# --- flush hooks ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("hook", ["before_flush", "after_flush", "after_flush_postexec", "after_insert"])
@pytest.mark.parametrize("kind", ["session", "scoped_session+psycopg2", "async_session+asyncpg"])
def test_event_from_a_flush_hook_shares_the_transaction(url: str, kind: str, hook: str) -> None:
    async def scenario(doing: Doing) -> None:
        session = doing.handle.sync_session if doing.is_async else doing.handle
        target = Account if hook == "after_insert" else session() if callable(session) else session

        def listener(*arguments: Any) -> None:
            record(object_session(arguments[-1]) if hook == "after_insert" else session, event(key="hook"))

        sa.event.listen(target, hook, listener)
        try:
            for end in (doing.rollback, doing.commit):
                session.add(Account(id="B", balance=1))
                await doing.record(event(key="direct"))  # flushes
                await end()
        finally:
            sa.event.remove(target, hook, listener)

    run_on(kind, url, scenario)
    assert rows(url, "key") == [("hook",), ("direct",)]


# --- types ---------------------------------------------------------------------------------------------------------

_TYPED = """
import sqlite3, uuid
from typing import assert_type
import asyncpg, psycopg, psycopg2.extensions, sqlalchemy, sqlmodel
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session
from sqlmodel.ext.asyncio.session import AsyncSession as ModelSession
from consumer import first_time, first_time_async
from outbox import Event, Job, record, record_async
from outbox.testing import capture

event, job = Event(topic="t", type="e", key=1, payload=1), Job(queue="q", type="e", key=uuid.uuid4(), payload=1)
assert_type(event.key, str | None)
Event(topic="t", type="e", key=1.5, payload=1)  # type: ignore[arg-type]
record("postgresql://", event)  # type: ignore[arg-type]

def sync(
    any: Session | scoped_session[sqlmodel.Session] | sqlalchemy.Connection | psycopg.Connection[dict[str, int]]
    | psycopg2.extensions.connection | sqlite3.Connection,
) -> None:
    with capture() as events:
        record(any, event, job)
    assert_type(events[0], Event)
    assert events == [event]
    assert_type(first_time(any, "scope", 1), bool)

async def not_sync(
    any: AsyncSession | async_scoped_session[ModelSession] | AsyncConnection | psycopg.AsyncConnection[tuple[int]],
    pool: "asyncpg.Pool[asyncpg.Record]",
) -> None:
    async with pool.acquire() as pooled:
        await record_async(pooled, event)
        record(pooled, event)  # type: ignore[arg-type]
    await record_async(await asyncpg.connect(), event)
    await record_async(any, event)
    assert_type(await first_time_async(any, "scope", uuid.uuid4()), bool)
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_mypy_strict_accepts_every_connection(tmp_path: Path) -> None:
    (file := tmp_path / "typed.py").write_text(_TYPED)
    done = subprocess.run([sys.executable, "-m", "mypy", "--strict", file], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
