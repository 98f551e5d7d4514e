"""Run slow work on recorded tables beside the relay's loop, so that it does not hold up publishing."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import psycopg

from outbox.postgres import connections, watchdog
from outbox.relay.context import RelayContext
from outbox.store import Connection

_CANCEL_SECONDS: Final = 2.0


class Background:
    """Runs one task at a time in a thread. Neither a thread nor a connection outlives a task."""

    def __init__(self, context: RelayContext, purpose: str) -> None:
        self._context = context
        self._purpose = purpose
        self._thread: threading.Thread | None = None
        self._connection: Connection | None = None
        self.is_closed = False

    @property
    def is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def start(self, task: Callable[[], None]) -> None:
        """Begin a task. Requires that none is running."""
        self._thread = threading.Thread(target=task, name=f"outbox-{self._purpose}", daemon=True)
        self._thread.start()

    @contextmanager
    def connect(self) -> Iterator[Connection]:
        """Open the task's connection, in autocommit mode."""
        url = self._context.settings.database_url.get_secret_value()
        with connections.connect(url, f"outbox {self._purpose}", autocommit=True) as connection:
            self._connection = connection
            watchdog.watch(connection, url=url)
            yield connection

    def cancel(self) -> None:
        """Cancel the task's statement, if it is executing one."""
        if connection := self._connection:
            with suppress(psycopg.Error):
                connection.cancel_safe(timeout=_CANCEL_SECONDS)

    def close(self) -> None:
        """Cancel the task's statement, and wait briefly for the task to end."""
        self.is_closed = True
        if self._thread and self.is_running:
            self.cancel()
            self._thread.join(_CANCEL_SECONDS)
