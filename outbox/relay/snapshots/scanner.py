"""Take and delete snapshots, one at a time, in a thread and on a connection of its own.

Invariants:

* A scan is followed by a rest of `REST_FACTOR` times its duration, even if it fails. Whatever consumers request, a
  relay therefore scans for at most a fifth of the time.
* A scan is canceled if DDL waits for it, because the application's queries wait behind that DDL.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Final

import psycopg

from outbox import clock
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.snapshots.background import Background
from outbox.scheduler import Timer
from outbox.store.recorded_tables import RecordedTable
from outbox.store.snapshots import Snapshots, Unreadable
from outbox.text.exceptions import SafeError

_log = Logger("outbox.relay")

REST_FACTOR: Final = 4
#: A snapshot is deleted when no copy has read it for this long.
_UNREAD_SECONDS: Final = 600.0
#: Interval for checking whether DDL waits for a scan.
_CHECK_SECONDS: Final = 0.25


class Scanner:
    """Runs the scans. Only the relay's own thread calls its methods.

    Attributes:
        failures: By topic, why its last scan failed, if the one before failed too. A lost connection is routine.
    """

    def __init__(self, context: RelayContext) -> None:
        self._context = context
        self._background = Background(context, "snapshot")
        self._rest = Timer()
        self._scanned: RecordedTable | None = None  # while its scan runs
        self._check = Timer()
        self._is_giving_way = False  # tells this relay's cancellation from an administrator's
        self._failed_topics: set[str] = set()  # those whose last scan failed
        self.failures: dict[str, str] = {}

    @property
    def is_scanning(self) -> bool:
        return self._background.is_running

    @property
    def is_ready(self) -> bool:
        return not self.is_scanning and self._rest.is_due()

    @property
    def due_at(self) -> float:
        return self._check.due_at if self._scanned else math.inf

    def run_due(self) -> None:
        """Cancel a scan for which DDL waits. The next request starts another."""
        table = self._scanned
        if table is None or not self._check.is_due():
            return
        self._check.reset(_CHECK_SECONDS)
        if Snapshots(self._context.store.schema).is_blocking(self._context.connect(), table):
            self._is_giving_way = True
            self._background.cancel()

    def start(self, table: RecordedTable, floor: int) -> None:
        """Begin a scan. Requires `is_ready`."""
        self._scanned = table
        self._is_giving_way = False
        self._check.reset(_CHECK_SECONDS)
        self._background.start(partial(self._scan, table, floor))

    def delete_unread(self) -> None:
        """Begin to delete the snapshots that nobody reads, unless a scan is running."""
        if not self.is_scanning:
            self._background.start(self._delete_unread)

    def close(self) -> None:
        """Cancel any scan. Its snapshot is rolled back."""
        self._background.close()

    def _scan(self, table: RecordedTable, floor: int) -> None:
        started = clock.monotonic()
        try:
            pages = self._take(table, floor)
        except psycopg.errors.LockNotAvailable:  # the next request tries again
            self.failures.pop(table.topic, None)
        except (psycopg.Error, Unreadable) as error:
            if self._is_giving_way:
                self._record_cancellation(table)
            else:
                self._record_failure(table, error)
        else:
            self._failed_topics.discard(table.topic)
            self.failures.pop(table.topic, None)
            if pages is not None:
                seconds = clock.monotonic() - started
                extra = {"action": "snapshot_taken", "topic": table.topic}
                _log.info("took a snapshot of table %s in %.1f s (pages: %d)", table.name, seconds, pages, extra=extra)
        finally:
            self._scanned = None
            self._rest.reset(REST_FACTOR * (clock.monotonic() - started))

    def _take(self, table: RecordedTable, floor: int) -> int | None:
        with self._background.connect() as connection:
            return Snapshots(self._context.store.schema).take(connection, table, floor)

    def _delete_unread(self) -> None:
        try:
            with self._background.connect() as connection:
                Snapshots(self._context.store.schema).delete_unread(connection, _UNREAD_SECONDS)
        except psycopg.OperationalError as error:
            _log.debug("could not delete unread snapshots, which is tried again: %s", SafeError(error).summary())
        except psycopg.Error as error:  # such as a missing privilege, which leaves the rows' values stored
            extra = {"action": "snapshot_failed"}
            _log.warning("cannot delete unread snapshots: %s", SafeError(error).summary(), extra=extra)

    def _record_cancellation(self, table: RecordedTable) -> None:
        self.failures.pop(table.topic, None)
        _log.info(
            "canceled the snapshot of table %s, because a statement such as ALTER TABLE waited for it; it is repeated",
            table.name,
            extra={"action": "snapshot_canceled", "topic": table.topic},
        )

    def _record_failure(self, table: RecordedTable, error: Exception) -> None:
        reason = str(error) if isinstance(error, Unreadable) else SafeError(error).summary()
        if table.topic not in self._failed_topics:
            self._failed_topics.add(table.topic)
            _log.debug("could not take a snapshot of table %s, which is tried again: %s", table.name, reason)
            return
        if reason != self.failures.get(table.topic) and not self._background.is_closed:
            extra = {"action": "snapshot_failed", "topic": table.topic}
            _log.warning("cannot take a snapshot of table %s: %s", table.name, reason, extra=extra)
        self.failures[table.topic] = reason
