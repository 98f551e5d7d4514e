"""Health checks based on the progress of each loop, rather than on process existence or server pings.

Each loop records heartbeats, even when idle. A loop that is retrying during an outage has the status ``waits``; a
restart would not help it. A loop without a recent heartbeat is stalled (``stands still``), for example on a statement,
a lock or a dead connection. A handler may take any time while its process responds; a worker that has only slow
handlers running also ``waits``.

Heartbeats are written without locking to memory that another process may read (`consumer.worker.crashes`).
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, Literal

from outbox import clock
from outbox.errors import OutboxRefused, StaleConsumer, StaleRelay, TransportError

#: Size of a heartbeat record.
HEARTBEAT_BYTES: Final = 512
#: Offsets of the `clock.monotonic` timestamps.
_PROGRESS, _LAST_FAILURE, _OPERATION_START, _OPERATION_DEADLINE = 0, 8, 16, 24
#: Offsets of two flags and two length-prefixed strings.
_STOPPING, _BLOCKED, _FAILURE_REASON, _OPERATION = 32, 271, 33, 272
_TEXT_BYTES: Final = 230
#: Offset of the Unix time of an operator's pause.
_PAUSED_AT = 504

LoopStatus = Literal["ok", "waits", "stands still"]


@dataclass(frozen=True, slots=True)
class LoopHealth:
    """The health of one loop.

    Attributes:
        name: ``relay``, ``worker-0``, …
        status: ``ok`` if progressing or idle; ``waits`` if starting, stopping, or waiting for a server or for slow
            handlers; ``stands still`` if stalled.
        seconds: Time since the last progress.
        why: The reason for waiting, or the current operation. May be empty.
        hint: For a stalled loop, the setting that applies. Otherwise empty.
    """

    name: str
    status: LoopStatus
    seconds: float
    why: str
    hint: str = ""


class Heartbeat:
    """The heartbeat of one loop.

    Args:
        memory: A buffer of `HEARTBEAT_BYTES`, zeroed or left by a previous loop. Defaults to a private buffer.
    """

    def __init__(self, memory: memoryview | None = None) -> None:
        self._memory = memoryview(bytearray(HEARTBEAT_BYTES)) if memory is None else memory

    def share(self, memory: memoryview) -> None:
        """Switch to a buffer that another process reads. Call before `start`."""
        self._memory = memory

    # --- writing ---

    def start(self) -> None:
        """Start tracking progress. A replacement loop inherits its predecessor's last progress time."""
        self._memory[_STOPPING] = 0
        self.exit_operation()
        if not self._timestamp(_PROGRESS):
            self.record_progress()

    def record_success(self) -> None:
        """Record a successful iteration and clear the waiting state."""
        self.record_progress()
        self._memory[_FAILURE_REASON] = 0

    def record_progress(self) -> None:
        """Record progress within an iteration."""
        struct.pack_into("d", self._memory, _PROGRESS, clock.monotonic())

    def record_failure(self, reason: str) -> None:
        """Record a failed attempt that will be retried. Call after every attempt until the next `record_success`."""
        struct.pack_into("d", self._memory, _LAST_FAILURE, clock.monotonic())
        self._write(_FAILURE_REASON, reason)

    def record_stall(self, reason: str) -> None:
        """Record a failed attempt that a restart may help. It is no heartbeat, so a loop that repeats it is stalled."""
        self.exit_operation()
        self._write(_FAILURE_REASON, reason)

    def enter_operation(self, operation: str, timeout_seconds: float) -> None:
        """Enter an operation that may run for `timeout_seconds` or the stall timeout, whichever is longer."""
        now = clock.monotonic()
        struct.pack_into("dd", self._memory, _OPERATION_START, now, now + timeout_seconds)
        self._write(_OPERATION, operation)

    def extend_operation(self, seconds: float) -> None:
        """From another thread: allow the operation at least `seconds` from now."""
        deadline = max(self._timestamp(_OPERATION_DEADLINE), clock.monotonic() + seconds)
        struct.pack_into("d", self._memory, _OPERATION_DEADLINE, deadline)

    def record_blocked(self, is_blocked: bool) -> None:
        """From another thread: record whether slow operations keep the loop from starting any other."""
        self._memory[_BLOCKED] = is_blocked

    def record_other_operation(self, operation: str, started: float) -> None:
        """Report an operation that runs in another thread. The loop must still make its own progress."""
        struct.pack_into("d", self._memory, _OPERATION_START, started)
        if operation != self._read(_OPERATION):
            self._write(_OPERATION, operation)

    def exit_operation(self) -> None:
        """End the operation of `enter_operation` or `record_other_operation`."""
        self._memory[_BLOCKED] = self._memory[_OPERATION] = 0
        struct.pack_into("d", self._memory, _OPERATION_DEADLINE, 0.0)

    def record_pause(self, paused_at: datetime | None) -> None:
        """Record an operator's pause, or its end. A paused loop stays ready, so that a fix can be rolled out."""
        struct.pack_into("d", self._memory, _PAUSED_AT, paused_at.timestamp() if paused_at else 0.0)

    def record_shutdown(self) -> None:
        """Record a shutdown request. Safe in a signal handler."""
        self._memory[_STOPPING] = 1

    # --- reading ---

    def check(self, name: str, standstill_seconds: float) -> LoopHealth:
        """Return the loop's health, using `standstill_seconds` as the stall timeout."""
        now, progress, waiting_for = clock.monotonic(), self._timestamp(_PROGRESS), self._read(_FAILURE_REASON)
        if not progress:
            return LoopHealth(name, "waits", 0.0, "not started yet")
        seconds = max(0.0, now - progress)
        if self._memory[_STOPPING]:  # the requester is responsible for the shutdown deadline
            return LoopHealth(name, "waits", seconds, "shutting down")
        operation = self._read(_OPERATION)
        activity = f"in {operation} for {self.operation_seconds:.0f} s" if operation else ""
        last_heartbeat = max(progress, self._timestamp(_LAST_FAILURE), self._timestamp(_OPERATION_START))
        deadline = max(last_heartbeat + standstill_seconds, self._timestamp(_OPERATION_DEADLINE))
        if now > deadline:
            return LoopHealth(
                name, "stands still", seconds, activity or waiting_for or "waiting for a server response or a lock"
            )
        waiting_for = waiting_for or (activity if self._memory[_BLOCKED] else "")
        if not activity and (paused_at := self._timestamp(_PAUSED_AT)):
            activity = f"paused by an operator since {datetime.fromtimestamp(paused_at, UTC):%Y-%m-%dT%H:%M:%SZ}"
        return LoopHealth(name, "waits" if waiting_for else "ok", seconds, waiting_for or activity)

    @property
    def operation_seconds(self) -> float:
        """The duration of the current operation so far, or 0."""
        return max(0.0, clock.monotonic() - self._timestamp(_OPERATION_START)) if self._memory[_OPERATION] else 0.0

    def _timestamp(self, offset: int) -> float:
        return float(struct.unpack_from("d", self._memory, offset)[0])

    def _write(self, offset: int, text: str) -> None:
        encoded = text.encode()[:_TEXT_BYTES]
        self._memory[offset] = 0
        self._memory[offset + 1 : offset + 1 + len(encoded)] = encoded
        self._memory[offset] = len(encoded)

    def _read(self, offset: int) -> str:
        return bytes(self._memory[offset + 1 : offset + 1 + self._memory[offset]]).decode(errors="replace")


class Health:
    """The health of all loops of one command.

    Args:
        heartbeats: Heartbeats by loop name.
        standstill_seconds: Time without a heartbeat after which a loop is stalled.
        prefix: The prefix of the command's environment variables.
    """

    def __init__(self, heartbeats: Mapping[str, Heartbeat], standstill_seconds: float, prefix: str = "OUTBOX_") -> None:
        self._heartbeats, self._standstill_seconds = heartbeats, standstill_seconds
        self._hint = (
            f"no progress within {prefix}STANDSTILL_SECONDS ({standstill_seconds:g} s) or the operation's own timeout; "
            "check the log, and raise the limit if this duration is expected"
        )

    def loops(self) -> list[LoopHealth]:
        """Return the current health of each loop."""
        loops = (heartbeat.check(name, self._standstill_seconds) for name, heartbeat in self._heartbeats.items())
        return [replace(loop, hint=self._hint) if loop.status == "stands still" else loop for loop in loops]

    def operation_seconds(self) -> dict[str, float]:
        """Return the duration of each loop's current operation, which for a worker is its oldest handler call."""
        return {name: heartbeat.operation_seconds for name, heartbeat in self._heartbeats.items()}


def outage_reason(error: BaseException) -> str:
    """Describe why a loop is waiting after this error. Addresses and data are left to the log."""
    if isinstance(error, TransportError):
        return f"Redis is unavailable or rejected a command: {error.code}"
    if isinstance(error, OutboxRefused):
        return "the outbox that publishes to this Redis is refused"
    if isinstance(error, StaleConsumer):
        return "this database is refused as a copy" if error.is_copy else "waiting to take over from another database"
    if isinstance(error, StaleRelay):
        return f"stream {error.stream} has a newer epoch than this database"
    return "PostgreSQL is unavailable or rejected a statement"
