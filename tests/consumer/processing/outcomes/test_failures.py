"""Failure classification. A bad event must not block, lose or duplicate other events."""

from __future__ import annotations

import os
import signal
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import text

from consumer import Envelope, Retry
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.loop import _is_retryable
from outbox.embedded import PostgresServer
from outbox.errors import DatabaseUnavailable
from outbox.postgres import connections
from outbox.postgres import schema as schemas
from tests.support.failing_handlers import (
    APPLIED,
    RETRY,
    bad,
    errors,
    three,
)
from tests.support.memory_transport import MemoryTransport
from tests.support.proxy import Proxy
from tests.support.waiting import eventually
from tests.support.wallet import TOPIC, Database, credit, deliveries, entry, wallet


def test_lost_commit_is_not_repeated_after_another_worker_applies_the_event(
    database: Database, database_url: str
) -> None:
    port = urlsplit(database_url).port
    assert port is not None
    batch = deliveries(entry(subject="A"), entry(subject="B"))
    with Proxy(port) as proxy:
        ours = connections.engine(database_url.replace(f":{port}", f":{proxy.port}"), "ours")
        others = connections.engine(database_url, "others")
        ours.connect().close()
        proxy.cut_at(b"COMMIT AND CHAIN", lambda number: "before" if number == 1 else None)
        a, b = Processor(wallet(), ours), Processor(wallet(), others)

        def take_over() -> None:
            if not database.effects:
                assert b.process(batch[:1]) == [APPLIED]

        # The first worker cannot tell the other's commit from its own, so both report APPLIED.
        assert a.process(batch, progress=take_over) == [APPLIED, APPLIED]
        assert proxy.cuts == 1
        ours.dispose()
        others.dispose()
    assert (database.effects, database.processed) == (2, {"applied": 2})


def terminated(event: Envelope, session: Any) -> None:
    session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))


def idle(event: Envelope, session: Any) -> None:
    session.execute(text("SET idle_in_transaction_session_timeout = '20ms'"))
    pid = session.connection().connection.driver_connection.info.backend_pid
    with psycopg.connect(session.connection().engine.url_of_test, autocommit=True) as outside:
        alive = "SELECT count(*) FROM pg_stat_activity WHERE pid = %s"
        eventually(lambda: outside.execute(alive, (pid,)).fetchone() == (0,))


def too_long(event: Envelope, session: Any) -> None:
    session.execute(text("SET LOCAL transaction_timeout = '50ms'"))
    session.execute(text("SELECT pg_sleep(10)"))


def swallowed(event: Envelope, session: Any) -> None:
    with suppress(sqlalchemy.exc.DBAPIError):
        terminated(event, session)


@pytest.mark.parametrize("handler", [terminated, idle, too_long, swallowed])
@pytest.mark.parametrize("size", [1, 3])
def test_event_that_loses_its_connection_does_not_block_others(
    handler: Any, size: int, database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    engine.url_of_test = database.url  # type: ignore[attr-defined]
    batch = three() if size == 3 else deliveries(entry("bad"))
    processor = Processor(bad(handler), engine)
    assert processor.process(batch) == ([APPLIED, RETRY, APPLIED] if size == 3 else [RETRY])
    assert errors(caplog) == ["handler_failed"]
    assert database.effects == size - 1
    assert processor.process(deliveries(entry(), entry())) == [APPLIED, APPLIED]


@pytest.mark.long
def test_event_that_crashes_postgresql_does_not_block_others(
    own_postgres: Callable[..., PostgresServer], caplog: pytest.LogCaptureFixture
) -> None:
    """Each crash closes all connections and starts recovery, which resembles a repeated outage."""
    server = own_postgres()
    schemas.upgrade(server.url, "consumer")
    database = Database(server.url)
    crashes = []

    def crash(event: Envelope, connection: Any) -> None:
        crashes.append(event.id)
        os.kill(connection.info.backend_pid, signal.SIGKILL)
        connection.execute("SELECT pg_sleep(10)")

    transport = MemoryTransport()
    for delivery in three():
        transport.add(TOPIC, dict(delivery.fields))
    settings = ConsumerSettings(
        database_url=server.url, redis_url="redis://unused", claim_seconds=600, block_seconds=0.02,
        backoff_max_seconds=0.1,
    )  # fmt: skip
    worker = Worker(bad(crash, raw=True, retry=Retry(first_seconds=600)), settings, transport=transport)
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()

    def settled() -> bool:
        database.connection.close()
        database.connection = psycopg.connect(server.url, autocommit=True)
        return database.effects == 2 and database.waiting == {"failed": 1}

    eventually(settled, 60, ignoring=(psycopg.Error,))
    worker.stop()
    thread.join(60)
    assert not thread.is_alive()
    database.connection.close()
    assert len(crashes) <= 3
    assert errors(caplog) == ["handler_failed"]


@pytest.mark.long
def test_outage_does_not_count_against_events(
    own_postgres: Callable[..., PostgresServer], caplog: pytest.LogCaptureFixture
) -> None:
    server = own_postgres()
    schemas.upgrade(server.url, "consumer")
    database = Database(server.url)
    down = True

    def handler(event: Envelope, session: Any) -> None:
        if down:
            server.kill()
        credit(event, session)

    engine = connections.engine(server.url, "away")
    processor = Processor(bad(handler), engine)
    batch = three()
    for _ in range(3):
        with pytest.raises(DatabaseUnavailable):
            processor.process(batch)
    server.start()
    down = False
    assert eventually(lambda: processor.process(batch), ignoring=(DatabaseUnavailable,)) == [APPLIED] * 3
    assert errors(caplog) == []
    engine.dispose()
    database.connection.close()


def raises(state: str) -> Callable[[Envelope, Any], None]:
    def handler(event: Envelope, session: Any) -> None:
        session.execute(text(f"DO $$ BEGIN RAISE 'no' USING ERRCODE = '{state}'; END $$"))

    return handler


@pytest.mark.long
@pytest.mark.parametrize("state", ["25006", "53100", "53200", "55P03", "57P01", "58030"])
def test_server_errors_do_not_count_against_events(state: str, database: Database, engine: sqlalchemy.Engine) -> None:
    assert Processor(bad(raises(state)), engine).process(three()) == [APPLIED, RETRY, APPLIED]
    assert Processor(bad(raises(state)), engine).process(deliveries(entry("bad"))) == [RETRY]
    assert database.effects == 2
    starts = int(state == "57P01")  # equivalent to a lost connection
    assert database.all("SELECT attempts, tries, starts FROM public.message_failures") == [(0, 1, starts)] * 2


@pytest.mark.parametrize("state", ["53400", "57014", "P0001"])
def test_handler_timeouts_and_limits_count_as_attempts(
    state: str, database: Database, engine: sqlalchemy.Engine
) -> None:
    assert Processor(bad(raises(state)), engine).process(three()) == [APPLIED, RETRY, APPLIED]
    assert database.all("SELECT attempts FROM public.message_failures") == [1]


def test_outage_of_another_database_is_a_handler_failure(database: Database, engine: sqlalchemy.Engine) -> None:
    def handler(event: Envelope, session: Any) -> None:
        psycopg.connect("postgresql://127.0.0.1:1/nowhere")

    assert Processor(bad(handler), engine).process(three()) == [APPLIED, RETRY, APPLIED]


def test_a_read_only_server(database: Database, database_url: str, caplog: pytest.LogCaptureFixture) -> None:
    engine = connections.engine(f"{database_url}?options=-c%20default_transaction_read_only%3Don", "replica")
    with pytest.raises(DatabaseUnavailable):
        Processor(wallet(), engine).process(deliveries(entry()))
    assert errors(caplog) == []
    engine.dispose()


@pytest.mark.parametrize("option", ["lock_timeout", "statement_timeout"])
def test_locked_ledger_is_not_a_handler_failure(
    option: str, database: Database, database_url: str, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    limited = connections.engine(f"{database_url}?options=-c%20{option}%3D50", "locked")
    batch = deliveries(entry())
    with psycopg.connect(database_url) as other:
        other.execute("LOCK TABLE public.processed_messages")
        with pytest.raises(DatabaseUnavailable):
            Processor(wallet(), limited).process(batch)
    limited.dispose()
    assert Processor(wallet(), engine).process(batch) == [APPLIED]
    assert errors(caplog) == []


def test_missing_ledger_is_not_a_handler_failure(database: Database, engine: sqlalchemy.Engine) -> None:
    database.connection.execute("DROP TABLE public.processed_messages")
    with pytest.raises(DatabaseUnavailable, match="UndefinedTable"):
        Processor(wallet(), engine).process(deliveries(entry(), entry()))


@pytest.mark.parametrize("state", ["40001", "40P01"])
def test_deadlocks_are_retried_immediately(state: str, database: Database, engine: sqlalchemy.Engine) -> None:
    tries = []

    def handler(event: Envelope, session: Any) -> None:
        tries.append(event.id)
        if len(tries) < 5:
            raises(state)(event, session)

    assert Processor(bad(handler), engine).process(three()) == [APPLIED] * 3
    assert len(tries) == 5


@pytest.mark.long
@pytest.mark.parametrize("raw", [True, False], ids=["psycopg", "session"])
def test_concurrent_migration_costs_no_attempt(raw: bool, database: Database, start: Callable[..., Worker]) -> None:
    """The migration changes the columns of a prepared statement. The connection stays in use."""
    database.connection.execute("CREATE TABLE public.wide (a int)")
    query, prepared = "SELECT * FROM public.wide", list[int]()

    def handler(event: Envelope, session: Any) -> None:
        session.execute(query if raw else text(query))
        mine = session if raw else session.connection().connection.driver_connection
        known = mine.execute(
            "SELECT FROM pg_prepared_statements WHERE statement = %s", (query,), prepare=False
        ).rowcount
        prepared.append(known)

    transport = MemoryTransport()
    worker = start(bad(handler, raw=raw, retry=Retry(attempts=1, first_seconds=0.01)), transport)

    def kept() -> bool:
        transport.add(TOPIC, entry("bad"))
        worker.run_once()
        return prepared[-2:] == [1, 1]  # still prepared after two batches

    eventually(kept)
    database.connection.execute("ALTER TABLE public.wide ADD COLUMN b int")
    transport.add(TOPIC, entry("bad"))
    eventually(lambda: worker.run_once() and database.waiting["failed"] == 1)
    assert database.all("SELECT attempts, tries FROM public.message_failures") == [(0, 1)]
    eventually(lambda: (worker.run_once(), not database.waiting)[1])
    assert (database.processed, database.dead) == (Counter(applied=len(prepared)), [])


def test_loop_continues_only_after_transient_errors() -> None:
    assert _is_retryable(psycopg.OperationalError("refused"))
    assert _is_retryable(psycopg.errors.lookup("25006")("read-only"))
    assert not _is_retryable(psycopg.errors.lookup("42P01")("no table"))
    assert not _is_retryable(psycopg.errors.lookup("57014")("the handler's own timeout"))
