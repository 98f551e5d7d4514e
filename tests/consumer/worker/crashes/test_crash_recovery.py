"""Crash recovery, including races with other workers and earlier replacements."""

from __future__ import annotations

import itertools
import uuid
from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from consumer import Consumer, Retry
from consumer.ledger.pauses import Pauses
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker import Worker
from consumer.worker.polling import POLL_SECONDS
from consumer.worker.shared_state import CrashRecord
from outbox.envelope import uuid7
from outbox.errors import TransportUnavailable
from outbox.postgres import connections
from outbox.transport import Delivery
from tests.support import loop_clock
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually

TOPIC = "accounts"


class CrashScenario:
    """A stream with three entries, all pending for the crashed worker ``dead``.

    The consumer is paused, so that a replacement worker recovers deliveries without running them until `resume`.
    """

    def __init__(self, url, start):
        self._start, self._names = start, (f"replacement-{n}" for n in itertools.count(1))
        self.connection = psycopg.connect(url, autocommit=True)
        self.consumer = Consumer("ledger", topics=[TOPIC], retry=Retry(first_seconds=0.001, longest_seconds=0.001))
        self._calls = []
        self.consumer.on("credited", raw=True)(lambda event, connection: self._calls.append(event))
        self.engine = connections.engine(url, "scenario")
        self.processor = Processor(self.consumer, self.engine)  # acts as the crashed worker
        self.transport = MemoryTransport()
        self.transport.open("ledger", [TOPIC])
        for n in range(3):
            self.transport.add(TOPIC, {b"id": str(uuid7()).encode(), b"type": b"credited", b"data": b"%d" % n})
        self.deliveries = self.transport.read("ledger", "dead", [TOPIC], 100, 0)
        Pauses("ledger").begin(self.connection)

    def recover(self, record):
        """Return a new worker after its first iteration."""
        settings = {"process_name": next(self._names), "claim_seconds": 600}
        worker = self._start(self.consumer, self.transport, crash_records=[record], **settings)
        assert worker.run_once() == {}
        return worker

    def resume(self, worker):
        """Run until nothing is pending. Return each fetch as a dictionary of entry index to delivery count."""
        Pauses("ledger").end(self.connection)
        loop_clock.advance(POLL_SECONDS)
        fetches = []

        def is_done():
            self._calls.clear()
            if worker.run_once():
                fetches.append({event.payload: event.delivery_count for event in self._calls})
            return not self.owners()

        eventually(is_done)
        return fetches

    def crash_record(self, *deliveries: Delivery, **others: Any) -> CrashRecord:
        return CrashRecord(
            "dead", deliveries=frozenset((d.stream, d.receipt) for d in deliveries), explained=True, **others
        )

    def rows(self) -> list[tuple[str, int, int]]:
        return self.connection.execute("SELECT reason, starts, tries FROM message_failures").fetchall()

    def owners(self):
        """Return the owner and the stored delivery count of each pending entry, by its index."""
        entries = self.transport.pending_entries("ledger", {TOPIC: 9})[TOPIC]
        return {int(receipt) - 1: (owner, count) for receipt, owner, count in entries}


@pytest.fixture
def scenario(database_url, start, monkeypatch):
    monkeypatch.setattr("consumer.worker.connections._LOCK_WAIT_SECONDS", 0.1)
    found = CrashScenario(database_url, start)
    yield found
    found.connection.close()
    found.engine.dispose()


@pytest.mark.long
def test_crash_counts_only_against_the_running_delivery(scenario):
    record = scenario.crash_record(scenario.deliveries[1])
    expected = [("failed", 1, 1)], {0: ("replacement-1", 1), 2: ("replacement-1", 1)}
    worker = scenario.recover(record)
    assert (scenario.rows(), scenario.owners()) == expected
    scenario.recover(record)
    assert (scenario.rows(), scenario.owners()) == expected, "recovery is idempotent"
    assert scenario.resume(worker) == [{0: 1, 2: 1}]


@pytest.mark.long
def test_delivery_committed_before_a_crash_is_only_acknowledged(scenario):
    first = scenario.deliveries[0]
    assert scenario.processor.process([first]) == [Outcome.APPLIED]
    worker = scenario.recover(scenario.crash_record(first))
    assert (scenario.rows(), list(scenario.owners())) == ([], [1, 2])
    assert scenario.resume(worker) == [{1: 1, 2: 1}]


@pytest.mark.long
def test_recovery_skips_deliveries_reclaimed_by_other_workers(scenario):
    (taken,) = scenario.transport.claim("ledger", "quick", TOPIC, 0, 1).deliveries
    scenario.recover(scenario.crash_record(taken))
    assert scenario.rows() == []
    assert scenario.owners() == {0: ("quick", 2), 1: ("replacement-1", 1), 2: ("replacement-1", 1)}


@pytest.mark.long
def test_recovery_is_repeated_while_a_row_is_locked(scenario):
    """The lock may belong to the crashed worker's lingering session, or to a worker that reclaimed the delivery."""
    first = scenario.deliveries[0]
    with psycopg.connect(scenario.connection.info.dsn) as other:
        other.execute(
            "INSERT INTO processed_messages (consumer, event_id) VALUES ('ledger', %s)", (first.fields[b"id"].decode(),)
        )
        worker = scenario.recover(scenario.crash_record(first))
        assert scenario.rows() == []
        assert scenario.owners() == {0: ("dead", 1), 1: ("replacement-1", 1), 2: ("replacement-1", 1)}
        other.rollback()
    loop_clock.advance(1)
    worker.run_once()
    assert (scenario.rows(), list(scenario.owners())) == ([("failed", 1, 1)], [1, 2])


@pytest.mark.long
def test_crash_in_a_batch_makes_all_its_deliveries_suspects(scenario):
    worker = scenario.recover(scenario.crash_record(*scenario.deliveries[:2]))
    assert scenario.rows() == []
    assert list(scenario.owners().values()) == [("replacement-1", 1)] * 3, "counted when they are run"
    assert scenario.resume(worker) == [{2: 1}, {0: 2}, {1: 2}]


@pytest.mark.long
def test_deliveries_recovered_before_an_error_are_processed(database_url: str, start: Callable[..., Worker]) -> None:
    """The second stream fails after Redis has transferred the deliveries of the first."""

    class Failing(MemoryTransport):
        failures = 1

        def left(self, group: str, consumer: str, stream: str, count: int) -> list[Delivery]:
            if stream == "second" and self.failures:
                self.failures -= 1
                raise TransportUnavailable("unavailable", "ECONN")
            return super().left(group, consumer, stream, count)

    consumer, done = Consumer("ledger", topics=["first", "second"]), list[str]()
    consumer.on("credited", raw=True)(lambda event, connection: done.append(event.topic))
    transport = Failing()
    transport.open("ledger", ["first", "second"])
    for topic in ("first", "second"):
        transport.add(topic, {b"id": str(uuid7()).encode(), b"type": b"credited", b"data": b"{}"})
        assert len(transport.read("ledger", "dead", [topic], 9, 0)) == 1
    worker = start(consumer, transport, claim_seconds=600, crash_records=[CrashRecord("dead", explained=True)])
    with pytest.raises(TransportUnavailable):
        worker.run_once()
    eventually(lambda: worker.run_once() is not None and sorted(done) == ["first", "second"])
    assert transport.pending("ledger", "first") == transport.pending("ledger", "second") == 0


@pytest.mark.long
def test_unexplained_crash_increments_every_delivery_count(scenario):
    assert scenario.resume(scenario.recover(CrashRecord("dead"))) == [{0: 2, 1: 2, 2: 2}]


@pytest.mark.long
def test_second_unexplained_crash_makes_every_delivery_a_suspect(scenario):
    scenario.recover(CrashRecord("dead"))
    assert scenario.resume(scenario.recover(CrashRecord("replacement-1"))) == [{0: 3}, {1: 3}, {2: 3}]


def leased(scenario: CrashScenario) -> tuple[Any, list[int]]:
    """Lease all deliveries as retries of the crashed worker. Return the lease token and the row IDs."""
    for delivery in scenario.deliveries:
        scenario.processor.record_crash(delivery)
    scenario.connection.execute("UPDATE message_failures SET starts = 0, next_attempt_at = now()")
    rows, _ = scenario.processor.gateway.lease(600, 100)
    scenario.transport.ack("ledger", scenario.deliveries)
    return rows[0].lease, [row.id for row in rows]


@pytest.mark.long
def test_crash_counts_against_the_running_retry_and_releases_the_rest(scenario: CrashScenario) -> None:
    token, ids = leased(scenario)
    record = CrashRecord("dead", token, rows=frozenset(ids[:1]), explained=True)
    scenario.recover(record)
    found = scenario.connection.execute(
        "SELECT id, starts, lease IS NULL, next_attempt_at <= clock_timestamp() + interval '1 s' "
        "FROM message_failures ORDER BY id"
    ).fetchall()
    assert found == [(ids[0], 1, True, True), (ids[1], 0, True, True), (ids[2], 0, True, True)]
    stored = scenario.connection.execute("SELECT * FROM message_failures ORDER BY id").fetchall()
    scenario.recover(record)
    assert scenario.connection.execute("SELECT * FROM message_failures ORDER BY id").fetchall() == stored, "idempotent"


@pytest.mark.long
def test_recovery_skips_retries_finished_or_leased_by_other_workers(scenario: CrashScenario) -> None:
    token, ids = leased(scenario)
    scenario.connection.execute("DELETE FROM message_failures WHERE id = %s", (ids[0],))
    scenario.connection.execute("UPDATE message_failures SET lease = %s WHERE id = %s", (uuid.uuid4(), ids[1]))
    scenario.recover(CrashRecord("dead", token, rows=frozenset(ids[:2]), explained=True))
    found = scenario.connection.execute("SELECT id, starts FROM message_failures ORDER BY id").fetchall()
    assert found == [(ids[1], 1), (ids[2], 0)]


@pytest.mark.long
def test_fifth_crash_dead_letters_the_event(scenario: CrashScenario) -> None:
    token, ids = leased(scenario)
    scenario.connection.execute("UPDATE message_failures SET starts = 5 WHERE id = %s", (ids[0],))
    scenario.recover(CrashRecord("dead", token, rows=frozenset(ids[:1]), explained=True))
    assert scenario.connection.execute("SELECT reason FROM dead_letters").fetchall() == [("process_died",)]
    assert len(scenario.rows()) == 2
