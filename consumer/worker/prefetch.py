"""Prefetch deliveries during processing, so that Redis, PostgreSQL and the worker run concurrently."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

from outbox.transport import Delivery


class Prefetcher:
    """Runs one read at a time in a short-lived thread. Prefetched deliveries are pending for this process."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._found: Sequence[Delivery] = ()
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
            self._found = read()
        except Exception as error:
            self._error = error

    @property
    def held(self) -> Sequence[Delivery]:
        """The deliveries prefetched so far."""
        return self._found

    def wait(self) -> Sequence[Delivery]:
        """Wait for the read and return its deliveries. Only `take` raises a read error."""
        if thread := self._thread:  # another thread may take it meanwhile
            thread.join()
        return self._found

    def take(self) -> list[Delivery]:
        """Wait for the read and transfer its deliveries to the caller.

        Raises:
            TransportError: The read failed.
        """
        found, error = list(self.wait()), self._error
        self._thread, self._found, self._error = None, (), None
        if error:
            raise error
        return found
