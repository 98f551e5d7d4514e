"""Delivery outcomes on PostgreSQL. A `MemoryTransport` lets each test control the contents of each batch."""

from __future__ import annotations

import threading
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker import Worker
from outbox.envelope import uuid7
from outbox.postgres import connections
from outbox.transport import Delivery
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually
from tests.support.wallet import (
    APPLIED,
    DEAD,
    DUPLICATE,
    IGNORED,
    PARKED,
    RETRY,
    SOON,
    STALE,
    TOPIC,
    Database,
    Fields,
    again,
    credit,
    deliveries,
    drain,
    entry,
    rename,
    wallet,
)


def test_each_delivery_has_one_outcome(database: Database, engine: sqlalchemy.Engine) -> None:
    once, earlier = uuid7(), uuid7()
    batch = deliveries(
        entry(id=once),
        entry(id=once),  # published twice, in one batch
        entry("noise"),
        entry("shipped"),  # unknown type
        entry("renamed", {"name": "B"}, version=2),
        entry("renamed", {"name": "A"}, version=1, id=earlier),
        entry("renamed", {"name": "C"}),
        entry("renamed", {"name": "C"}, version=3, subject=None),
        entry(data=b"{"),
    )
    processor = Processor(wallet(), engine)
    outcomes = [APPLIED, DUPLICATE, IGNORED, PARKED, APPLIED, STALE, DEAD, DEAD, DEAD]
    assert processor.process(batch) == outcomes
    assert database.effects == 1
    assert database.processed == {"applied": 2, "stale": 1, "dead": 2, "waiting": 1}
    assert database.waiting == {"no_handler": 1}
    assert sorted(database.dead) == ["no_key", "no_version", "undecodable"]

    once_more = [DUPLICATE, DUPLICATE, IGNORED, *[DUPLICATE] * 5, DEAD]
    assert processor.process(batch) == once_more
    assert database.effects == 1
    assert database.one("SELECT name FROM public.accounts") == "B"
    assert len(database.dead) == 3  # the undecodable one is dead-lettered once


def test_stopping_leaves_no_trace_of_unstarted_events(database: Database, engine: sqlalchemy.Engine) -> None:
    once, late_a, late_b = uuid7(), uuid7(), uuid7()
    batch = deliveries(
        entry(id=once),
        entry("renamed", {"name": "B"}, version=2),
        entry("renamed", {"name": "A"}, version=1, id=late_a),
        entry("renamed", {"name": "D"}, subject="B", version=2),
        entry("renamed", {"name": "C"}, subject="B", version=1, id=late_b),
        entry(id=once),
        entry("noise"),
        entry(data=b"{"),
    )
    processor, left = Processor(wallet(), engine), [None] * 6
    assert processor.process(batch, lambda: True) == [*left, IGNORED, None]
    assert database.processed == {}
    calls = iter([False, False])
    assert processor.process(batch, lambda: next(calls, True)) == [APPLIED, APPLIED, *left[2:], IGNORED, None]
    assert database.processed == {"applied": 2}
    assert database.all("SELECT key, version FROM public.entity_versions WHERE version > 0") == [("A", 2)]
    assert processor.process(batch[:5]) == [DUPLICATE, DUPLICATE, STALE, APPLIED, STALE]
    assert database.all("SELECT name FROM public.accounts ORDER BY id") == ["B", "D"]


def test_stopping_leaves_retries_scheduled(database: Database, engine: sqlalchemy.Engine) -> None:
    """This also applies to batch handlers."""
    failing = True
    consumer = Consumer("ledger", topics=[TOPIC])

    @consumer.on_batch("credited")
    def credit_all(events: Sequence[Envelope], session: Session) -> None:
        if failing:
            raise RuntimeError("not yet")
        for event in events:
            credit(event, session)

    processor = Processor(consumer, engine)
    assert processor.process(deliveries(entry(), entry()), lambda: True) == [None, None]
    assert processor.process(deliveries(entry(), entry())) == [RETRY, RETRY]
    failing = False
    database.connection.execute("UPDATE public.message_failures SET next_attempt_at = now()")
    for _ in range(3):
        due, _ = processor.gateway.lease(60, 10)
        assert [row.starts for row in due] == [1, 1]
        assert processor.process(due, lambda: True) == [None, None]
        assert database.processed == {"waiting": 2}
        processor.gateway.release(due)
    assert processor.process(processor.gateway.lease(60, 10)[0]) == [APPLIED, APPLIED]
    assert database.processed == {"applied": 2}
    assert database.one("SELECT count(*) FROM public.message_failures") == 0


@pytest.mark.core
def test_event_is_applied_once_per_consumer_name(database: Database, engine: sqlalchemy.Engine) -> None:
    batch = deliveries(entry(), entry())
    assert Processor(wallet(), engine).process(batch) == [APPLIED, APPLIED]
    assert Processor(wallet(name="mailer"), engine).process(batch) == [APPLIED, APPLIED]
    assert Processor(wallet(name="mailer"), engine).process(batch) == [DUPLICATE, DUPLICATE]


@pytest.mark.long
def test_events_of_unknown_types_wait_for_a_handler(database: Database, start: Callable[..., Worker]) -> None:
    transport = MemoryTransport()
    transport.add(TOPIC, entry("debited"))
    transport.add(TOPIC, entry())
    worker = start(wallet(), transport)
    assert worker.run_once() == {PARKED: 1, APPLIED: 1}
    assert transport.pending("ledger", TOPIC) == 0
    assert database.processed == {"applied": 1, "waiting": 1}

    newer = wallet()
    newer.on("debited")(credit)
    assert drain(start(newer, transport), transport, deliveries=1) == {APPLIED: 1}
    assert database.effects == 2


class AckRecordingTransport(MemoryTransport):
    """Records the committed database state at each acknowledgement."""

    def __init__(self, database: Database) -> None:
        super().__init__()
        self.seen: list[tuple[int, int, int]] = []
        self._database = database

    def ack(self, group: str, deliveries: Sequence[Delivery]) -> None:
        processed = self._database.processed
        self.seen.append((len(deliveries), processed.total(), self._database.effects))
        super().ack(group, deliveries)


@pytest.mark.core
def test_nothing_is_acknowledged_before_the_commit(database: Database, start: Callable[..., Worker]) -> None:
    transport = AckRecordingTransport(database)
    worker = start(wallet(), transport, batch_size=2)
    for _ in range(5):
        transport.add(TOPIC, entry())
    drain(worker, transport, deliveries=5)
    assert transport.seen == [(2, 2, 2), (2, 4, 4), (1, 5, 5)]


@pytest.mark.core
def test_an_event_whose_handler_fails_is_kept(database: Database, start: Callable[..., Worker]) -> None:
    failed: set[uuid.UUID] = set()
    counts: dict[uuid.UUID, int] = {}
    ids = [uuid7() for _ in range(5)]
    consumer = Consumer("ledger", topics=[TOPIC], retry=SOON)

    @consumer.on("credited")
    def fails_first(event: Envelope, session: Session) -> None:
        credit(event, session)
        counts[event.id] = event.delivery_count
        if event.id in (ids[1], ids[3]) and event.delivery_count == 1:
            failed.add(event.id)
            raise RuntimeError("first time")

    transport = AckRecordingTransport(database)
    worker = start(consumer, transport)
    for event_id in ids:
        transport.add(TOPIC, entry(payload={"amount": "50.00"}, id=event_id))
    assert worker.run_once() == {APPLIED: 3, RETRY: 2}
    assert (database.effects, database.waiting) == (3, {"failed": 2})
    drain(worker, transport, deliveries=2)
    assert (database.balance, database.effects, database.processed) == (250, 5, {"applied": 5})
    assert failed == {ids[1], ids[3]}
    assert [counts[event_id] >= 2 for event_id in ids] == [False, True, False, True, False]


class ReadSizeTransport(MemoryTransport):
    """Records how many deliveries each read and claim requested."""

    def __init__(self) -> None:
        super().__init__()
        self.asked: list[int] = []
        self.asked_to_claim: list[int] = []

    def read(
        self, group: str, consumer: str, streams: Sequence[str], count: int, block_seconds: float
    ) -> list[Delivery]:
        self.asked.append(count)
        return super().read(group, consumer, streams, count, block_seconds)

    def claim(self, group: str, consumer: str, stream: str, idle_seconds: float, count: int, cursor: Any = None) -> Any:
        self.asked_to_claim.append(count)
        return super().claim(group, consumer, stream, idle_seconds, count, cursor)


@pytest.mark.long
def test_large_deliveries_are_read_in_small_batches(database: Database, start: Callable[..., Worker]) -> None:
    """The 16 MiB budget is split between the topic's stream and the group's replay stream."""
    transport = ReadSizeTransport()
    for _ in range(16 + 64 + 256 + 500):
        transport.add(TOPIC, entry("noise"))
    for _ in range(10):
        transport.add(TOPIC, entry(payload={"amount": "1.00", "x": "x" * (1 << 20)}))
    worker = start(wallet(), transport, batch_size=500, claim_seconds=60)
    while database.effects < 10:
        worker.run_once()
    assert (transport.asked[0], max(transport.asked)) == (16, 96)
    eventually(lambda: [worker.run_once(), transport.asked_to_claim[-1] == 7][-1])
    assert transport.asked[-1] == 7


@pytest.mark.core
def test_undecodable_message_is_dead_lettered_verbatim(database: Database, start: Callable[..., Worker]) -> None:
    transport = MemoryTransport()
    bad = [entry() | {b"id": b"not-a-uuid"}, entry(data=b"{"), entry()]
    del bad[2][b"id"]
    for fields in bad:
        transport.add(TOPIC, fields)
    transport.add(TOPIC, entry(payload={"amount": "0.00"}, color="red", shape="round"))
    for _ in range(5):
        transport.add(TOPIC, entry(payload={"amount": "50.00"}))
    assert drain(start(wallet(), transport), transport, deliveries=9) == {DEAD: 3, APPLIED: 6}
    assert (database.balance, database.effects) == (250, 6)
    rows = database.all("SELECT fields, reason, error, attempts, stream_id FROM public.dead_letters ORDER BY id")
    raw = [dict(zip(fields[::2], fields[1::2], strict=True)) for fields, *_ in rows]
    assert sorted(raw, key=str) == sorted(bad, key=str)
    assert [(reason, attempts) for _, reason, _, attempts, _ in rows] == [("undecodable", 1)] * 3
    assert {error for _, _, error, *_ in rows} == {
        "id: is not a UUID",
        "data: is not application/json",
        "id: is missing",
    }


@pytest.mark.parametrize(
    "fields",
    [
        entry() | {b"na\x00me": b"\xff"},
        entry() | {b"\xff\x00": b"x"},
        entry() | {b"": b"\xff"},
        entry(subject="a\x00b"),
        entry("\x00"),
        entry(version="9" * 30),
        entry(time="yesterday"),
        {b"\x00": b"\x00"},
    ],
    ids=lambda fields: repr(sorted(fields))[:40],
)
def test_bytes_that_are_not_valid_text_are_dead_lettered(
    fields: Fields, database: Database, engine: sqlalchemy.Engine
) -> None:
    assert Processor(wallet(), engine).process(deliveries(fields, entry())) == [DEAD, APPLIED]
    assert database.dead == ["undecodable"]


def test_a_pickle_is_never_loaded(database: Database, engine: sqlalchemy.Engine, tmp_path: Any) -> None:
    marker = tmp_path / "loaded"
    pickled = b"cos\nsystem\n(S'touch " + str(marker).encode() + b"'\ntR."
    batch = deliveries(
        entry(data=pickled),
        entry(data=pickled, datacontenttype="application/octet-stream", type="opaque"),
        entry(data=pickled, datacontenttype="application/x-python-pickle", type="opaque"),
        {b"id": pickled, b"type": pickled, b"data": pickled},
        {b"pickle": pickled},
        entry(),
    )
    consumer, seen = wallet(), []
    consumer.on("opaque")(lambda event, session: seen.append(event.payload))
    assert Processor(consumer, engine).process(batch) == [DEAD, APPLIED, APPLIED, DEAD, DEAD, APPLIED]
    assert seen == [pickled, pickled]  # the original bytes
    assert database.effects == 1
    assert not marker.exists()


@pytest.mark.core
@pytest.mark.parametrize("batch_size", [1, 2, 500])
def test_an_older_or_unversioned_event_does_not_overwrite(
    batch_size: int, database: Database, start: Callable[..., Worker]
) -> None:
    """The unversioned event is dead-lettered and also has a ledger row, which makes 6 rows rather than 5."""
    transport = MemoryTransport()
    recorded = [(3, "C"), (5, "E"), (6, "F"), (7, "G"), (7, "G"), (None, "N")]
    entries = [entry("renamed", {"name": name}, version=version) for version, name in recorded]
    for position in (1, 0, 3, 2, 4, 5):
        transport.add(TOPIC, entries[position])
    outcomes = drain(start(wallet(), transport, batch_size=batch_size), transport, deliveries=6)
    assert outcomes == {APPLIED: 2, STALE: 3, DEAD: 1}
    assert database.all("SELECT name, version FROM public.accounts") == [("G", 7)]
    assert database.processed == {"applied": 2, "stale": 3, "dead": 1}
    assert database.dead == ["no_version"]


@pytest.mark.long
def test_an_update_before_its_create_does_not_touch_its_neighbors(
    database: Database, start: Callable[..., Worker]
) -> None:
    """A's update raises until its create was seen; B's credits share the batch and are applied once."""
    consumer = Consumer("ledger", topics=[TOPIC])
    refused: list[int] = []

    @consumer.on("credited", order=Order.ANY)
    def apply(event: Envelope, session: Session) -> None:
        if event.key == "A" and event.version == 2 and not refused:
            refused.append(2)
            raise LookupError("not yet")
        credit(event, session)
        session.execute(
            text("UPDATE public.accounts SET version = greatest(version, :v) WHERE id = :k"),
            {"v": event.version, "k": event.key},
        )

    transport = MemoryTransport()
    for key, version in [("A", 2), ("A", 1), ("B", 1), ("B", 2), ("B", 3), ("B", 4)]:
        transport.add(TOPIC, entry(version=version, subject=key))
    drain(start(consumer, transport), transport, deliveries=6)
    assert refused == [2]
    assert database.all("SELECT id, balance, version FROM public.accounts ORDER BY id") == [("A", 2, 2), ("B", 4, 4)]
    assert database.effects == 6


def test_latest_takes_several_versions_of_a_key_in_one_batch(database: Database, engine: sqlalchemy.Engine) -> None:
    ran: list[tuple[str | None, int | None]] = []
    consumer = Consumer("ledger", topics=[TOPIC, "people"])
    consumer.on("renamed", order=Order.LATEST)(lambda event, session: ran.append((event.key, event.version)))
    consumer.on("moved", order=Order.LATEST)(lambda event, session: ran.append((f"{event.key} moved", event.version)))
    processor = Processor(consumer, engine)

    def versions(kind: str, key: str, *numbers: int, stream: str = TOPIC) -> list[Outcome | None]:
        return processor.process(deliveries(*(entry(kind, version=n, subject=key) for n in numbers), stream=stream))

    assert versions("renamed", "A", 3, 5, 4, 5, 6) == [APPLIED, APPLIED, STALE, STALE, APPLIED]
    assert ran == [("A", 3), ("A", 5), ("A", 6)]
    assert versions("renamed", "A", 6, 0, 7) == [STALE, STALE, APPLIED]
    assert versions("renamed", "B", 0) == [APPLIED]  # the first version may be 0
    assert versions("moved", "A", 1) == [APPLIED]  # a newer rename does not hide an older move
    assert versions("renamed", "A", 1, stream="people") == [APPLIED]  # nor another topic
    assert versions("renamed", "A", 2**63 - 1, 2**63 - 2) == [APPLIED, STALE]


def test_latest_does_not_record_a_failed_version(database: Database, engine: sqlalchemy.Engine) -> None:
    broken = True
    consumer = Consumer("ledger", topics=[TOPIC])

    @consumer.on("renamed", order=Order.LATEST)
    def fails(event: Envelope, session: Session) -> None:
        rename(event, session)
        if event.version == 9 and broken:
            raise RuntimeError

    processor = Processor(consumer, engine)
    newest = entry("renamed", {"name": "I"}, version=9)
    batch = deliveries(newest, entry("renamed", {"name": "E"}, version=5))
    assert processor.process(batch) == [RETRY, APPLIED]  # 5 is not older than anything applied
    assert database.one("SELECT name FROM public.accounts") == "E"
    broken = False
    assert processor.process(batch) == [DUPLICATE, DUPLICATE]
    assert again(processor, database) == [APPLIED]
    assert database.one("SELECT name FROM public.accounts") == "I"


@pytest.mark.core
def test_one_key_keeps_the_order_of_the_stream(database: Database, engine: sqlalchemy.Engine) -> None:
    ran: list[tuple[str | None, int]] = []
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on("credited")(lambda event, session: ran.append((event.key, event.payload["n"])))
    batch = deliveries(*(entry(payload={"n": n}, subject="BAC"[n % 3]) for n in range(1, 31)))
    assert set(Processor(consumer, engine).process(batch)) == {APPLIED}
    for key in "ABC":
        assert [n for k, n in ran if k == key] == [n for n in range(1, 31) if "BAC"[n % 3] == key]


@pytest.mark.long
def test_two_consumers_of_a_name_share_keys_without_deadlock(database: Database, database_url: str) -> None:
    """Both receive all events, one in reverse order, as after claiming deliveries that are still in flight."""
    rounds, size = 5, 20
    batches = [
        deliveries(
            *(entry(subject=f"k{n}") for n in range(size)),
            *(entry("renamed", {"name": str(n)}, version=number, subject=f"k{n}") for n in range(size)),
        )
        for number in range(rounds)
    ]
    engines = [connections.engine(database_url, "deadlock?", pool_size=1) for _ in range(2)]
    outcomes: list[list[Outcome | None]] = [[], []]
    barrier = threading.Barrier(2)

    def run(which: int) -> None:
        processor = Processor(wallet(), engines[which], lock_wait_seconds=60)
        for batch in batches:
            barrier.wait(60)
            outcomes[which] += processor.process(batch[::-1] if which else batch)

    deadlocks = "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()"
    deadlocks_before = database.one(deadlocks)
    threads = [threading.Thread(target=run, args=(which,), daemon=True) for which in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(120)
        assert not thread.is_alive()
    for made in engines:
        made.dispose()
    total = rounds * size
    ended = Counter(outcomes[0]) + Counter(outcomes[1])
    assert ended == {APPLIED: 2 * total, DUPLICATE: 2 * total}
    assert database.effects == total
    assert set(database.all("SELECT balance, version FROM public.accounts")) == {(rounds, rounds - 1)}
    # Backend statistics are complete once the sessions have ended.
    eventually(lambda: not database.one("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'deadlock?'"))
    assert database.one(deadlocks) == deadlocks_before
