"""Events are recorded in the caller's transaction on every supported connection type."""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from outbox import InvalidEvent, NoTransaction, Writer, record, record_async
from outbox.envelope import uuid7
from tests.support.bouncer import Bouncer
from tests.support.drivers import ASYNC, SYNC, Doing, dialect, on_every_kind, opened, opened_async
from tests.support.recording import Account, balance, event, rows

CREDIT = "UPDATE accounts SET balance = balance + {}"


@on_every_kind
async def test_an_event_is_recorded_with_the_business_data(doing: Doing, url: str) -> None:
    made = event(version=3, time=datetime(2026, 1, 2, tzinfo=UTC), source="/bank", headers={"traceparent": "x é"})
    await doing.execute(CREDIT.format(50))
    await doing.record(made)
    assert rows(url) == []
    await doing.commit()
    columns = "event_id, topic, type, key, version, data, content_type, time, source, headers"
    assert rows(url, columns) == [
        (made.id, "payments", "credited", "A", 3, b'{"n":1}', None, made.time, "/bank", {"traceparent": "x é"})
    ]
    assert balance(url) == 50


@on_every_kind
async def test_absent_fields_are_null(doing: Doing, url: str) -> None:
    await doing.record(event(key=None), event(payload=b"\xff", content_type="a/b"))
    await doing.commit()
    columns = "key, version, content_type, time, source, headers"
    assert rows(url, columns) == [(None,) * 6, ("A", None, "a/b", None, None, None)]


@pytest.mark.core
@on_every_kind
async def test_an_event_is_rolled_back_with_the_business_data(doing: Doing, url: str) -> None:
    await doing.execute(CREDIT.format(50))
    await doing.record(event())
    await doing.rollback()
    assert (rows(url), balance(url)) == ([], 0)


@pytest.mark.core
@on_every_kind
async def test_a_savepoint_that_is_rolled_back_publishes_nothing(doing: Doing, url: str) -> None:
    await doing.execute(CREDIT.format(50))
    kept = event(50)
    await doing.record(kept)
    with pytest.raises(ZeroDivisionError):
        async with doing.savepoint():
            await doing.execute(CREDIT.format(20))
            await doing.record(event(20))
            raise ZeroDivisionError
    await doing.commit()
    assert (rows(url, "event_id"), balance(url)) == ([(kept.id,)], 50)


@on_every_kind
async def test_an_outer_rollback_undoes_a_released_savepoint(doing: Doing, url: str) -> None:
    await doing.execute(CREDIT.format(50))
    async with doing.savepoint():
        await doing.record(event())
    await doing.rollback()
    assert (rows(url), balance(url)) == ([], 0)


@pytest.mark.long
@on_every_kind
async def test_many_events_keep_their_order_and_their_transaction(doing: Doing, url: str) -> None:
    made = [event(n, version=n) for n in range(1000)]
    await doing.record(*made)
    await doing.record()
    await doing.commit()
    assert [row[0] for row in rows(url)] == [one.id for one in made]
    with psycopg.connect(url) as connection:
        assert connection.execute("SELECT count(DISTINCT xid) FROM outbox").fetchone() == (1,)


@on_every_kind
async def test_an_id_without_an_instant_gets_the_time_of_recording(doing: Doing, url: str) -> None:
    """A UUIDv7 contains a timestamp. Other IDs use the writer's clock."""
    before, given = datetime.now(UTC), datetime(2026, 1, 2, tzinfo=UTC)
    ids = [uuid.uuid4(), uuid.uuid5(uuid.NAMESPACE_URL, "a")]
    await doing.record(event(), *(event(id=one) for one in ids), event(id=uuid.uuid4(), time=given))
    await doing.commit()
    with_instant, *(times), own = [time for (time,) in rows(url, "time")]
    assert (with_instant, own) == (None, given)
    assert len(times) == 2
    assert all(before <= time <= datetime.now(UTC) for time in times)


@on_every_kind
async def test_duplicate_ids_in_one_call_are_rejected(doing: Doing, url: str) -> None:
    """Consumers would silently discard the second event as a duplicate."""
    one = event(1)
    with pytest.raises(InvalidEvent, match=f"id: {one.id}") as refused:
        await doing.record(one, event(2), event(3, id=one.id))
    assert refused.value.field == "id"
    await doing.record(one)
    await doing.commit()
    assert len(rows(url)) == 1


@on_every_kind
async def test_a_refusal_leaves_the_transaction_usable(doing: Doing, url: str) -> None:
    await doing.execute(CREDIT.format(50))
    with pytest.raises(InvalidEvent, match="payload: .*101 .*100"):
        await doing.record(event(), event(payload="x" * 99), writer=Writer(max_payload_bytes=100))
    with pytest.raises(InvalidEvent, match="events: .*1000.*1001"):
        await doing.record(*[event()] * 1001)
    with pytest.raises(TypeError, match="record takes Events"):
        await doing.record({"topic": "payments"})  # type: ignore[arg-type]  # under test
    await doing.record(event(payload="x" * 98), writer=Writer(max_payload_bytes=100))
    await doing.commit()
    assert (len(rows(url)), balance(url)) == (1, 50)


@pytest.mark.parametrize(
    ("broken", "field"),
    [
        ({"payload": [1, [float("nan")]]}, "payload[1][0]"),
        ({"payload": [float("inf")]}, "payload[0]"),
        ({"payload": [-float("inf")]}, "payload[0]"),
        ({"payload": {"t": "\ud800"}}, "payload.t"),
        ({"key": "a\x00b"}, "key"),
    ],
)
@pytest.mark.parametrize("kind", ["session", "psycopg"])
def test_invalid_values_are_rejected_and_the_business_row_commits(
    url: str, kind: str, broken: dict[str, Any], field: str
) -> None:
    with opened(kind, url) as session:
        session.execute(sa.text(CREDIT.format(50)) if kind == "session" else CREDIT.format(50))
        with pytest.raises(InvalidEvent) as refused:
            record(session, event(**broken))
        session.execute(sa.text("SELECT 1") if kind == "session" else "SELECT 1")
        session.commit()
    assert refused.value.field == field
    assert (rows(url), balance(url)) == ([], 50)


def statements(handle: Any) -> list[str]:
    """The statements that the engine of a session or connection sends from now on."""
    sent: list[str] = []
    engine = handle.get_bind() if isinstance(handle, Session) else handle.engine

    @sa.event.listens_for(engine, "before_cursor_execute")
    def _note(_connection: Any, _cursor: Any, statement: str, *_rest: Any) -> None:
        sent.append(statement.split()[0])

    return sent


def test_pending_changes_are_flushed_before_one_insert(url: str) -> None:
    with opened("session", url) as session:
        sent = statements(session)
        with session.no_autoflush:
            session.get_one(Account, "A").balance = 7
            session.add(Account(id="B", balance=1))
            record(session, *[event(n) for n in range(100)])
        assert sent[0] == "SELECT"
        assert sorted(sent[1:-1]) == ["INSERT", "UPDATE"]
        assert sent[-1] == "INSERT"
        session.commit()
    assert len(rows(url)) == 100


def test_other_sqlalchemy_drivers_write_the_same_rows(url: str) -> None:
    made = [event(headers={"a": "é"}, version=2, id=uuid.uuid4()), event(key=None, payload=b"1", content_type="text/x")]
    columns = 'topic, key, version, data, content_type, "time" IS NULL, headers'
    with opened("connection", url) as connection:
        record(connection, *made)
        connection.dialect.driver = "another"  # of this engine alone
        record(connection, *(replace(each, id=uuid.uuid4() if n == 0 else uuid7()) for n, each in enumerate(made)))
        connection.commit()
    found = rows(url, columns)
    assert found[:2] == found[2:]
    assert found[0][-2:] == (False, {"a": "é"})


def test_an_async_session_is_flushed_before_the_insert_too(url: str) -> None:
    async def run() -> list[str]:
        async with opened_async("async_session", url) as session:
            sent = statements(session.sync_session)
            session.add(Account(id="B", balance=1))
            await record_async(session, event(1), event(2))
            await session.commit()
            return sent

    assert asyncio.run(run()) == ["INSERT", "INSERT"]
    assert len(rows(url)) == 2


def test_an_async_session_over_a_sync_connection_records_on_that_connection(url: str) -> None:
    """Async handlers receive such a session, because the consumer's connection is synchronous."""
    engine = sa.create_engine(dialect(url), poolclass=NullPool)

    async def run(connection: sa.Connection) -> None:
        async with AsyncSession() as session:
            session.sync_session.bind = connection
            session.add(Account(id="B", balance=1))
            await record_async(session, event())
            await session.commit()  # the connection's transaction stays open

    with engine.connect() as connection, connection.begin() as transaction:
        asyncio.run(run(connection))
        transaction.rollback()
    assert rows(url) == []
    with engine.begin() as connection:
        asyncio.run(run(connection))
    assert len(rows(url)) == 1
    engine.dispose()


class _Counting(psycopg.Cursor[Any]):
    sent: list[str]

    def execute(self, query: Any, *arguments: Any, **options: Any) -> Any:
        _Counting.sent.append(query if isinstance(query, str) else query.as_string(self))
        return super().execute(query, *arguments, **options)


def test_many_events_on_psycopg_are_one_statement(url: str) -> None:
    _Counting.sent = []
    with psycopg.connect(url, cursor_factory=_Counting) as connection:
        record(connection, *[event(n) for n in range(100)])
        record(connection)
        assert len(_Counting.sent) == 1


@pytest.mark.parametrize("kind", SYNC)
def test_autocommit_is_refused_before_any_sql(url: str, kind: str) -> None:
    options: dict[str, Any] = {"autocommit": True} if kind == "psycopg" else {"isolation_level": "AUTOCOMMIT"}
    with opened(kind, url, **options) as handle:
        sent = [] if kind == "psycopg" else statements(handle() if kind == "scoped_session" else handle)
        if kind in ("session", "scoped_session"):
            handle.add(Account(id="B", balance=1))
        with pytest.raises(NoTransaction, match="autocommit") as refused:
            record(handle, event())
        assert not refused.value.retryable
        assert sent == []
        if kind == "psycopg":
            assert handle.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
    assert rows(url) == []


@pytest.mark.parametrize("kind", ASYNC)
def test_autocommit_is_refused_on_async_connections_too(url: str, kind: str) -> None:
    options: dict[str, Any] = {"autocommit": True} if kind == "async_psycopg" else {"isolation_level": "AUTOCOMMIT"}

    async def run() -> None:
        async with opened_async(kind, url, **options) as handle:
            with pytest.raises(NoTransaction, match="autocommit"):
                await record_async(handle, event())

    asyncio.run(run())
    assert rows(url) == []


def test_explicit_transaction_on_autocommit_connection_is_accepted(url: str) -> None:
    with psycopg.connect(url, autocommit=True) as connection:
        with connection.transaction():
            record(connection, event(1))
        with pytest.raises(ZeroDivisionError), connection.transaction():
            record(connection, event(2))
            raise ZeroDivisionError
    assert [row[-1] for row in rows(url)] == [b'{"n":1}']


@pytest.mark.long
@pytest.mark.parametrize("kind", SYNC + ASYNC)
def test_events_are_recorded_through_a_transaction_pooler(
    kind: str, url: str, own_bouncer: Callable[..., Bouncer]
) -> None:
    """Two clients alternate between two backends. The writer needs no session state."""
    pooled = own_bouncer(url, pool_size=2).through(url)
    given = {"prepare_threshold": None}
    options: dict[str, Any] = given if "psycopg" in kind else {"connect_args": given}

    async def work(handle: Any) -> None:
        doing = Doing(kind, handle)
        with psycopg.connect(pooled, prepare_threshold=None) as other:
            for n in range(12):
                other.rollback()
                await doing.execute(CREDIT.format(1))  # in the session that `other` had
                other.execute("SELECT 1")  # in a transaction: takes the one that we had
                async with doing.savepoint():
                    await doing.record(event(n), event(n))
                await (doing.rollback() if n % 3 == 2 else doing.commit())

    async def run() -> None:
        if kind in ASYNC:
            async with opened_async(kind, pooled, **options) as handle:
                await work(handle)
        else:
            with opened(kind, pooled, **options) as handle:
                await work(handle)

    asyncio.run(run())
    assert balance(url) == 8
    assert [data for (data,) in rows(url, "data")] == [
        f'{{"n":{n}}}'.encode() for n in range(12) if n % 3 != 2 for _ in "ab"
    ]


@pytest.mark.long
def test_the_sql_function_records_events_through_a_transaction_pooler(
    url: str, own_bouncer: Callable[..., Bouncer]
) -> None:
    pooled = own_bouncer(url, pool_size=1).through(url)
    for n in range(3):
        with psycopg.connect(pooled, prepare_threshold=None) as connection:
            connection.execute("SELECT public.outbox_record('payments', 'credited', %s)", (f'{{"n":{n}}}',))
    assert [data for (data,) in rows(url, "data")] == [b'{"n":0}', b'{"n":1}', b'{"n":2}']


def test_unsupported_connection_is_rejected_with_a_hint(url: str) -> None:
    with pytest.raises(TypeError, match="not str"):
        record("postgresql://", event())  # type: ignore[arg-type]  # under test
    with pytest.raises(TypeError, match=r"record_async"):
        record(AsyncSession(), event())  # type: ignore[arg-type]  # under test
    with pytest.raises(TypeError, match=r"not Session"):
        asyncio.run(record_async(Session(), event()))  # type: ignore[arg-type]  # under test


def test_every_retry_keeps_the_events_id(url: str) -> None:
    made = event()
    for commit in (False, True):
        with opened("session", url) as session:
            record(session, made)
            if commit:
                session.commit()
            else:
                session.rollback()
    assert [row[0] for row in rows(url)] == [made.id]


def test_no_payload_is_logged(url: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    with opened("psycopg", url) as connection:
        record(connection, event(payload="S3cr3t"))
    assert "S3cr3t" not in caplog.text
