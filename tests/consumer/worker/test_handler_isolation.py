"""A handler's exceptions, forks and session settings do not affect other events."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import text

from consumer import Envelope, Retry
from consumer.processing.lending.adapters.sqlalchemy_engine import EngineDatabase
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker import Worker
from outbox.envelope import uuid7
from outbox.errors import DatabaseUnavailable
from outbox.postgres import connections
from tests.support.failing_handlers import bad, errors, three
from tests.support.memory_transport import MemoryTransport
from tests.support.wallet import TOPIC, Database, credit, deliveries, entry

APPLIED, DUPLICATE, STALE, IGNORED, DEAD, RETRY, PARKED, LOCKED = Outcome


# --- exceptions ---


class LibraryExit(BaseException):
    """A third-party exception that does not derive from Exception."""


EXCEPTIONS = [
    SystemExit(1),
    SystemExit("no"),
    GeneratorExit(),
    asyncio.CancelledError(),
    StopIteration(),
    LibraryExit(),
    psycopg.Rollback(),
]


@pytest.mark.parametrize("raw", [False, True], ids=["session", "raw"])
@pytest.mark.parametrize("error", EXCEPTIONS, ids=repr)
def test_any_handler_exception_fails_its_event(
    error: BaseException, raw: bool, database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    def handler(event: Envelope, given: Any) -> None:
        raise error

    assert Processor(bad(handler, raw=raw), engine).process(three()) == [APPLIED, RETRY, APPLIED]
    assert errors(caplog) == ["handler_failed"]
    assert (database.effects, database.processed) == (2, {"applied": 2, "waiting": 1})


def test_keyboard_interrupt_is_not_a_handler_failure(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    pressed: list[bool] = []

    def handler(event: Envelope, session: Any) -> None:
        if not pressed:
            pressed.append(True)
            raise KeyboardInterrupt
        credit(event, session)

    processor, batch = Processor(bad(handler), engine), three()
    with pytest.raises(KeyboardInterrupt):
        processor.process(batch)
    assert database.effects == 1
    assert processor.process(batch) == [DUPLICATE, APPLIED, APPLIED]
    assert database.effects == 3
    assert errors(caplog) == []


def dispose(session: Any) -> None:
    session.connection().engine.dispose()
    raise RuntimeError


DISCONNECTS: dict[str, Callable[[Any], Any]] = {
    "Connection.invalidate": lambda session: session.connection().invalidate(),
    "Connection.close": lambda session: session.connection().close(),
    "Connection.detach": lambda session: (session.connection().detach(), session.connection().close()),
    "libpq finish": lambda session: session.connection().connection.driver_connection.pgconn.finish(),
    "dispose": dispose,
}


@pytest.mark.parametrize("disconnect", DISCONNECTS.values(), ids=DISCONNECTS.keys())
def test_closing_the_connection_fails_the_event(
    disconnect: Callable[[Any], Any], database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    processor = Processor(bad(lambda event, session: disconnect(session)), engine)
    assert processor.process(three()) == [APPLIED, RETRY, APPLIED]
    assert errors(caplog) == ["handler_failed"]
    assert (database.effects, database.processed) == (2, {"applied": 2, "waiting": 1})
    assert processor.process(three("credited")) == [APPLIED] * 3


@pytest.mark.long
def test_lost_connection_counts_although_an_outage_follows_it(
    database: Database, engine: sqlalchemy.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a handler that crashes the server would run forever."""
    calls = []

    def refuse(*_: object) -> None:
        raise DatabaseUnavailable("the server is restarting")

    def handler(event: Envelope, session: Any) -> None:
        calls.append(event.id)
        if len(calls) == 1:
            monkeypatch.setattr(EngineDatabase, "check_out", refuse)
        session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))

    processor = Processor(bad(handler), engine)
    batch = deliveries(entry("bad"))
    with pytest.raises(DatabaseUnavailable):
        processor.process(batch)
    monkeypatch.undo()
    assert (processor.process(batch), len(calls)) == ([RETRY], 2)


@pytest.mark.parametrize("raised", [None, SystemExit(0), SystemExit(7), RuntimeError(), KeyboardInterrupt()], ids=repr)
def test_child_forked_by_a_handler_exits_without_consuming(
    raised: BaseException | None, database: Database, engine: sqlalchemy.Engine
) -> None:
    parent_pid, exit_codes = os.getpid(), []

    def handler(event: Envelope, session: Any) -> None:
        if child := os.fork():
            exit_codes.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
            credit(event, session)
        elif raised:
            raise raised

    try:
        outcomes = Processor(bad(handler), engine).process(three())
    finally:
        if os.getpid() != parent_pid:
            os._exit(99)
    assert outcomes == [APPLIED] * 3
    code = raised.code if isinstance(raised, SystemExit) else 1 if raised else 0
    assert exit_codes == [code]
    assert database.effects == 3


# --- session state ---

SETTINGS = [
    "SET ROLE {role}", "SET SESSION AUTHORIZATION {role}", "SET default_transaction_read_only = on",
    "SET lock_timeout = '1ms'", "SET default_transaction_isolation = 'serializable'",
    "SET search_path = nowhere", "SET client_encoding = 'LATIN1'", "SET session_replication_role = replica",
    "LISTEN something", "SELECT pg_advisory_lock(1)", "CREATE TEMP TABLE processed_messages (x int)",
    "SET row_security = off", "SET constraint_exclusion = on",
]  # fmt: skip


@pytest.mark.parametrize("setting", SETTINGS)
def test_leaked_session_state_does_not_stall_the_worker(
    setting: str, database: Database, engine: sqlalchemy.Engine
) -> None:
    role = f"weak_{uuid7().hex}"
    database.connection.execute(f"CREATE ROLE {role}")
    database.connection.execute(f"GRANT USAGE ON SCHEMA public TO {role}")
    try:
        processor = Processor(bad(lambda event, session: session.execute(text(setting.format(role=role)))), engine)
        assert processor.process(deliveries(entry("bad"))) == [APPLIED]
        name = "أحمد"
        batch = deliveries(entry(), entry("renamed", {"name": name}, version=1, subject=name), entry(subject="B"))
        attempts = 0
        waiting = batch
        while waiting and attempts < 3:
            attempts += 1
            try:
                outcomes = processor.process(waiting)
            except DatabaseUnavailable:
                continue
            waiting = [d for d, outcome in zip(waiting, outcomes, strict=True) if outcome is LOCKED]
        assert waiting == []
        assert database.effects == 2
    finally:
        engine.dispose()
        database.connection.execute(f"DROP OWNED BY {role}")
        database.connection.execute(f"DROP ROLE {role}")


def test_leaked_timeout_costs_one_attempt_of_one_event(database: Database, engine: sqlalchemy.Engine) -> None:
    consumer = bad(lambda event, session: session.execute(text("SET statement_timeout = '10min'")))
    fail_if_leaked = text("SELECT 'x'::text::regclass WHERE current_setting('statement_timeout') = '10min'")
    consumer.on("later")(lambda event, session: session.execute(fail_if_leaked))
    processor = Processor(consumer, engine)
    assert processor.process(deliveries(entry("bad"), entry("later"), entry("later"))) == [APPLIED, RETRY, APPLIED]


@pytest.mark.long
def test_failing_call_is_not_repeated_behind_a_pooler(database: Database, database_url: str, own_bouncer: Any) -> None:
    """The pooler logs in under another name than its client, which looks like an earlier handler's SET ROLE."""
    calls = []

    def fail(event: Envelope, session: Any) -> None:
        calls.append(event.id)
        session.execute(text("SELECT FROM missing"))

    engine = connections.engine(own_bouncer(database_url).through(database_url), "handlers")
    try:
        assert Processor(bad(fail, retry=Retry(attempts=1)), engine).process(three()) == [APPLIED, DEAD, APPLIED]
    finally:
        engine.dispose()
    assert len(calls) == 1


def test_read_only_handler_transaction_is_not_an_outage(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    batch = three()
    consumer = bad(lambda event, session: session.execute(text("SET transaction_read_only = on")))
    assert Processor(consumer, engine).process(batch) == [APPLIED] * 3
    assert database.effects == 2


@pytest.mark.long
def test_maintenance_ignores_session_settings_of_handlers(
    database: Database, start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.worker.periodic.INTERVAL_SECONDS", 0)
    role = f"weak_{uuid7().hex}"
    database.connection.execute(f"CREATE ROLE {role}")
    transport = MemoryTransport()
    worker = start(bad(lambda event, session: session.execute(text(f"SET ROLE {role}"))), transport)
    for _ in range(2):
        transport.add(TOPIC, entry("bad"))
        assert worker.run_once() == {APPLIED: 1}
    worker.close()
    database.connection.execute(f"DROP ROLE {role}")


def test_event_is_applied_after_a_leaked_timeout_cancels_its_ledger_insert(
    database: Database, engine: sqlalchemy.Engine
) -> None:
    processor = Processor(bad(lambda event, session: session.execute(text("SET statement_timeout = '500ms'"))), engine)
    assert processor.process(deliveries(entry("bad"))) == [APPLIED]
    database.connection.execute(
        """
        CREATE FUNCTION exceed_timeout() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(60); END';
        CREATE TRIGGER exceed_timeout BEFORE INSERT ON processed_messages FOR EACH ROW
        WHEN (current_setting('statement_timeout') = '500ms') EXECUTE FUNCTION exceed_timeout()
        """
    )
    batch = deliveries(entry())
    assert processor.process(batch) == [LOCKED]
    assert processor.process(batch) == [APPLIED]
    assert database.effects == 1
