"""Pub/sub notifications that wake idle workers."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence

from outbox import clock
from outbox.errors import TransportError
from outbox.loggers import Logger
from outbox.transport.redis.servers import Listener, Servers

_log = Logger("outbox.transport.list")


class ListenerPool:
    """Reusable listeners, one per waiting thread."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._idle: list[Listener] = []
        self._process_id = os.getpid()
        self._failure_logged = False

    def acquire(self) -> Listener:
        """Return a listener for exclusive use until `release`."""
        if self._process_id != os.getpid():  # after a fork, the listeners belong to the parent
            self._idle, self._process_id = [], os.getpid()
        try:
            return self._idle.pop()
        except IndexError:
            return Listener(self._servers)

    def release(self, listener: Listener) -> None:
        """Return a listener to the pool."""
        self._idle.append(listener)

    def wait(self, listener: Listener, channels: Sequence[str], seconds: float) -> None:
        """Wait up to `seconds` for a notification. Sleep instead if pub/sub is unavailable."""
        try:
            if listener.subscribe(channels):
                self._failure_logged = False
                return  # a new subscription may have missed a notification
        except TransportError as error:
            if not self._failure_logged:
                self._failure_logged = True
                _log.warning(
                    "cannot subscribe to job notifications; polling instead: %s", error, extra={"action": "deaf"}
                )
        started = clock.monotonic()
        try:
            listener.wait(seconds)
        except TransportError:  # the next poll reports a persistent error
            time.sleep(max(0.0, seconds - (clock.monotonic() - started)))

    def close(self) -> None:
        """Close the idle listeners."""
        while self._idle:
            self._idle.pop().close()
