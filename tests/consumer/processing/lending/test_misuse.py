"""Engines and handlers that break the transaction contract."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psycopg
import pytest
import sqlalchemy
from psycopg import sql
from psycopg.adapt import Dumper
from psycopg.pq import Format
from psycopg.rows import dict_row
from sqlalchemy import text

from consumer import Envelope, Reject
from consumer.processing.gateway import driver_connection
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker import Worker
from outbox.envelope import uuid7
from outbox.errors import HandlerMisuse, SettingsError
from tests.support.failing_handlers import (
    APPLIED,
    DEAD,
    DUPLICATE,
    IGNORED,
    PARKED,
    RETRY,
    STALE,
    bad,
    errors,
    three,
)
from tests.support.memory_transport import MemoryTransport
from tests.support.wallet import TOPIC, Database, credit, deliveries, entry, wallet


@pytest.mark.parametrize("how", ["engine", "options", "driver"])
def test_autocommit_engine_is_rejected(
    how: str, database: Database, database_url: str, start: Callable[..., Worker]
) -> None:
    url = database_url.replace("postgresql://", "postgresql+psycopg://")
    engine = {
        "engine": lambda: sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT"),
        "options": lambda: sqlalchemy.create_engine(url).execution_options(isolation_level="AUTOCOMMIT"),
        "driver": lambda: sqlalchemy.create_engine(url, connect_args={"autocommit": True}),
    }[how]()
    transport = MemoryTransport()
    transport.add(TOPIC, entry())
    transport.open("ledger", [TOPIC])
    with pytest.raises(SettingsError, match="AUTOCOMMIT"):
        start(wallet(), transport, engine=engine).run()
    with pytest.raises(SettingsError, match="AUTOCOMMIT"):
        Processor(wallet(), engine).process(deliveries(entry()))
    assert transport.pending("ledger", TOPIC) == 0
    assert (database.effects, database.processed.total()) == (0, 0)
    engine.dispose()


async def asynchronous(event: Envelope, session: Any) -> None:
    credit(event, session)


def generator(event: Envelope, session: Any) -> Iterator[None]:
    credit(event, session)
    yield


async def asynchronous_generator(event: Envelope, session: Any) -> Any:
    credit(event, session)
    yield


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("handler", [asynchronous, generator, asynchronous_generator])
def test_returned_coroutine_or_generator_fails_the_event(
    handler: Any, database: Database, engine: sqlalchemy.Engine
) -> None:
    consumer = bad(lambda event, session: handler(event, session))
    assert Processor(consumer, engine).process(three()) == [APPLIED, RETRY, APPLIED]
    assert database.all("SELECT error_class FROM public.message_failures") == ["HandlerMisuse"]
    assert database.processed == {"applied": 2, "waiting": 1}


def test_plain_return_value_is_ignored(database: Database, engine: sqlalchemy.Engine) -> None:
    consumer = bad(lambda event, session: session.execute(text("SELECT 1")))
    consumer.on("worse")(functools.partial(lambda _, event, session: [1], 0))
    assert Processor(consumer, engine).process(three() + deliveries(entry("worse"), first=4)) == [APPLIED] * 4


_ENDS = ["COMMIT", " end;", "rollback work", "Abort", "/* a */ -- b\n COMMIT", "PREPARE TRANSACTION 'x'"]
_ENDS += ["/* a /* b */ */ COMMIT", "SELECT 1; COMMIT"]


@pytest.mark.parametrize(
    ("raw", "statement"),
    [*((raw, end) for raw in (False, True) for end in _ENDS), (True, b"COMMIT"), (True, sql.SQL("COMMIT"))],
)
def test_a_statement_that_ends_the_transaction_is_refused(
    statement: Any, raw: bool, database: Database, engine: sqlalchemy.Engine
) -> None:
    def handler(event: Envelope, given: Any) -> None:
        if not raw:
            credit(event, given)
        with pytest.raises(HandlerMisuse):
            given.execute(statement if raw else text(statement))
        given.execute(statement if raw else text(statement))

    assert Processor(bad(handler, raw=raw), engine).process(three()) == [APPLIED, RETRY, APPLIED]
    assert (database.effects, database.processed) == (2, {"applied": 2, "waiting": 1})


class _BinaryDumper(Dumper):
    format, oid = Format.BINARY, psycopg.postgres.types["bytea"].oid

    def dump(self, obj: Any) -> bytes:
        return b"\x00"


@pytest.mark.skipif(sys.version_info < (3, 14), reason="template strings need Python 3.14")
@pytest.mark.parametrize(
    ("source", "outcome"),
    [
        ('t"COMMIT"', RETRY),
        ('t"/* a */ {composed:q}"', RETRY),
        ('t"{nested:q} WORK"', RETRY),
        ('t"SELECT {word}, {word:l} AS {word:i}"', APPLIED),
        ('t"SELECT {binary_only:b}"', APPLIED),
    ],
)
def test_template_string_is_checked_as_its_statement(
    source: str, outcome: Any, database: Database, engine: sqlalchemy.Engine
) -> None:
    # Evaluated, because the literals are syntax errors before Python 3.14.
    names = {"composed": sql.SQL("COMMIT"), "word": "COMMIT", "binary_only": 0j}
    template = eval(source, names | {"nested": eval('t"COMMIT"')})  # noqa: S307

    def handler(event: Envelope, connection: psycopg.Connection[Any]) -> None:
        connection.adapters.register_dumper(complex, _BinaryDumper)
        connection.execute(template)

    consumer = bad(handler, raw=True)
    assert Processor(consumer, engine).process(three()) == [APPLIED, outcome, APPLIED]
    assert database.processed == ({"applied": 3} if outcome is APPLIED else {"applied": 2, "waiting": 1})


def test_many_leading_comments_are_scanned_efficiently(database: Database, engine: sqlalchemy.Engine) -> None:
    consumer = bad(lambda event, connection: connection.execute("/* a */" * 200 + "SELECT 1"), raw=True)
    assert Processor(consumer, engine).process(three()) == [APPLIED] * 3


def test_rollback_to_savepoint_in_sql_is_allowed(database: Database, engine: sqlalchemy.Engine) -> None:
    def handler(event: Envelope, connection: psycopg.Connection[Any]) -> None:
        for statement in ("SAVEPOINT a", "SELECT 1", "ROLLBACK TO SAVEPOINT a", "ROLLBACK WORK TO a", "RELEASE a"):
            connection.execute(statement)
        with pytest.raises(ZeroDivisionError), connection.transaction():
            raise ZeroDivisionError
        connection.cursor(row_factory=dict_row).execute("SELECT 1 AS commit").fetchone()

    assert Processor(bad(handler, raw=True), engine).process(three()) == [APPLIED] * 3


def execute_unseen(given: Any, statement: str) -> None:
    """Execute COMMIT and ROLLBACK on a directly constructed cursor, whose SQL the consumer cannot read."""
    raw = given if isinstance(given, psycopg.Connection) else given.connection().connection.driver_connection
    if ";" in statement:
        psycopg.Cursor(raw).execute(statement)
    else:
        given.execute(statement if given is raw else text(statement))


ENDINGS: dict[str, Callable[[Any], Any]] = {
    "commit": lambda execute: execute("SELECT 1; COMMIT"),
    "commit and fail": lambda execute: [execute("SELECT 1; COMMIT"), 1 / 0],
    "end": lambda execute: execute("SELECT 1; END"),
    "commit and go on": lambda execute: [execute("SELECT 1; COMMIT"), execute("SELECT 1")],
    "commit and begin": lambda execute: [execute("SELECT 1; COMMIT"), execute("BEGIN")],
    "commit and chain": lambda execute: execute("SELECT 1; COMMIT AND CHAIN"),
    "commit, go on and fail": lambda execute: [execute("SELECT 1; COMMIT"), execute("SELECT 1 / 0")],
}


@pytest.mark.parametrize("raw", [False, True], ids=["session", "raw"])
@pytest.mark.parametrize("ending", ENDINGS.values(), ids=ENDINGS.keys())
def test_commit_statement_loses_no_other_event(
    ending: Callable[[Any], Any], raw: bool, database: Database, engine: sqlalchemy.Engine,
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    once = True

    def handler(event: Envelope, given: Any) -> None:
        if raw:
            given.execute("INSERT INTO public.effects VALUES ('ledger', %s, 1)", (event.id,))
        else:
            credit(event, given)
        if once:
            ending(lambda statement: execute_unseen(given, statement))

    twin = uuid7()
    batch = [
        *three(),
        *deliveries(
            entry("renamed", {"name": "B"}, version=2, subject="A"),
            entry("renamed", {"name": "D"}, version=2, subject="D"),
            entry("renamed", {"name": "D"}, version=1, subject="D"),
            entry("renamed", {"name": "E"}, subject="E"),
            entry(id=twin, subject="F"), entry(id=twin, subject="F"), entry(data=b"{"), entry("noise"), entry("what"),
            first=4,
        ),
    ]  # fmt: skip
    processor = Processor(bad(handler, raw=raw), engine)
    assert processor.process(batch) == [
        APPLIED, APPLIED, APPLIED, APPLIED, APPLIED, STALE, DEAD, APPLIED, DUPLICATE, DEAD, IGNORED, PARKED,
    ]  # fmt: skip
    culprit = batch[1].fields[b"id"].decode()
    ended = [r for r in caplog.records if getattr(r, "action", "") == "transaction_ended"]
    assert [r.event_id for r in ended] == [culprit]  # type: ignore[attr-defined]
    assert f"bad {culprit}" in ended[0].getMessage()
    assert (database.effects, database.processed) == (4, {"applied": 6, "stale": 1, "dead": 1, "waiting": 1})
    assert sorted(database.dead) == ["no_version", "undecodable"]
    once = False
    assert set(processor.process(batch)) == {DUPLICATE, IGNORED, DEAD}
    assert database.effects == 4
    older = deliveries(entry("renamed", {"name": "A"}, version=1, subject="A"))
    assert processor.process(older) == [STALE]


@pytest.mark.parametrize(
    "statements", [["SELECT 1; ROLLBACK"], ["SELECT 1; ROLLBACK", "SELECT 1"], ["SELECT 1; ROLLBACK AND CHAIN"]]
)
def test_rollback_statement_applies_nothing(
    statements: list[str], database: Database, engine: sqlalchemy.Engine
) -> None:
    consumer = bad(lambda event, session: [execute_unseen(session, statement) for statement in statements])
    assert Processor(consumer, engine).process(three()) == [APPLIED, RETRY, APPLIED]
    assert (database.effects, database.processed) == (2, {"applied": 2, "waiting": 1})


def test_savepoints_and_settings_do_not_end_the_transaction(database: Database, engine: sqlalchemy.Engine) -> None:
    def handler(event: Envelope, session: Any) -> None:
        session.execute(text("SET LOCAL statement_timeout = '9s'"))
        with suppress(sqlalchemy.exc.DBAPIError), session.begin_nested():
            session.execute(text("SELECT 1 / 0"))
        credit(event, session)

    assert Processor(bad(handler), engine).process(three()) == [APPLIED] * 3
    with engine.connect() as connection:  # the marker is local to the transaction
        assert connection.execute(text("SHOW application_name")).scalar() == "handlers"


def rows_as_dicts(event: Envelope, connection: Any) -> None:
    connection.row_factory, connection.cursor_factory = dict_row, psycopg.ClientCursor
    assert connection.execute("SELECT 1 AS one").fetchone() == {"one": 1}


def test_row_factory_does_not_break_deduplication(database: Database, engine: sqlalchemy.Engine) -> None:
    """A handler's dict row factory must not make the ledger treat a duplicate as new."""
    processor, before = Processor(bad(rows_as_dicts, raw=True), engine), deliveries(entry(subject="A"))
    assert processor.process(before) == [APPLIED]
    assert processor.process(deliveries(entry("bad"))) == [APPLIED]
    with engine.connect() as connection:  # for example, from a leftover thread
        driver_connection(connection).row_factory = dict_row
    assert processor.process(before) == [DUPLICATE]
    assert (database.effects, database.processed) == (1, {"applied": 2})


def test_role_set_by_a_handler_does_not_affect_the_ledger(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:

    def handler(event: Envelope, session: Any) -> None:
        session.execute(text("SET LOCAL ROLE pg_monitor"))

    consumer = bad(handler)

    @consumer.on("worse")
    def fails(event: Envelope, session: Any) -> None:
        raise ValueError

    batch = deliveries(entry(subject="A"), entry("bad", subject="B"), entry("worse", subject="C"))
    assert Processor(consumer, engine).process(batch) == [APPLIED, APPLIED, RETRY]
    assert (database.effects, database.processed) == (1, {"applied": 2, "waiting": 1})
    assert errors(caplog) == ["handler_failed"]


def test_failure_counts_with_custom_connection_defaults(database: Database) -> None:
    """Connection defaults must not be mistaken for a handler's settings, even after reconnecting."""
    own = sqlalchemy.create_engine(database.url.replace("postgresql:", "postgresql+psycopg:"))

    @sqlalchemy.event.listens_for(own, "connect")
    def connected(connection: Any, _record: object) -> None:
        connection.execute("SET work_mem = '8MB'")
        connection.commit()

    def handler(event: Envelope, session: Any) -> None:
        session.execute(text("SELECT 1 FROM nowhere"))

    assert Processor(bad(handler), own).process(three("bad")) == [APPLIED, RETRY, APPLIED]
    own.dispose()


left: list[Any] = []


def stream_and_fail(event: Envelope, connection: Any) -> None:
    rows = connection.cursor().stream("SELECT generate_series(1, 100000)")
    next(rows)
    raise Reject("as of the first row")


def copy_and_leave(event: Envelope, connection: Any) -> None:
    copy = connection.cursor().copy("COPY public.names FROM STDIN")
    copy.__enter__()
    left.append(copy)


def export_and_leave(event: Envelope, connection: Any) -> None:
    copy = connection.cursor().copy("COPY (SELECT generate_series(1, 100000)) TO STDOUT")
    copy.__enter__().read()
    left.append(copy)


def stream_and_leave(event: Envelope, connection: Any) -> None:
    rows = connection.cursor().stream("SELECT generate_series(1, 100000)")
    next(rows)
    left.append(rows)


def pipeline_and_leave(event: Envelope, connection: Any) -> None:
    pipeline = connection.pipeline()
    pipeline.__enter__()
    left.append(pipeline)


@pytest.mark.long
@pytest.mark.parametrize(
    ("handler", "outcome"),
    [
        (stream_and_fail, DEAD),
        (copy_and_leave, RETRY),
        (export_and_leave, RETRY),
        (stream_and_leave, APPLIED),
        (pipeline_and_leave, APPLIED),
    ],
)
def test_unfinished_command_does_not_block_the_worker(
    handler: Any, outcome: Outcome, database: Database, engine: sqlalchemy.Engine
) -> None:
    """An unfinished command could block forever on the server or the connection's lock."""
    processor = Processor(bad(handler, raw=True), engine)
    assert processor.process(three()) == [APPLIED, outcome, APPLIED]
    assert processor.process(deliveries(entry(), first=9)) == [APPLIED]
    left.clear()
    assert database.effects == 3


class UnprintableError(Exception):
    """Converting it to text raises an error that cannot be converted either."""

    def __str__(self) -> str:
        raise self


class Exits(Exception):
    def __str__(self) -> str:
        raise SystemExit(3)


class Number(Exception):
    sqlstate = 40001


@dataclass(frozen=True)
class Frozen(Exception):
    why: str


@pytest.mark.parametrize(
    "error", [UnprintableError(), Exits(), Number(), Frozen("x"), ValueError("a name: \udcff"), ValueError("\0")]
)
def test_unusual_exception_does_not_affect_other_events(
    error: Exception, database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    def handler(event: Envelope, session: Any) -> None:
        try:
            session.execute(text("SELECT 1 / 0"))
        except sqlalchemy.exc.DBAPIError:
            raise error  # noqa: B904 - with the other behind it

    assert Processor(bad(handler), engine).process(three()) == [APPLIED, RETRY, APPLIED]
    assert errors(caplog) == ["handler_failed"]
    assert database.all("SELECT error_class FROM public.message_failures") == [type(error).__name__]


def test_copy_left_open_under_a_session_fails_by_name(database: Database, engine: sqlalchemy.Engine) -> None:
    def handler(event: Envelope, session: Any) -> None:
        credit(event, session)
        copy_and_leave(event, session.connection().connection)

    assert Processor(bad(handler), engine).process(three()) == [APPLIED, RETRY, APPLIED]
    left.clear()
    assert "COPY" in database.one("SELECT error FROM public.message_failures")
    assert database.effects == 2


def test_row_and_cursor_factories_end_with_the_call(database: Database, engine: sqlalchemy.Engine) -> None:
    """With dictionaries as rows, a later Session would read column names instead of values."""
    consumer, seen = bad(rows_as_dicts, raw=True), []

    @consumer.on("read")
    def read(event: Envelope, session: Any) -> None:
        seen.append((session.scalar(text("SELECT 1 AS one")), session.connection().connection.cursor_factory))

    assert Processor(consumer, engine).process(deliveries(entry("read"), entry("bad"), entry("read"))) == [APPLIED] * 3
    assert seen[0][0] == 1
    assert seen[1] == seen[0]
