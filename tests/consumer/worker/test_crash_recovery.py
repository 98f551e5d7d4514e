"""Crash recovery, including races with other workers and earlier replacements."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from typing import Any

import psycopg
import pytest

from consumer import Consumer, Retry
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.worker import Worker
from consumer.worker.crashes.recovery import RecoveredDeliveries, recover
from consumer.worker.crashes.shared_state import CrashRecord
from outbox.envelope import uuid7
from outbox.errors import TransportUnavailable
from outbox.postgres import connections
from outbox.transport import Delivery, MemoryTransport
from tests.support.waiting import eventually

TOPIC = "accounts"


class CrashScenario:
    """A stream whose entries are all pending for the crashed worker ``dead``."""

    def __init__(self, url: str, number: int) -> None:
        self.connection = psycopg.connect(url, autocommit=True)
        self.connection.execute("CREATE TABLE effects (event_id uuid)")
        consumer = Consumer("ledger", topics=[TOPIC], retry=Retry(first_seconds=0.001, longest_seconds=0.001))

        @consumer.on("credited", raw=True)
        def credit(event: Any, connection: Any) -> None:
            connection.execute("INSERT INTO effects VALUES (%s)", (event.id,))

        self.engine = connections.engine(url, "scenario")
        self.processor = Processor(consumer, self.engine, lock_wait_seconds=0.1)
        self.transport = MemoryTransport()
        self.transport.open("ledger", [TOPIC])
        for _ in range(number):
            self.transport.add(TOPIC, {b"id": str(uuid7()).encode(), b"type": b"credited", b"data": b"{}"})
        self.deliveries = self.transport.read("ledger", "dead", [TOPIC], 100, 0)

    def acknowledge(self, items) -> None:
        self.transport.ack("ledger", [item.delivery for item in items])

    def recover(self, record: CrashRecord) -> RecoveredDeliveries:
        recovered = RecoveredDeliveries()
        recover(record, self.processor, self.transport, "ledger", "replacement", [TOPIC], recovered, self.acknowledge)
        return recovered

    def crash_record(self, *deliveries: Delivery, **others: Any) -> CrashRecord:
        return CrashRecord(
            "dead", deliveries=frozenset((d.stream, d.receipt) for d in deliveries), explained=True, **others
        )

    def rows(self) -> list[tuple[str, int, int]]:
        return self.connection.execute("SELECT reason, starts, tries FROM message_failures").fetchall()

    def pending(self) -> int:
        return self.transport.pending("ledger", TOPIC)


@pytest.fixture
def scenario(database_url: str) -> Iterator[CrashScenario]:
    found = CrashScenario(database_url, 3)
    yield found
    found.connection.close()
    found.engine.dispose()


def test_crash_counts_only_against_the_running_delivery(scenario: CrashScenario) -> None:
    recovered = scenario.recover(scenario.crash_record(scenario.deliveries[1]))
    assert (recovered.unaffected, recovered.suspects, recovered.recorded) == (
        [scenario.deliveries[0], scenario.deliveries[2]],
        [],
        1,
    )
    assert scenario.rows() == [("failed", 1, 1)]
    assert scenario.pending() == 2
    assert scenario.recover(scenario.crash_record(scenario.deliveries[1])) == RecoveredDeliveries(), (
        "recovery is idempotent"
    )
    assert scenario.rows() == [("failed", 1, 1)]


def test_delivery_committed_before_a_crash_is_only_acknowledged(scenario: CrashScenario) -> None:
    first = scenario.deliveries[0]
    assert scenario.processor.process([first]) == [Outcome.APPLIED]
    recovered = scenario.recover(scenario.crash_record(first))
    assert (scenario.rows(), scenario.pending(), recovered.unaffected) == ([], 2, scenario.deliveries[1:])


def test_recovery_skips_deliveries_reclaimed_by_other_workers(scenario: CrashScenario) -> None:
    (taken,) = scenario.transport.claim("ledger", "quick", TOPIC, 0, 1).deliveries
    recovered = scenario.recover(scenario.crash_record(taken))
    assert (recovered.recorded, scenario.rows(), recovered.unaffected) == (0, [], scenario.deliveries[1:])
    assert scenario.transport.left("ledger", "quick", TOPIC, 9) == [taken]


def test_recovery_is_deferred_while_a_row_is_locked(scenario: CrashScenario) -> None:
    """The lock may belong to the crashed worker's lingering session, or to a worker that reclaimed the delivery."""
    first = scenario.deliveries[0]
    with psycopg.connect(scenario.connection.info.dsn) as other:
        other.execute(
            "INSERT INTO processed_messages (consumer, event_id) VALUES ('ledger', %s)", (first.fields[b"id"].decode(),)
        )
        recovered = scenario.recover(scenario.crash_record(first))
        assert (recovered.held, scenario.rows(), len(recovered.unaffected)) == (1, [], 2)
        assert scenario.transport.left("ledger", "dead", TOPIC, 9) == [first]
        other.rollback()
    assert scenario.recover(scenario.crash_record(first)).recorded == 1
    assert (scenario.rows(), scenario.pending()) == ([("failed", 1, 1)], 2)


def test_crash_in_a_batch_makes_all_its_deliveries_suspects(scenario: CrashScenario) -> None:
    recovered = scenario.recover(scenario.crash_record(*scenario.deliveries[:2]))
    assert [(d.receipt, d.count) for d in recovered.suspects] == [(d.receipt, 2) for d in scenario.deliveries[:2]]
    assert (recovered.unaffected, recovered.recorded, scenario.rows()) == (scenario.deliveries[2:], 0, [])
    assert [d.count for d in scenario.transport.left("ledger", "replacement", TOPIC, 9)] == [1, 1, 1], (
        "counted when they are run"
    )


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
    worker = start(consumer, transport, claim_seconds=600, wills=[CrashRecord("dead", explained=True)])
    with pytest.raises(TransportUnavailable):
        worker.run_once()
    eventually(lambda: worker.run_once() is not None and sorted(done) == ["first", "second"])
    assert transport.pending("ledger", "first") == transport.pending("ledger", "second") == 0


def test_unexplained_crash_increments_every_delivery_count(scenario: CrashScenario) -> None:
    recovered = scenario.recover(CrashRecord("dead"))
    assert ([d.count for d in recovered.unaffected], recovered.suspects) == ([2, 2, 2], [])
    recovered = RecoveredDeliveries()
    crash = CrashRecord("replacement")
    recover(crash, scenario.processor, scenario.transport, "ledger", "next", [TOPIC], recovered, scenario.acknowledge)
    assert (recovered.unaffected, [d.count for d in recovered.suspects]) == ([], [3, 3, 3])


def leased(scenario: CrashScenario) -> tuple[Any, list[int]]:
    """Lease all deliveries as retries of the crashed worker. Return the lease token and the row IDs."""
    for delivery in scenario.deliveries:
        scenario.processor.record_crash(delivery)
    scenario.connection.execute("UPDATE message_failures SET starts = 0, next_attempt_at = now()")
    rows, _ = scenario.processor.gateway.lease(600, 100)
    scenario.transport.ack("ledger", scenario.deliveries)
    return rows[0].lease, [row.id for row in rows]


def test_crash_counts_against_the_running_retry_and_releases_the_rest(scenario: CrashScenario) -> None:
    token, ids = leased(scenario)
    record = CrashRecord("dead", token, rows=frozenset(ids[:1]), explained=True)
    assert scenario.recover(record).recorded == 1
    assert scenario.recover(record).recorded == 0, "recovery is idempotent"
    found = scenario.connection.execute(
        "SELECT id, starts, lease IS NULL, next_attempt_at <= clock_timestamp() + interval '1 s' "
        "FROM message_failures ORDER BY id"
    ).fetchall()
    assert found == [(ids[0], 1, True, True), (ids[1], 0, True, True), (ids[2], 0, True, True)]


def test_recovery_skips_retries_finished_or_leased_by_other_workers(scenario: CrashScenario) -> None:
    token, ids = leased(scenario)
    scenario.connection.execute("DELETE FROM message_failures WHERE id = %s", (ids[0],))
    scenario.connection.execute("UPDATE message_failures SET lease = %s WHERE id = %s", (uuid.uuid4(), ids[1]))
    assert scenario.recover(CrashRecord("dead", token, rows=frozenset(ids[:2]), explained=True)).recorded == 0
    found = scenario.connection.execute("SELECT id, starts FROM message_failures ORDER BY id").fetchall()
    assert found == [(ids[1], 1), (ids[2], 0)]


def test_fifth_crash_dead_letters_the_event(scenario: CrashScenario) -> None:
    token, ids = leased(scenario)
    scenario.connection.execute("UPDATE message_failures SET starts = 5 WHERE id = %s", (ids[0],))
    scenario.recover(CrashRecord("dead", token, rows=frozenset(ids[:1]), explained=True))
    assert scenario.connection.execute("SELECT reason FROM dead_letters").fetchall() == [("process_died",)]
    assert len(scenario.rows()) == 2
