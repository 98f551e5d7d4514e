"""Log output for failures, dead letters and batches."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import text

from consumer import Envelope
from consumer.processing.failures.policy import ProcessingLimits
from consumer.processing.failures.reporting import Reporter
from consumer.processing.processor import Processor
from consumer.worker import Worker
from tests.support.failing_handlers import (
    DEAD,
    RETRY,
    bad,
)
from tests.support.memory_transport import MemoryTransport
from tests.support.wallet import TOPIC, Database, Name, deliveries, entry, wallet


def secret_statement(event: Envelope, session: Any) -> None:
    session.execute(text("INSERT INTO public.nowhere VALUES (:s)"), {"s": event.payload["secret"]})


def secret_key(event: Envelope, session: Any) -> None:
    for _ in range(2):
        session.execute(text("INSERT INTO public.names VALUES (:s)"), {"s": event.payload["secret"]})


def secret_number(event: Envelope, session: Any) -> None:
    session.execute(text("SELECT CAST(CAST(:s AS text) AS int)"), {"s": event.payload["secret"]})


def secret_type(event: Envelope, session: Any) -> None:
    boolean = sqlalchemy.bindparam("s", type_=sqlalchemy.Boolean)
    session.execute(sqlalchemy.select(boolean), {"s": event.payload["secret"]})


def secret_pending(event: Envelope, session: Any) -> None:
    try:
        session.add_all([Name(name=event.payload["secret"])])
        session.flush()
        session.expunge_all()
        session.add_all([Name(name=event.payload["secret"])])
        session.flush()
    except sqlalchemy.exc.IntegrityError:
        session.execute(text("SELECT 1"))


def secret_behind(event: Envelope, session: Any) -> None:
    try:
        secret_key(event, session)
    except sqlalchemy.exc.IntegrityError as error:
        raise RuntimeError("cannot") from error


def secret_before(event: Envelope, session: Any) -> None:
    try:
        secret_key(event, session)
    except sqlalchemy.exc.IntegrityError:
        raise RuntimeError("cannot")  # noqa: B904


def secret_lost(event: Envelope, session: Any) -> None:
    session.execute(text("SELECT :s, pg_terminate_backend(pg_backend_pid())"), {"s": event.payload["secret"]})


SECRETS = [
    secret_statement, secret_key, secret_number, secret_type, secret_pending, secret_behind, secret_before, secret_lost,
]  # fmt: skip


@pytest.mark.parametrize("handler", SECRETS)
@pytest.mark.parametrize("theirs", [False, True], ids=["our engine", "the user's"])
def test_no_payload_is_logged(
    handler: Any, theirs: bool, database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    if theirs:
        engine = sqlalchemy.create_engine(database.url.replace("postgresql://", "postgresql+psycopg://"))
    batch = deliveries(*(entry("bad", {"secret": f"S3cr3t{n}"}) for n in range(2)))
    assert Processor(bad(handler), engine).process(batch) == [RETRY, RETRY]
    engine.dispose()
    assert "S3cr3t" not in caplog.text  # with the tracebacks
    assert handler.__name__ in caplog.text  # the error location


@pytest.mark.long
def test_dead_letter_log_names_the_event(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    batch = deliveries(entry("renamed", {"name": "B"}, subject="acc-7"), entry("renamed", version=1, subject=None))
    assert Processor(wallet(), engine).process(batch) == [DEAD, DEAD]
    lines = [r.getMessage() for r in caplog.records if r.levelno == logging.ERROR]
    for line, key, delivery in zip(lines, [" with key 'acc-7'", ""], batch, strict=True):
        assert (
            f"renamed {delivery.fields[b'id'].decode()}{key} from {delivery.stream} (entry {delivery.receipt})" in line
        )


def test_summary_of_one_failure_is_singular(caplog: pytest.LogCaptureFixture) -> None:
    reporter = Reporter(wallet(), ProcessingLimits())
    for _ in range(4):
        reporter._failures[logging.ERROR].record(("bad", "ValueError"), "no")
    reporter.summarize(immediately=True)
    assert " 1 more time " in caplog.text


@pytest.mark.long
def test_one_debug_line_for_each_batch(
    database: Database, start: Callable[..., Worker], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    transport = MemoryTransport()
    for fields in (entry(), entry(), entry("noise")):
        transport.add(TOPIC, fields)
    start(wallet(), transport).run_once()
    lines = [r.getMessage() for r in caplog.records if getattr(r, "action", "") == "batch"]
    assert len(lines) == 1
    assert "3 deliveries" in lines[0]
    assert "2 applied, 1 ignored" in lines[0]
