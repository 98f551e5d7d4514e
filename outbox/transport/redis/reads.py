"""Blocking reads on several streams, for servers on which a command can address only one hash slot.

Each stream is read by its own thread. A reply that arrives after `read` has returned goes to the next call. Each stream
has at most one read in flight, which preserves its order.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from typing import Any

from outbox import clock
from outbox.errors import TransportError
from outbox.posix import register_at_fork

#: Maximum concurrent stream reads per transport, each on its own connection. Further reads are queued.
_MAX_READERS = 256
#: Allowance for a late blocking timeout: the server checks ten times per second (setting ``hz``).
_LATE_SECONDS = 0.15
#: Time to wait for in-flight reads on close. Entries that a longer read receives are later claimed by other workers.
_CLOSE_SECONDS = 1.0

#: Builds the read command for one key, or for several keys on the same server.
ReadBuilder = Callable[[Sequence[str]], tuple[Any, ...]]


class ParallelReads:
    """One concurrent read per stream.

    Args:
        run: Runs a command on the server of a key. It may return or raise a `TransportError`.
    """

    def __init__(self, run: Callable[[str, tuple[Any, ...]], Any]) -> None:
        self._run = run
        self._reset()
        _instances.add(self)

    def _reset(self) -> None:
        self._readers = ThreadPoolExecutor(_MAX_READERS, thread_name_prefix="outbox-read")
        self._reads: dict[tuple[tuple[str, str], str], Future[Any]] = {}
        self._reads_deadline = 0.0
        self._failures: list[TransportError] = []  # one at most

    def read(
        self, reader: tuple[str, str], keys: Sequence[str], command: ReadBuilder, block_seconds: float
    ) -> list[Any]:
        """See `outbox.transport.redis.servers.Servers.read`."""
        if self._failures:
            raise self._failures.pop()
        deadline = clock.monotonic() + block_seconds + _LATE_SECONDS
        self._reads_deadline = max(self._reads_deadline, deadline)
        started = [self._start_read(reader, key, command([key])) for key in keys if (reader, key) not in self._reads]
        if not block_seconds:
            wait(started)
        while True:
            replies = self._collect(reader)
            in_flight = [future for key in keys if (future := self._reads.get((reader, key)))]
            if replies or self._failures or not in_flight or clock.monotonic() >= deadline:
                break
            wait(in_flight, max(0.0, deadline - clock.monotonic()), FIRST_COMPLETED)
        if self._failures and not replies:
            raise self._failures.pop()
        return replies

    def _start_read(self, reader: tuple[str, str], key: str, command: tuple[Any, ...]) -> Future[Any]:
        future = self._readers.submit(lambda: self._run(key, command))
        self._reads[reader, key] = future
        return future

    def _collect(self, reader: tuple[str, str]) -> list[Any]:
        """Return the replies of completed reads, and save the first error for `read` to raise."""
        replies = []
        for owner, key in [each for each, future in self._reads.items() if each[0] == reader and future.done()]:
            try:
                reply = self._reads.pop((owner, key)).result()
            except TransportError as error:
                reply = error
            if isinstance(reply, TransportError):
                self._failures = self._failures or [reply]
            elif reply:
                replies.append(reply)
        return replies

    def unread(self) -> Mapping[tuple[str, str], list[Any]]:
        """See `outbox.transport.redis.servers.Servers.unread`."""
        wait(self._reads.values(), min(_CLOSE_SECONDS, max(0.0, self._reads_deadline - clock.monotonic())))
        return {reader: self._collect(reader) for reader in {reader for reader, _ in self._reads}}

    def close(self) -> None:
        """Cancel the queued reads."""
        self._readers.shutdown(wait=False, cancel_futures=True)


_instances: weakref.WeakSet[ParallelReads] = weakref.WeakSet()


def _after_fork() -> None:
    for reads in _instances:  # a forked child inherits no threads
        reads._reset()


register_at_fork(after_in_child=_after_fork)
