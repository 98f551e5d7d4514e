"""Blocking reads from job queues."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence

from outbox import clock
from outbox.errors import TransportError, TransportUnavailable
from outbox.transport.queue.codec import parse_deliveries
from outbox.transport.queue.listeners import ListenerPool
from outbox.transport.queue.scripts import CLAIM, log_lost
from outbox.transport.redis.owners import set_owners
from outbox.transport.redis.scripts import ScriptRunner
from outbox.transport.redis.servers import Servers
from outbox.transport.types import READ_BYTES, Delivery

#: Maximum wait for a notification, which may be lost.
_POLL_SECONDS = 1.0


class QueueReader:
    """Claims ready jobs, waiting for a notification or the next due time if there are none."""

    def __init__(
        self, servers: Servers, run_script: ScriptRunner, key: Callable[[str], str], claim_ms: int, history_size: int
    ) -> None:
        self._run_script = run_script
        self._key = key
        self._claim_ms = claim_ms
        self._history_size = history_size
        self._listeners = ListenerPool(servers)
        #: Read errors by group and stream, deferred because other queues returned jobs.
        self._deferred_errors: dict[tuple[str, str], TransportError] = {}

    def close(self) -> None:
        """Close the idle pub/sub connections."""
        self._listeners.close()

    def read(
        self, group: str, consumer: str, streams: Sequence[str], count: int, block_seconds: float
    ) -> list[Delivery]:
        """Claim up to `count` jobs per queue, waiting up to `block_seconds` for the first."""
        deadline = clock.monotonic() + block_seconds
        deliveries, delay = self._poll(group, consumer, streams, count)
        if deliveries or block_seconds <= 0:
            return deliveries
        channels = [f"{self._key(stream)}:wake" for stream in streams]
        listener = self._listeners.acquire()
        try:
            while not deliveries and (remaining := deadline - clock.monotonic()) > 0:
                self._listeners.wait(listener, channels, min(remaining, delay, _POLL_SECONDS))
                deliveries, delay = self._poll(group, consumer, streams, count)
        finally:
            if deliveries:
                listener.unsubscribe()  # notifications would accumulate while the worker is busy
            self._listeners.release(listener)
        return deliveries

    def _poll(self, group: str, consumer: str, streams: Sequence[str], count: int) -> tuple[list[Delivery], float]:
        """Return up to `count` jobs per queue, and the seconds until the next job is due.

        If some queues fail while others return jobs, the next call raises the error. Otherwise the failed queues would
        not be reopened as long as the others have jobs.
        """
        for error in [self._deferred_errors.pop((group, stream), None) for stream in streams]:
            if error is not None:
                raise error
        token = secrets.token_hex(8)
        room = READ_BYTES // max(1, len(streams))
        arguments = ("ready", self._claim_ms, count, self._history_size, group, consumer, token, room)
        replies = self._run_script(CLAIM, [(stream, arguments) for stream in streams])
        deliveries: list[Delivery] = []
        failed: dict[str, TransportError] = {}
        delay = float("inf")
        for stream, reply in zip(streams, replies, strict=True):
            if isinstance(reply, TransportError):
                failed[stream] = reply
                continue
            jobs, lost, due_ms, *owner = reply
            log_lost(stream, lost)
            if claimed := parse_deliveries(stream, jobs):
                set_owners(claimed, {stream: owner[0]})
                deliveries += claimed
            if due_ms >= 0:
                delay = min(delay, due_ms / 1000)
        if failed and not deliveries:
            raise next(iter(failed.values()))
        for stream, error in failed.items():
            if not isinstance(error, TransportUnavailable):
                self._deferred_errors[group, stream] = error
        return deliveries, delay
