"""Batch handlers, and limits on mass failures."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Reject, Retry
from consumer.processing.processor import Processor
from consumer.worker import Worker
from outbox.errors import SettingsError
from tests.consumer.processing.outcomes.retries import (
    APPLIED,
    DEAD,
    DUPLICATE,
    RETRY,
    STALE,
    FailingHandler,
    failing,
    fails,
)
from tests.consumer.processing.outcomes.retries import start as start
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually, run_steps
from tests.support.wallet import (
    SOON,
    TOPIC,
    Database,
    Fields,
    again,
    deliveries,
    entry,
    rename,
    wallet,
)


class BatchHandler:
    """A batch handler that records its calls and fails if an amount is invalid."""

    def __init__(self) -> None:
        self.calls: list[int] = []

    def __call__(self, events: Sequence[Envelope], session: Session) -> None:
        self.calls.append(len(events))
        session.execute(
            text("INSERT INTO public.effects SELECT 'ledger', unnest(CAST(:ids AS uuid[])), 1"),
            {"ids": [event.id for event in events]},
        )
        if any(event.payload.get("bad") for event in events):
            raise ValueError("one of them")


def batches(handler: Any, **options: Any) -> Consumer:
    consumer = wallet()
    consumer.on_batch("many", **options)(handler)
    return consumer


@pytest.mark.long
def test_batch_handler_receives_all_events_in_one_call(database: Database, engine: sqlalchemy.Engine) -> None:
    handler = BatchHandler()
    some = [entry("many", subject=f"{n % 7}") for n in range(40)]
    outcomes = Processor(batches(handler), engine).process(deliveries(*some, entry(), some[0]))
    assert outcomes == [APPLIED] * 41 + [DUPLICATE]
    assert handler.calls == [40]
    assert database.effects == 41


@pytest.mark.long
def test_only_failing_events_of_a_batch_are_retried(database: Database, engine: sqlalchemy.Engine) -> None:
    handler = BatchHandler()
    bad = {3, 17, 18}
    some = [entry("many", {"bad": n in bad}) for n in range(64)]
    processor = Processor(batches(handler, retry=Retry(attempts=2)), engine)
    assert processor.process(deliveries(*some)) == [RETRY if n in bad else APPLIED for n in range(64)]
    assert database.effects == 61
    assert len(handler.calls) < 35
    assert again(processor, database) == [DEAD] * 3
    assert (database.effects, database.dead) == (61, ["attempts"] * 3)


def test_latest_batch_contains_the_newest_event_of_each_key(database: Database, engine: sqlalchemy.Engine) -> None:
    calls: list[list[tuple[str | None, int | None]]] = []
    broken = True

    def handler(events: Sequence[Envelope], session: Session) -> None:
        calls.append([(event.key, event.version) for event in events])
        for event in events:
            rename(event, session)
            if event.version == 9 and broken:
                raise ValueError("not this one")

    consumer = Consumer("ledger", topics=[TOPIC], retry=SOON)
    consumer.on_batch("renamed", order=Order.LATEST)(handler)
    processor = Processor(consumer, engine)

    def named(version: int, key: str) -> Fields:
        return entry("renamed", {"name": f"{key}{version}"}, version=version, subject=key)

    first_a, late_a, late_b = named(3, "A"), named(8, "A"), named(1, "B")
    batch = deliveries(first_a, named(9, "A"), late_a, named(2, "B"), late_b)
    assert processor.process(batch) == [STALE, RETRY, APPLIED, APPLIED, STALE]
    assert calls[0] == [("A", 9), ("B", 2)]
    assert dict(database.all("SELECT id, name FROM public.accounts")) == {"A": "A8", "B": "B2"}
    broken = False
    assert again(processor, database) == [APPLIED]
    assert dict(database.all("SELECT id, name FROM public.accounts")) == {"A": "A9", "B": "B2"}


def test_batch_handler_rejects_order_next() -> None:
    with pytest.raises(SettingsError, match=r"on_batch does not support Order.NEXT"):
        wallet().on_batch("many", order=Order.NEXT)


@pytest.mark.long
def test_each_event_has_its_own_transaction_and_failures_run_once(
    database: Database, engine: sqlalchemy.Engine
) -> None:
    handler = FailingHandler(ValueError())
    consumer = fails(handler)
    batch = deliveries(*(entry("bad" if n % 50 == 7 else "credited", subject=f"{n:03d}") for n in range(200)))
    outcomes = Processor(consumer, engine).process(batch)
    assert [outcome for outcome in outcomes if outcome is not APPLIED] == [RETRY] * 4
    assert database.one("SELECT count(DISTINCT xmin::text) FROM public.processed_messages") == 200
    assert len(handler.started) == 4


def test_failed_handler_does_not_leak_loaded_objects(database: Database, engine: sqlalchemy.Engine) -> None:
    from tests.support.wallet import Name

    def handler(event: Envelope, session: Session) -> None:
        session.add(Name(name=event.payload["name"]))
        if event.payload["name"] == "bad":
            session.flush()
            raise ValueError

    consumer = fails(handler)
    batch = deliveries(*(entry("bad", {"name": name}, subject=name) for name in ("a", "bad", "c")))
    assert Processor(consumer, engine).process(batch) == [APPLIED, RETRY, APPLIED]
    assert database.all("SELECT name FROM public.names ORDER BY name") == ["a", "c"]


@pytest.mark.long
def test_deferred_constraint_is_checked_at_commit(database: Database, engine: sqlalchemy.Engine) -> None:
    database.connection.execute(
        "CREATE TABLE public.late (n int UNIQUE DEFERRABLE INITIALLY DEFERRED); INSERT INTO public.late VALUES (1)"
    )
    consumer = fails(
        lambda event, session: session.execute(text("INSERT INTO public.late VALUES (1)")), Retry(attempts=2)
    )
    processor = Processor(consumer, engine)
    assert processor.process(deliveries(entry(), entry("bad"), entry())) == [APPLIED, RETRY, APPLIED]
    assert failing(database) == ("failed", 1, 1, 0)
    assert again(processor, database) == [DEAD]
    assert (database.effects, database.dead) == (2, ["attempts"])


def pause_reasons(caplog: pytest.LogCaptureFixture) -> list[str | None]:
    """Return the reason of each logged pause, or None for a resumption."""
    return [vars(record)["reason"] for record in caplog.records if getattr(record, "action", "") == "paused"]


@pytest.mark.long
def test_dead_letter_limit_pauses_the_consumer(
    database: Database, start: Callable[..., Worker], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.worker.pausing.limits.LIMITS_SECONDS", 0.05)
    transport = MemoryTransport()
    for _ in range(20):
        transport.add(TOPIC, entry("bad"))
    transport.add(TOPIC, entry())
    worker = start(fails(FailingHandler(Reject("no"))), transport, dead_letter_limit=5, batch_size=2)
    run_steps(worker, 20)
    assert 5 <= len(database.dead) <= 6
    assert (database.effects, transport.pending("ledger", TOPIC)) == (0, 0)
    assert pause_reasons(caplog) == ["dead_letters"]
    assert "CONSUMER_DEAD_LETTER_LIMIT" in caplog.text
    while database.dead:  # an operator handles them
        database.connection.execute("DELETE FROM public.dead_letters")
        run_steps(worker, 8)
    eventually(lambda: worker.run_once() is not None and database.effects == 1)
    assert None in pause_reasons(caplog)


@pytest.mark.long
def test_dead_letter_limit_ignores_old_rows(
    database: Database, start: Callable[..., Worker], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.worker.pausing.limits.LIMITS_SECONDS", 0.05)
    transport = MemoryTransport()
    for kind in ("bad", "bad", "credited"):
        transport.add(TOPIC, entry(kind))
    worker = start(
        fails(FailingHandler(Reject("no"))), transport, dead_letter_limit=2, dead_letter_window_seconds=30, batch_size=2
    )
    for _ in range(5):
        worker.run_once()
    assert (len(database.dead), database.effects) == (2, 0)
    database.connection.execute("UPDATE public.dead_letters SET created_at = now() - interval '31 s'")
    eventually(lambda: worker.run_once() is not None and database.effects == 1)


@pytest.mark.long
def test_retry_backlog_pauses_reading(
    database: Database, start: Callable[..., Worker], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.worker.fetching.retries._LEASE_SECONDS", 0.0)
    monkeypatch.setattr("consumer.worker.pausing.limits.LIMITS_SECONDS", 0.05)
    transport = MemoryTransport()
    handler = FailingHandler(ValueError())
    for _ in range(30):
        transport.add(TOPIC, entry("bad"))
    retry = Retry(attempts=1000, first_seconds=0.5, longest_seconds=0.5)
    worker = start(fails(handler, retry), transport, max_waiting=4, batch_size=2)
    for _ in range(12):
        worker.run_once()
    assert 4 <= database.waiting["failed"] <= 6
    assert pause_reasons(caplog) == ["waiting"]
    assert "CONSUMER_MAX_WAITING" in caplog.text
    handler.error = None
    eventually(lambda: worker.run_once() is not None and database.effects == 30)
    assert database.waiting == {}
