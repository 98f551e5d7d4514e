"""Retry policies, backoff and leases."""

from __future__ import annotations

import base64
import gc
import itertools
import logging
import os
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import psycopg
import pytest
import sqlalchemy
from psycopg import sql
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Reject, Retry
from consumer.processing.lending.drivers import Psycopg
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.errors import SettingsError
from outbox.postgres import connections
from outbox.telemetry import repeats
from outbox.transport import Delivery
from tests.consumer.processing.outcomes.retries import (
    APPLIED,
    DEAD,
    DUPLICATE,
    RETRY,
    FailingHandler,
    failing,
    fails,
)
from tests.consumer.processing.outcomes.retries import start as start
from tests.support.heap import instances_of
from tests.support.memory_transport import MemoryTransport
from tests.support.snippets import shown
from tests.support.waiting import eventually
from tests.support.wallet import (
    TOPIC,
    Database,
    again,
    deliveries,
    entry,
    wallet,
)


@pytest.mark.long
def test_failing_handler_gets_the_configured_attempts(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    handler = FailingHandler(ValueError("no"))
    processor = Processor(fails(handler, Retry(attempts=3)), engine)
    batch = deliveries(entry(), entry("bad"), entry())
    assert processor.process(batch) == [APPLIED, RETRY, APPLIED]
    assert failing(database) == ("failed", 1, 1, 0)
    assert again(processor, database) == [RETRY]
    assert failing(database) == ("failed", 2, 2, 0)
    assert again(processor, database) == [DEAD]
    assert database.waiting == {}
    assert [event.delivery_count for event in handler.started] == [1, 2, 3]
    assert database.processed == {"applied": 2, "dead": 1}
    assert database.effects == 2
    kept = database.one("""
        SELECT reason, error_class, error, attempts, topic, type, key, cut, first_failed_at < created_at, fields
        FROM public.dead_letters
    """)
    line = FailingHandler.__call__.__code__.co_firstlineno + 4
    message = f"ValueError: no (retries.py:{line} in __call__)"
    assert kept[:-1] == ("attempts", "ValueError", message, 3, TOPIC, "bad", "A", False, True)
    assert dict(zip(kept[-1][::2], kept[-1][1::2], strict=True)) == batch[1].fields
    assert processor.process(batch) == [DUPLICATE] * 3
    assert [(r.action, r.exc_info is not None) for r in caplog.records if hasattr(r, "action")] == [
        ("handler_failed", True), ("handler_failed", False), ("dead_letter", True),
    ]  # fmt: skip


class Odd(Exception):
    """Has an exception group's attributes and no truth value."""

    exceptions = None

    def __bool__(self) -> bool:
        raise TypeError


@pytest.mark.long
def test_unusual_chained_errors_do_not_stop_the_worker(database: Database, engine: sqlalchemy.Engine) -> None:
    consumer, transport = wallet(), MemoryTransport()

    @consumer.on("bad", retry=Retry(first_seconds=60))
    def fails(event: Envelope, session: Session) -> None:
        raise Odd from ExceptionGroup("two", [Odd(), Odd()])

    settings = ConsumerSettings(database_url=database.url, redis_url="redis://unused")
    worker = Worker(consumer, settings, transport=transport, engine=engine)
    transport.add(TOPIC, entry("bad"))
    assert worker.run_once() == {RETRY: 1}
    worker.close()


@pytest.mark.long
def test_failure_does_not_keep_its_batch_in_memory(database: Database, engine: sqlalchemy.Engine) -> None:
    """Tracebacks of chained errors must not keep the batch alive until the next garbage collection."""
    consumer, transport = wallet(), MemoryTransport()

    @consumer.on("bad", retry=Retry(first_seconds=60))
    def fails(event: Envelope, session: Session) -> None:
        try:
            raise KeyError(event.key)
        except KeyError as error:
            raise ValueError("not found") from error

    worker = Worker(
        consumer,
        ConsumerSettings(database_url=database.url, redis_url="redis://unused"),
        transport=transport,
        engine=engine,
    )

    def deliveries() -> int:
        return len(instances_of(Delivery))

    worker.run_once()
    gc.collect()
    gc.disable()
    before = deliveries()  # collect garbage from other tests
    try:
        for _ in range(5):
            for fields in (entry(), entry("bad"), *(entry() for _ in range(8))):
                transport.add(TOPIC, fields)
            while worker.run_once():
                pass
        worker.run_once()
        assert deliveries() - before < 20
    finally:
        gc.enable()
        worker.close()


@pytest.mark.long
def test_repeated_failure_logs_are_rate_limited(
    start: Callable[..., Worker], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Failures are logged three times, then once per minute; every dead letter is logged. The first has a traceback."""
    monkeypatch.setattr(repeats, "SECONDS", 0.0)

    def call(event: Envelope, _session: Session) -> None:
        raise (Reject if event.type == "refused" else ConnectionRefusedError)(f"connection refused, {event.id}")

    consumer = fails(call, Retry(first_seconds=600))
    consumer.on("refused")(call)
    transport = MemoryTransport()
    dying = [entry("refused") for _ in range(20)]
    for fields in [entry("bad") for _ in range(50)] + dying:
        transport.add(TOPIC, fields)
    worker, outcomes = start(consumer, transport), Counter[Outcome]()
    while outcomes.total() < 70:
        outcomes += worker.run_once()
    worker.run_once()

    error_records = [record for record in caplog.records if record.levelno >= logging.ERROR]
    failed = [record for record in error_records if record.action == "handler_failed"]  # type: ignore[attr-defined]
    dead = [record for record in error_records if record.action == "dead_letter"]  # type: ignore[attr-defined]
    assert len(error_records) == len(failed) + len(dead)
    more = [getattr(record, "more", 0) for record in failed]
    assert (more[:3], sum(more)) == ([0, 0, 0], 47)
    assert len(failed) < 10  # at most one per iteration
    line = shown("docs/operations/monitoring.md", "more").partition(": ")[2].partition("0197")[0]
    line = line.replace("812 more times", "1 more time" if more[-1] == 1 else f"{more[-1]} more times")
    assert failed[-1].getMessage().startswith(line.replace("payment.received", "bad"))
    assert [record.event_id for record in dead] == [fields[b"id"].decode() for fields in dying]  # type: ignore[attr-defined]
    assert [record for record in error_records if record.exc_info] == [failed[0], dead[0]]
    assert not [record for record in error_records if "\n" in record.getMessage()]


def test_successful_retry_applies_the_event_once(database: Database, engine: sqlalchemy.Engine) -> None:
    handler = FailingHandler(ValueError("no"))
    processor = Processor(fails(handler), engine)
    batch = deliveries(entry("bad"))
    assert processor.process(batch) == [RETRY]
    assert processor.process(batch) == [DUPLICATE]  # redelivered while its retry is pending
    handler.error = None
    assert again(processor, database) == [APPLIED]
    assert processor.process(batch) == [DUPLICATE]
    assert (database.effects, database.processed, database.waiting) == (1, {"applied": 1}, {})


@dataclass(frozen=True)
class CustomReject(Reject):
    """An application error whose attributes cannot be set."""

    why: str


@pytest.mark.parametrize("timeout_seconds", [None, 30])
def test_frozen_exception_is_reported_unchanged(
    timeout_seconds: float | None, database: Database, engine: sqlalchemy.Engine
) -> None:
    processor = Processor(fails(FailingHandler(CustomReject("no")), timeout_seconds=timeout_seconds), engine)
    assert processor.process(deliveries(entry(), entry("bad"), entry())) == [APPLIED, DEAD, APPLIED]
    assert database.one("SELECT reason, error_class FROM public.dead_letters") == ("rejected", "CustomReject")
    assert database.effects == 2


@pytest.mark.parametrize("error", [Reject("never"), KeyError("key"), LookupError("key")], ids=repr)
def test_rejected_event_is_dead_lettered_immediately(
    error: Exception, database: Database, engine: sqlalchemy.Engine
) -> None:
    retry = Retry(reject_on=(LookupError,))
    assert Processor(fails(FailingHandler(error), retry), engine).process(deliveries(entry("bad"), entry())) == [
        DEAD,
        APPLIED,
    ]
    assert database.one("SELECT reason, error_class, attempts FROM public.dead_letters") == (
        "rejected", type(error).__name__, 1,
    )  # fmt: skip
    assert database.effects == 1


def raises(state: str) -> Callable[[Envelope, Session], None]:
    def handler(event: Envelope, session: Session) -> None:
        session.execute(text(f"DO $$ BEGIN RAISE 'no' USING ERRCODE = '{state}'; END $$"))

    return handler


@pytest.mark.long
@pytest.mark.parametrize(
    "handler",
    [raises("40001"), raises("40P01"), raises("55P03"), raises("53200"), FailingHandler(ConnectionError("away"))],
    ids=["serialization", "deadlock", "lock", "memory", "retry_on"],
)
def test_transient_errors_are_not_counted(handler: Any, database: Database, engine: sqlalchemy.Engine) -> None:
    retry = Retry(attempts=1, retry_on=(ConnectionError,), reject_on=(OSError,))
    processor = Processor(fails(handler, retry), engine)
    assert processor.process(deliveries(entry(), entry("bad"), entry())) == [APPLIED, RETRY, APPLIED]
    for tries in range(2, 5):
        assert again(processor, database) == [RETRY]
        assert failing(database) == ("failed", 0, tries, 0)
    assert database.effects == 2


def test_consumer_policy_is_the_default(database: Database, engine: sqlalchemy.Engine) -> None:
    consumer = Consumer("ledger", topics=[TOPIC], retry=Retry(attempts=1))
    consumer.on("bad")(FailingHandler(ValueError("no")))
    consumer.on("worse", retry=Retry(attempts=2))(FailingHandler(ValueError("no")))
    assert Processor(consumer, engine).process(deliveries(entry("bad"), entry("worse"))) == [DEAD, RETRY]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"attempts": 0}, "attempts must be"),
        ({"attempts": True}, "attempts must be"),
        ({"attempts": 2.0}, "attempts must be"),
        ({"first_seconds": 0}, "first_seconds must be"),
        ({"longest_seconds": 86_401}, "longest_seconds must be"),
        ({"first_seconds": float("nan")}, "first_seconds must be"),
        ({"first_seconds": "1"}, "first_seconds must be"),
        ({"first_seconds": 9, "longest_seconds": 8}, "longer than longest_seconds"),
        ({"reject_on": ValueError}, "reject_on must be a tuple"),
        ({"retry_on": (ValueError("x"),)}, "retry_on must be a tuple"),
    ],
)
def test_invalid_policy_is_rejected(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingsError, match=message):
        Retry(**arguments)
    with pytest.raises(SettingsError, match="retry must be a Retry"):
        wallet().on("bad", retry=3)  # type: ignore[arg-type]


@pytest.mark.long
def test_backoff_doubles_on_the_database_clock(database: Database, engine: sqlalchemy.Engine) -> None:
    retry = Retry(attempts=100, first_seconds=10, longest_seconds=60)
    processor = Processor(fails(FailingHandler(ValueError()), retry), engine)
    processor.process(deliveries(entry("bad")))
    pauses = []
    for _ in range(6):
        pauses.append(
            float(
                database.one("SELECT extract(epoch FROM next_attempt_at - last_failed_at) FROM public.message_failures")
            )
        )
        again(processor, database)
    for pause, longest in zip(pauses, [10, 20, 40, 60, 60, 60], strict=True):
        assert longest * 0.75 <= pause <= longest + 0.1


@pytest.mark.long
def test_jitter_spreads_retries(database: Database, engine: sqlalchemy.Engine) -> None:
    processor = Processor(fails(FailingHandler(ValueError()), Retry(attempts=100, first_seconds=100)), engine)
    assert processor.process(deliveries(*(entry("bad") for _ in range(20)))) == [RETRY] * 20
    due = [when for (when,) in database.connection.execute("SELECT next_attempt_at FROM public.message_failures")]
    assert len({round(when.timestamp(), 2) for when in due}) > 15
    assert max(due) - min(due) > timedelta(seconds=10), "retries must spread over the 25 s jitter range"


@pytest.mark.long
def test_retry_runs_once_when_due_across_processes(database: Database, start: Callable[..., Worker]) -> None:
    transport = MemoryTransport()
    started: list[float] = []

    def handler(event: Envelope, session: Session) -> None:
        started.append(time.monotonic())
        raise ValueError

    transport.add(TOPIC, entry("bad"))
    consumer = fails(handler, Retry(attempts=4, first_seconds=0.4, longest_seconds=0.4))
    workers = [start(consumer, transport) for _ in range(4)]

    def dead() -> bool:
        for worker in workers:
            worker.run_once()
        return database.dead == ["attempts"]

    eventually(dead)
    assert len(started) == 4
    assert all(later - earlier >= 0.3 for earlier, later in itertools.pairwise(started))


@pytest.mark.long
def test_retries_do_not_need_redis(database: Database, start: Callable[..., Worker]) -> None:
    transport = MemoryTransport()
    handler = FailingHandler(ValueError())
    transport.add(TOPIC, entry("bad"))
    worker = start(fails(handler), transport)
    assert worker.run_once() == {RETRY: 1}
    assert transport.pending("ledger", TOPIC) == 0
    transport.flush()
    handler.error = None
    eventually(lambda: worker.run_once() == {APPLIED: 1})
    assert (database.effects, database.waiting) == (1, {})


def test_expired_lease_changes_nothing(database: Database, engine: sqlalchemy.Engine) -> None:
    """A process stalls before its transaction while another runs the event."""
    handler = FailingHandler(ValueError())
    processor, other = (Processor(fails(handler), engine) for _ in range(2))
    processor.process(deliveries(entry("bad")))
    database.let_go()
    late, _ = processor.gateway.lease(0, 10)
    handler.error = None
    (leased,) = other.gateway.lease(60, 10)[0]
    assert leased.starts == 2
    assert processor.process(late) == [DUPLICATE]
    assert other.process([leased]) == [APPLIED]
    assert processor.process(late) == [DUPLICATE]
    assert (database.effects, database.waiting) == (1, {})


@pytest.mark.parametrize("style", ["German", "SQL, DMY", "Postgres"])
def test_retries_work_with_any_datestyle(style: str, database: Database, database_url: str) -> None:
    """psycopg parses text timestamps only in the ISO DateStyle."""
    database.connection.execute(
        sql.SQL("ALTER DATABASE {} SET datestyle = {}").format(
            sql.Identifier(database.connection.info.dbname), sql.Literal(style)
        )
    )
    engine = connections.engine(database_url, "another style")
    processor = Processor(fails(FailingHandler(ValueError()), Retry(first_seconds=600)), engine)
    assert processor.process(deliveries(entry("bad"))) == [RETRY]
    assert again(processor, database) == [RETRY]
    engine.dispose()


def test_large_events_are_leased_in_small_batches(
    database: Database, engine: sqlalchemy.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.ledger.retries.LEASED_BYTES", 128 << 10)
    processor = Processor(fails(FailingHandler(ValueError())), engine)
    large = [entry("bad", {"amount": base64.b64encode(os.urandom(48 << 10)).decode()}) for _ in range(5)]  # 64 KiB
    assert processor.process(deliveries(*large)) == [RETRY] * 5
    database.let_go()
    leased = [processor.gateway.lease(60, 500)[0] for _ in range(3)]
    assert list(map(len, leased)) == [2, 2, 1]
    assert len({row.id for some in leased for row in some}) == 5


def test_released_retry_is_unchanged(database: Database, engine: sqlalchemy.Engine) -> None:
    processor = Processor(fails(FailingHandler(ValueError()), Retry(first_seconds=3600, longest_seconds=3600)), engine)
    processor.process(deliveries(entry("bad")))
    assert processor.gateway.lease(60, 10) == ([], pytest.approx(3600, rel=0.3))  # the delay has jitter
    database.let_go()
    leased, _ = processor.gateway.lease(60, 10)
    assert failing(database) == ("failed", 1, 1, 1)
    processor.gateway.release(leased)
    assert failing(database) == ("failed", 1, 1, 0)
    assert processor.gateway.lease(60, 10)[0] != []


def test_lost_commit_reply_during_a_retry(
    database: Database, engine: sqlalchemy.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reply to COMMIT is lost. The ledger determines which events still need to run."""
    handler = FailingHandler(ValueError())
    processor = Processor(fails(handler), engine)
    processor.process(deliveries(entry("bad"), entry("bad", subject="B")))
    handler.error = None
    database.let_go()
    leased, _ = processor.gateway.lease(60, 10)
    send = Psycopg.send
    lost = []

    def commits_and_is_lost(driver, *statements):
        rows = send(driver, *statements)
        if not lost and any(each.startswith("COMMIT") for each in statements):
            lost.append(driver)
            driver.native.close()
            raise psycopg.OperationalError("gone")
        return rows

    monkeypatch.setattr(Psycopg, "send", commits_and_is_lost)
    assert processor.process(leased) == [APPLIED, APPLIED]
    assert lost
    assert (database.effects, database.waiting, database.processed) == (2, {}, {"applied": 2})
