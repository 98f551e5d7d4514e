"""Events parked for a missing handler or a version gap."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Reject, Retry
from consumer.ledger import Ledger, Operations, Selection
from consumer.operations.dead_letters import choose, requeue
from consumer.processing.failures.policy import ProcessingLimits
from consumer.processing.processor import Processor
from consumer.worker import Worker
from tests.consumer.processing.outcomes.retries import (
    APPLIED,
    DEAD,
    IGNORED,
    PARKED,
    RETRY,
    STALE,
    FailingHandler,
    fails,
)
from tests.consumer.processing.outcomes.retries import start as start
from tests.support import loop_clock
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually
from tests.support.wallet import (
    SOON,
    TOPIC,
    Database,
    Fields,
    again,
    credit,
    deliveries,
    entry,
    wallet,
)


@pytest.mark.long
def test_unknown_type_is_parked_until_a_deploy(database: Database, start: Callable[..., Worker]) -> None:
    """The old version of a service parks type B; the new one handles it if deployed in time."""
    transport = MemoryTransport()
    unknown = entry("B")
    for fields in (entry(), unknown, entry()):
        transport.add(TOPIC, fields)
    old = start(wallet(), transport)
    assert old.run_once() == {APPLIED: 2, PARKED: 1}
    for _ in range(5):
        assert old.run_once() == {}
    assert (database.waiting, database.dead) == ({"no_handler": 1}, [])
    newer = wallet()
    newer.on("B")(credit)
    new = start(newer, transport)
    eventually(lambda: new.run_once() == {APPLIED: 1})
    assert (database.effects, database.waiting, database.dead) == (3, {}, [])


@pytest.mark.long
def test_unknown_type_is_dead_lettered_after_the_grace_period(database: Database, start: Callable[..., Worker]) -> None:
    transport = MemoryTransport()
    unknown = entry("B")
    for fields in (entry(), unknown, entry()):
        transport.add(TOPIC, fields)
    worker = start(wallet(), transport, no_handler_seconds=1.2)
    began = time.monotonic()
    eventually(lambda: worker.run_once() is not None and database.dead == ["no_handler"])
    assert time.monotonic() - began >= 1.2
    assert (database.effects, database.processed) == (2, {"applied": 2, "dead": 1})
    kept = database.one("SELECT fields FROM public.dead_letters")
    assert dict(zip(kept[::2], kept[1::2], strict=True)) == unknown


@pytest.mark.long
def test_unknown_type_is_logged_once(
    database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consumer.processing.failures.reporting._MAX_UNKNOWN_TYPES", 10)
    processor = Processor(wallet(), engine)
    assert processor.process(deliveries(entry("B"), entry(), entry("B"), entry("C"))) == [
        PARKED,
        APPLIED,
        PARKED,
        PARKED,
    ]
    processor.process(deliveries(entry("B"), first=5))
    first, second = [record.getMessage() for record in caplog.records if getattr(record, "action", "") == "no_handler"]
    assert "'B'" in first
    assert "import" in first
    assert "'C'" in second
    processor.process(deliveries(*(entry(f"type {n}") for n in range(10)), first=7))  # arbitrary types
    caplog.clear()
    processor.process(deliveries(entry("D"), first=6))
    assert not caplog.records


@pytest.mark.long
def test_ignoring_a_type_releases_its_parked_events(database, engine, start):
    assert Processor(wallet(), engine).process(deliveries(entry("B"))) == [PARKED]
    newer = wallet()
    newer.ignore("B")
    assert eventually(start(newer, MemoryTransport()).run_once) == {IGNORED: 1}
    assert database.waiting == {}


class SequenceHandler:
    """Records each key's versions in the order applied, and fails for the configured versions."""

    def __init__(self) -> None:
        self.bad: set[int | None] = set()

    def __call__(self, event: Envelope, session: Session) -> None:
        session.execute(
            text("INSERT INTO public.effects VALUES ('ledger', :id, :version)"),
            {"id": event.id, "version": event.version},
        )
        if event.version in self.bad:
            raise ValueError("not now")


def sequence(handler: Any, retry: Retry = SOON, **options: Any) -> Consumer:
    consumer = Consumer("ledger", topics=[TOPIC, "others"], retry=retry)
    consumer.on("opened", order=Order.NEXT)(handler)
    consumer.on("closed", order=Order.NEXT)(handler)
    return consumer


def step(version: int, kind: str = "opened", key: str = "A") -> Fields:
    return entry(kind, version=version, subject=key)


def applied(database: Database) -> list[int]:
    return [int(n) for n in database.all("SELECT amount FROM public.effects ORDER BY ctid")]


@pytest.mark.long
def test_next_orders_versions_across_event_types(database: Database, engine: sqlalchemy.Engine) -> None:
    processor = Processor(sequence(SequenceHandler()), engine)
    batch = deliveries(step(2, "closed"), step(4, "closed"), step(1), step(1, key="B"))
    assert processor.process(batch) == [PARKED, PARKED, APPLIED, APPLIED]
    assert processor.process(processor.gateway.lease(60, 10)[0]) == [APPLIED]  # version 1 woke version 2
    assert database.waiting == {"gap": 1}
    assert processor.gateway.lease(60, 10)[0] == []
    assert processor.process(deliveries(step(3), first=9)) == [APPLIED]
    assert processor.process(processor.gateway.lease(60, 10)[0]) == [APPLIED]
    assert [n for n in applied(database) if n > 1] == [2, 3, 4]
    assert processor.process(deliveries(step(4), first=10)) == [DEAD]  # another event with a used version
    assert processor.process(deliveries(step(2), first=1, stream="others")) == [
        PARKED
    ]  # another topic, another sequence


@pytest.mark.long
def test_next_wakes_only_consecutive_versions(database: Database, engine: sqlalchemy.Engine) -> None:
    processor = Processor(sequence(SequenceHandler()), engine)
    early = [2, 3, 4, 6, 7]
    assert processor.process(deliveries(*(step(n) for n in early))) == [PARKED] * 5
    assert processor.process(deliveries(step(1), first=20)) == [APPLIED]
    woken, _ = processor.gateway.lease(60, 100)
    assert processor.process(woken) == [APPLIED] * 3
    assert processor.gateway.lease(60, 100)[0] == []
    assert processor.process(deliveries(step(5), first=21)) == [APPLIED]
    assert processor.process(processor.gateway.lease(60, 100)[0]) == [APPLIED] * 2
    assert applied(database) == [1, 2, 3, 4, 5, 6, 7]


def test_next_waits_for_a_failing_version(database: Database, engine: sqlalchemy.Engine) -> None:
    handler = SequenceHandler()
    handler.bad = {2}
    processor = Processor(sequence(handler), engine)
    assert processor.process(deliveries(*(step(n) for n in (1, 2, 3)))) == [APPLIED, RETRY, PARKED]
    assert database.waiting == {"failed": 1, "gap": 1}
    handler.bad = set()
    assert again(processor, database) in ([APPLIED, APPLIED], [APPLIED, PARKED, APPLIED])
    assert applied(database) == [1, 2, 3]
    assert database.waiting == {}


@pytest.mark.long
def test_a_gap_that_does_not_close_ends_in_dead_letters(database: Database, engine: sqlalchemy.Engine) -> None:
    processor = Processor(sequence(SequenceHandler()), engine, limits=ProcessingLimits(gap_seconds=0.2))
    assert processor.process(deliveries(step(1), step(3))) == [APPLIED, PARKED]
    leased = eventually(lambda: processor.gateway.lease(60, 10)[0])
    assert processor.process(leased) == [DEAD]
    assert (database.dead, database.waiting) == (["gap"], {})
    assert applied(database) == [1]


def test_parking_again_keeps_the_gap_deadline(database: Database, engine: sqlalchemy.Engine) -> None:
    """An event that is woken and parked again keeps its original deadline."""
    processor = Processor(sequence(SequenceHandler()), engine, limits=ProcessingLimits(gap_seconds=600))
    assert processor.process(deliveries(step(9))) == [PARKED]
    before = database.one("SELECT give_up_at, next_attempt_at FROM public.message_failures")
    assert again(processor, database) == [PARKED]
    assert database.one("SELECT give_up_at, next_attempt_at FROM public.message_failures") == (before[0], before[0])


def test_operator_can_skip_a_gap(database: Database, engine: sqlalchemy.Engine) -> None:
    processor = Processor(sequence(SequenceHandler()), engine)
    assert processor.process(deliveries(step(1), step(5), step(6))) == [APPLIED, PARKED, PARKED]
    database.connection.execute(
        "UPDATE public.message_failures SET past_gap = true, next_attempt_at = now() WHERE version = 5"
    )
    assert processor.process(processor.gateway.lease(60, 10)[0]) == [APPLIED]
    assert processor.process(processor.gateway.lease(60, 10)[0]) == [APPLIED]
    assert applied(database) == [1, 5, 6]


def test_idle_sequence_survives_retention(database: Database, engine: sqlalchemy.Engine) -> None:
    """Purging an applied version would create a gap. Keys with no applied version can be purged."""
    processor = Processor(sequence(SequenceHandler()), engine)
    assert processor.process(deliveries(step(1), step(2), step(7, key="B"))) == [APPLIED, APPLIED, PARKED]
    database.connection.execute("DELETE FROM public.message_failures")  # remove B's parked event
    later = datetime.now(UTC) + timedelta(days=1)
    Ledger("ledger").cleanup.delete_expired(database.connection, later, 100)
    assert database.all("SELECT key FROM public.entity_versions") == ["A"]
    assert processor.process(deliveries(step(3, "closed"), first=9)) == [APPLIED]


@pytest.mark.long
def test_old_dead_letter_does_not_overwrite_a_newer_version(database: Database, engine: sqlalchemy.Engine) -> None:
    """A key's version is retained while the key has dead letters."""
    handler = FailingHandler(Reject("no"))
    processor = Processor(fails(handler, order=Order.LATEST), engine)
    assert processor.process(deliveries(entry("bad", version=1, subject="A"))) == [DEAD]
    handler.error = None
    newer = [entry("bad", version=2, subject=key) for key in "AB"]
    assert processor.process(deliveries(*newer, first=5)) == [APPLIED, APPLIED]
    later = datetime.now(UTC) + timedelta(days=1)
    Ledger("ledger").cleanup.delete_expired(database.connection, later, 100)
    assert database.all("SELECT key FROM public.entity_versions") == ["A"]
    (number,) = database.all("SELECT id FROM public.dead_letters")
    operations = Operations("ledger")
    steps = requeue(
        database.connection, operations, choose(database.connection, operations, Selection(numbers=(number,)))
    )
    assert [step.done for step in steps] == [1]
    Ledger("ledger").cleanup.delete_expired(database.connection, later, 100)
    assert processor.process(processor.gateway.lease(60, 10)[0]) == [STALE]


@pytest.mark.parametrize(("fields", "reason"), [
    ({"version": None}, "no_version"), ({"subject": None, "version": 1}, "no_key"), ({"version": 0}, "no_version"),
])  # fmt: skip
def test_next_needs_a_key_and_a_version(
    fields: dict[str, Any], reason: str, database: Database, engine: sqlalchemy.Engine
) -> None:
    assert Processor(sequence(SequenceHandler()), engine).process(deliveries(entry("opened", **fields))) == [DEAD]
    assert database.dead == [reason]


@pytest.mark.long
def test_concurrent_processes_leave_no_version_parked(
    database: Database, database_url: str, start: Callable[..., Worker]
) -> None:
    """Parking an early version and closing the gap are serialized, so no event stays parked."""
    transport = MemoryTransport()
    for n in (2, 1, 4, 3, 6, 5, 8, 7, 10, 9):
        for key in "ABC":
            transport.add(TOPIC, step(n, key=key))
    # A delivery whose lock wait times out runs again only when its claim expires.
    workers = [start(sequence(SequenceHandler()), transport, batch_size=2, claim_seconds=5) for _ in range(3)]
    loop_clock.resume()  # the threads step the workers freely
    stop = threading.Event()

    def run(worker: Worker) -> None:
        while not stop.is_set():
            worker.run_once()

    threads = [threading.Thread(target=run, args=(worker,)) for worker in workers]
    for thread in threads:
        thread.start()
    try:
        eventually(lambda: database.effects == 30)
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert database.waiting == {}
    assert set(database.all("SELECT version FROM public.entity_versions")) == {10}
