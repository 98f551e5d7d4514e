"""Run one suspected poison message at a time among the workers of a process.

A crash counts against every running event. Two consumers that retried their suspects together would crash together
each time, and the harmless event would be dead-lettered with the poison message.
"""

from __future__ import annotations

import threading

#: An event with more unexplained deliveries than this is a suspected poison message.
SUSPECT_AFTER = 2
#: Maximum wait for the lock. It outlasts another worker's empty poll, which may recur at the same instants as ours.
_WAIT_SECONDS = 0.05


class SuspectLock:
    """One worker's handle on a lock that it holds from before it counts a suspect's delivery until the outcome."""

    def __init__(self, shared: threading.Lock | None = None) -> None:
        self._lock = shared or threading.Lock()
        self.is_held = False

    def acquire(self) -> bool:
        """Return whether this worker may start a suspect."""
        self.is_held = self.is_held or self._lock.acquire(timeout=_WAIT_SECONDS)
        return self.is_held

    def release(self) -> None:
        """Release the lock if this worker holds it."""
        if self.is_held:
            self.is_held = False
            self._lock.release()
