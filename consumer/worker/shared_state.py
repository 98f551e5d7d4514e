"""Worker state in shared memory, used to identify the cause of a crash.

Writes take no lock, and the writer may be killed at any instruction. Each section therefore has a validity byte: 0
during a write, and the section's kind afterwards. Incomplete sections are ignored. The crash is then unexplained, and
counts as one delivery of every event that the worker owned.
"""

from __future__ import annotations

import mmap
import struct
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from consumer.ledger import LeasedRetry
from outbox.telemetry.health import HEARTBEAT_BYTES, Heartbeat
from outbox.transport import Delivery

#: Size of one worker's state. Untouched pages use no memory.
_BYTES: Final = 1 << 16
#: Section offsets.
_RUNNING = 0
_NAME = 60_000
_LEASE = 62_000
_FLAGS = 62_400
_HEARTBEAT = 62_464
#: Offsets of the fields in the flags section.
_MAINTENANCE = _FLAGS  # a double
_PROGRESS = _FLAGS + 8  # a byte
_FATAL = _FLAGS + 9  # a byte
_SUPERVISOR_STOPPING = _FLAGS + 10  # a byte
_RECOVERED = _FLAGS + 12  # an unsigned int
_MAX_RUNNING_BYTES: Final = _NAME - 8
#: Values of the running section's validity byte.
_NOTHING, _ONE_CALL, _SEVERAL_CALLS, _MANY = range(4)


@dataclass(frozen=True, slots=True)
class CrashRecord:
    """A worker's crash record.

    Attributes:
        name: Its name in the consumer group.
        lease: Its last lease on ``message_failures``, if any.
        deliveries: Stream and receipt of each delivery in the running handler calls.
        rows: The ``message_failures`` IDs instead, for the events that were leased.
        many: The calls had too many events to list.
        explained: Some worker in the process was running a handler, which may account for the crash.
        concurrent: This worker was running several handler calls.
    """

    name: str
    lease: uuid.UUID | None = None
    deliveries: frozenset[tuple[str, str]] = frozenset()
    rows: frozenset[int] = frozenset()
    many: bool = False
    explained: bool = False
    concurrent: bool = False


class WorkerState:
    """One worker's current state.

    Attributes:
        heartbeat: Its heartbeat, for `outbox.telemetry.health`.
        supervisor: Identifies the supervisor that reads the state after a crash. Empty if there is none.
    """

    def __init__(self, memory: memoryview, supervisor: str = "") -> None:
        self.supervisor = supervisor
        self._memory = memory
        self.heartbeat = Heartbeat(memory[_HEARTBEAT : _HEARTBEAT + HEARTBEAT_BYTES])

    @classmethod
    def private(cls) -> WorkerState:
        """Create a state in unshared memory."""
        return cls(memoryview(bytearray(_BYTES)))

    # --- the worker writes ---

    def begin(self, name: str) -> None:
        """Record the worker's name at startup."""
        self._write(_NAME, 1, name.encode())

    def leased(self, token: uuid.UUID) -> None:
        """Record a lease on ``message_failures``."""
        self._write(_LEASE, 1, token.bytes)

    def running(self, deliveries: Sequence[Delivery], *, concurrent: bool = False) -> None:
        """Record the deliveries of the running handler call, or of several if `concurrent`. One thread at a time."""
        self._memory[_RUNNING] = _NOTHING
        if deliveries:
            kind = _SEVERAL_CALLS if concurrent else _ONE_CALL
            lines = (str(d.id) if isinstance(d, LeasedRetry) else f"{d.receipt} {d.stream}" for d in deliveries)
            text = "\n".join(lines).encode()
            if len(text) <= _MAX_RUNNING_BYTES:
                self._write(_RUNNING, kind, text)
            else:
                self._write(_RUNNING, _MANY, b"")

    def mark_progress(self) -> None:
        """Record that the worker has made progress."""
        self._memory[_PROGRESS] = 1

    def mark_recovered(self, count: int) -> None:
        """Record the number of crash records recovered. The value never decreases."""
        struct.pack_into("I", self._memory, _RECOVERED, max(count, self.recovered_count))

    def failed(self) -> None:
        """Record a fatal error that would also stop a replacement."""
        self._memory[_FATAL] = 1

    @property
    def maintenance_due(self) -> float:
        """The `clock.monotonic` time of the next per-minute maintenance. It survives worker restarts."""
        return float(struct.unpack_from("d", self._memory, _MAINTENANCE)[0])

    @maintenance_due.setter
    def maintenance_due(self, due: float) -> None:
        struct.pack_into("d", self._memory, _MAINTENANCE, due)

    # --- the supervisor writes ---

    def mark_supervisor_stopping(self) -> None:
        """Record that the supervisor is stopping all its workers."""
        self._memory[_SUPERVISOR_STOPPING] = 1

    @property
    def would_be_replaced(self) -> bool:
        """Whether the worker has a supervisor that is not stopping."""
        return bool(self.supervisor) and not self._memory[_SUPERVISOR_STOPPING]

    # --- others read ---

    @property
    def has_progressed(self) -> bool:
        return bool(self._memory[_PROGRESS])

    @property
    def recovered_count(self) -> int:
        return int(struct.unpack_from("I", self._memory, _RECOVERED)[0])

    @property
    def has_failed(self) -> bool:
        return bool(self._memory[_FATAL])

    def crash_record(self) -> CrashRecord | None:
        """Return the dead worker's crash record, or None if it never started."""
        _, name = self._read(_NAME)
        if not name:
            return None
        _, token = self._read(_LEASE)
        kind, text = self._read(_RUNNING)
        lines = [line.partition(" ") for line in text.decode().split("\n")] if text else []
        return CrashRecord(
            name.decode(),
            uuid.UUID(bytes=token) if token else None,
            frozenset((stream, receipt) for receipt, _, stream in lines if stream),
            frozenset(int(row) for row, _, stream in lines if not stream),
            many=kind == _MANY,
            concurrent=kind == _SEVERAL_CALLS,
        )

    def clear(self) -> None:
        """Reset the state for the next worker, preserving the time of the last progress."""
        self.heartbeat.start()
        for section in (_RUNNING, _NAME, _LEASE, _PROGRESS, _FATAL):
            self._memory[section] = _NOTHING
        struct.pack_into("I", self._memory, _RECOVERED, 0)

    def _write(self, section: int, kind: int, text: bytes) -> None:
        memory = self._memory
        memory[section] = _NOTHING
        memory[section + 8 : section + 8 + len(text)] = text
        struct.pack_into("I", memory, section + 4, len(text))
        memory[section] = kind

    def _read(self, section: int) -> tuple[int, bytes]:
        kind = self._memory[section]
        if kind == _NOTHING:
            return _NOTHING, b""
        (length,) = struct.unpack_from("I", self._memory, section + 4)
        return kind, bytes(self._memory[section + 8 : section + 8 + length])


def allocate_states(number: int, supervisor: str = "") -> list[WorkerState]:
    """Create worker states in memory shared with processes forked later."""
    memory = memoryview(mmap.mmap(-1, number * _BYTES))
    return [WorkerState(memory[start : start + _BYTES], supervisor) for start in range(0, number * _BYTES, _BYTES)]


def crash_records(states: Sequence[WorkerState]) -> list[CrashRecord]:
    """Return the crash records of a dead process's workers."""
    records = [record for state in states if (record := state.crash_record())]
    explained = any(record.deliveries or record.rows or record.many for record in records)
    return [replace(record, explained=explained) for record in records]
