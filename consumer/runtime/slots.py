"""The state that a process keeps for each of its consumers, and passes to its replacement after a crash."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from consumer.handlers import Consumer
from consumer.worker.shared_state import CrashRecord, WorkerState, allocate_states, crash_records
from outbox.envelope import is_queue
from outbox.errors import SettingsError
from outbox.telemetry.health import Heartbeat
from outbox.transport import queue_of


@dataclass(slots=True)
class ConsumerSlot:
    """One consumer in one process.

    Attributes:
        state: The shared memory of its worker.
        crashes: Crash records of previous workers that have not been recovered yet.
    """

    name: str
    state: WorkerState
    crashes: list[CrashRecord] = field(default_factory=list)


def check_distinct(consumers: Sequence[Consumer]) -> None:
    """Raise SettingsError if two consumers have the same name or queue.

    With one name, they would divide its events between them. A queue belongs to the first consumer that opens it,
    which would park the other's jobs.
    """
    for name, count in Counter(consumer.name for consumer in consumers).items():
        if count > 1:
            raise SettingsError(
                f"consumer {name!r} is listed {count} times: list each consumer once, and give each a different name"
            )
    owners: dict[str, str] = {}
    for consumer in consumers:
        for topic in filter(is_queue, consumer.topics):
            owner = owners.setdefault(topic, consumer.name)
            if owner != consumer.name:
                raise SettingsError(
                    f"consumers {owner!r} and {consumer.name!r} both read queue {queue_of(topic)!r}, which can have "
                    "only one consumer: give each its own queue, or register all the tasks on one of them"
                )


def allocate_slots(names: Sequence[str], supervisor: str = "") -> list[ConsumerSlot]:
    """Create the slots of one process, for the consumers with these names."""
    return list(map(ConsumerSlot, names, allocate_states(len(names), supervisor)))


def record_crash(slots: Sequence[ConsumerSlot]) -> list[CrashRecord]:
    """Add the crash records of a dead process to its slots, and return them.

    A running handler of any consumer explains the crash, so it does not count against the others' fetched deliveries.
    """
    records = [crash_records([slot.state]) for slot in slots]
    explained = any(record.explained for own in records for record in own)
    records = [[replace(record, explained=explained) for record in own] for own in records]
    for slot, own in zip(slots, records, strict=True):
        slot.crashes = slot.crashes[slot.state.recovered_count :] + own
    return [record for own in records for record in own]


def heartbeats(slots: Sequence[ConsumerSlot]) -> dict[str, Heartbeat]:
    """Return heartbeats by loop name: ``worker-0``, or ``wallet/worker-0`` if there are several consumers."""
    states: dict[str, list[WorkerState]] = {}
    for slot in slots:
        states.setdefault(slot.name, []).append(slot.state)
    return {
        f"{name}/worker-{number}" if len(states) > 1 else f"worker-{number}": state.heartbeat
        for name, own in states.items()
        for number, state in enumerate(own)
    }
