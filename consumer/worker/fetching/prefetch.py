"""Prefetch deliveries during processing, so that Redis, PostgreSQL and the worker run concurrently."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

from consumer.worker.deliveries import PREFETCHED, Deliveries
from outbox.transport import Delivery


class Prefetcher:
    """Runs one read at a time in a short-lived thread."""

    def __init__(self, deliveries: Deliveries) -> None:
        self._deliveries = deliveries
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None

    def begin(self, read: Callable[[], Sequence[Delivery]]) -> None:
        """Start a read, unless the previous result has not been taken."""
        if self._thread is None:
            thread = threading.Thread(target=self._run, args=[read], name="read-ahead", daemon=True)
            with suppress(RuntimeError):  # no thread available: the worker reads on demand
                thread.start()
                self._thread = thread  # only a started thread can be joined

    def _run(self, read: Callable[[], Sequence[Delivery]]) -> None:
        try:
            self._deliveries.add(read(), PREFETCHED)
        except Exception as error:
            self._error = error

    def wait(self) -> None:
        """Wait for the read. Thread-safe."""
        if thread := self._thread:  # another thread may take it meanwhile
            thread.join()

    def take(self) -> list[Delivery]:
        """Wait for the read, and return its deliveries as if they had just been received.

        Raises:
            TransportError: The read failed.
        """
        self.wait()
        self._thread, error, self._error = None, self._error, None
        if error:
            raise error
        return self._deliveries.forget(self._deliveries.of(PREFETCHED))
