"""Health checks based on the progress of each loop, rather than on process existence or server pings.

Each loop records heartbeats, even when idle. A loop that is retrying during an outage has the status ``waits``; a
restart would not help it. A loop without a recent heartbeat is stalled (``stands still``), for example on a statement,
a lock, a dead connection or a handler.

Heartbeats are written without locking to memory that another process may read (see `consumer.worker.shared_state`).
"""

from __future__ import annotations

import struct
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

from outbox.errors import StaleRelay, TransportError

#: Size of a heartbeat record.
PULSE_BYTES: Final = 512
#: Field offsets: four `time.monotonic` timestamps, a flag and two length-prefixed strings.
_PROGRESS, _TRIED, _SINCE, _UNTIL, _STOPS, _WAITS, _AT = 0, 8, 16, 24, 32, 33, 272
_TEXT_BYTES: Final = 230

Status = Literal["ok", "waits", "stands still"]


@dataclass(frozen=True, slots=True)
class Loop:
    """The health of one loop.

    Attributes:
        name: ``relay``, ``worker-0``, …
        status: ``ok`` if progressing or idle; ``waits`` if starting, stopping or waiting for a server; ``stands still``
            if stalled.
        seconds: Time since the last progress.
        why: The reason for waiting, or the current operation. May be empty.
    """

    name: str
    status: Status
    seconds: float
    why: str


class Heartbeat:
    """The heartbeat of one loop.

    Args:
        memory: A buffer of `PULSE_BYTES`, zeroed or left by a previous loop. Defaults to a private buffer.
    """

    def __init__(self, memory: memoryview | None = None) -> None:
        self._memory = memoryview(bytearray(PULSE_BYTES)) if memory is None else memory

    # --- writing ---

    def begin(self) -> None:
        """Start tracking progress. A replacement loop inherits its predecessor's last progress time."""
        self._memory[_STOPS] = 0
        self.out()
        if not self._time(_PROGRESS):
            self.step()

    def beat(self) -> None:
        """Record a successful iteration and clear the waiting state."""
        self.step()
        self._memory[_WAITS] = 0

    def step(self) -> None:
        """Record progress within an iteration."""
        struct.pack_into("d", self._memory, _PROGRESS, time.monotonic())

    def waits(self, why: str) -> None:
        """Record a failed attempt that will be retried. Call after every attempt until the next `beat`."""
        struct.pack_into("d", self._memory, _TRIED, time.monotonic())
        self._write(_WAITS, why)

    def into(self, what: str, may_take_seconds: float) -> None:
        """Enter an operation that may run for `may_take_seconds` or the stall timeout, whichever is longer."""
        now = time.monotonic()
        struct.pack_into("dd", self._memory, _SINCE, now, now + may_take_seconds)
        self._write(_AT, what)

    def out(self) -> None:
        """Leave the operation entered with `into`."""
        self._memory[_AT] = 0
        struct.pack_into("d", self._memory, _UNTIL, 0.0)

    def stops(self) -> None:
        """Record a shutdown request. Safe in a signal handler."""
        self._memory[_STOPS] = 1

    # --- reading ---

    def look(self, name: str, standstill_seconds: float) -> Loop:
        """Return the loop's health, using `standstill_seconds` as the stall timeout."""
        now, progress, waits = time.monotonic(), self._time(_PROGRESS), self._read(_WAITS)
        if not progress:
            return Loop(name, "waits", 0.0, "it has not begun yet")
        seconds = max(0.0, now - progress)
        if self._memory[_STOPS]:  # the requester is responsible for the shutdown deadline
            return Loop(name, "waits", seconds, "it was asked to stop")
        at = f"in {what} for {now - self._time(_SINCE):.0f} s" if (what := self._read(_AT)) else ""
        if now > max(max(progress, self._time(_TRIED)) + standstill_seconds, self._time(_UNTIL)):
            return Loop(name, "stands still", seconds, at or waits or "a server has not answered, or holds a lock")
        return Loop(name, "waits" if waits else "ok", seconds, waits or at)

    def _time(self, part: int) -> float:
        return float(struct.unpack_from("d", self._memory, part)[0])

    def _write(self, part: int, text: str) -> None:
        written = text.encode()[:_TEXT_BYTES]
        self._memory[part] = 0
        self._memory[part + 1 : part + 1 + len(written)] = written
        self._memory[part] = len(written)

    def _read(self, part: int) -> str:
        return bytes(self._memory[part + 1 : part + 1 + self._memory[part]]).decode(errors="replace")


class Health:
    """The health of all loops of one command.

    Args:
        pulses: Heartbeats by loop name.
        standstill_seconds: Time without a heartbeat after which a loop is stalled.
    """

    def __init__(self, pulses: Mapping[str, Heartbeat], standstill_seconds: float) -> None:
        self._pulses, self._standstill_seconds = pulses, standstill_seconds

    def loops(self) -> list[Loop]:
        """Return the current health of each loop."""
        return [pulse.look(name, self._standstill_seconds) for name, pulse in self._pulses.items()]


def reason(error: BaseException) -> str:
    """Describe why a loop is waiting after this error. Addresses and data are left to the log."""
    if isinstance(error, TransportError):
        return f"Redis is away or refuses: {error.code}"
    if isinstance(error, StaleRelay):
        return f"stream {error.stream} belongs to a later epoch than this database"
    return "PostgreSQL is away or refuses"
