"""Record a table's existing rows while the application writes, at a pace that leaves room for other events."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Final, TypeVar

import psycopg

from outbox import clock
from outbox.diagnostics.read.topic_backlog import ConsumerBacklog, TopicBacklog
from outbox.errors import SettingsError, TransportError
from outbox.loggers import Logger
from outbox.postgres.schema import check_revision
from outbox.retry import Stop
from outbox.store import Connection, Store
from outbox.store.existing_rows import ExistingRows, PrimaryKey, check_access, table_oid
from outbox.store.recorded_tables import recorded_tables
from outbox.telemetry.repeats import SECONDS, Throttle
from outbox.transport import topic_of

_log = Logger("outbox.record_rows")
_T = TypeVar("_T")

#: Rows per transaction. The application's writes to them wait until it ends.
_PAGE_ROWS: Final = 1000
#: The relay publishes in order, so this is the most events that another topic's event has to wait for.
_MAX_UNSEALED: Final = 5000
#: The most events that a live change has to wait for while a run keeps pace with the consumers.
_MAX_BACKLOG: Final = 1500
#: A third of that, so that the run, the relay and the consumer can each work on a page at the same time.
_PACED_PAGE_ROWS: Final = 500
_POLL_SECONDS: Final = 0.05
_RELAY_IS_BEHIND: Final = "the relay to publish earlier events; check that it is running"
_CONSUMER_IS_BEHIND: Final = (
    "consumer {} to catch up, so that live changes are not delayed; `outbox status` shows whether it is failing"
)
#: Shorter waits are routine, and are not logged.
_QUIET_SECONDS: Final = 2.0
#: A lock timed out, the row moved to another partition, or a low deadlock_timeout chose this transaction.
_CONFLICTS: Final = (
    psycopg.errors.LockNotAvailable,
    psycopg.errors.SerializationFailure,
    psycopg.errors.DeadlockDetected,
)


@dataclass(frozen=True, slots=True)
class Progress:
    """The rows that a run has recorded and refused, and the key after which another run can resume."""

    recorded: int = 0
    refused: int = 0
    after: PrimaryKey | None = None


class Stopped(Exception):
    """The run was asked to stop."""


def open_table(connection: Connection, schema: str, name: str) -> ExistingRows:
    """Return the rows of a recorded table.

    Raises:
        SettingsError: The table does not exist, its changes are not being recorded, or the role lacks a privilege.
        SchemaError: The outbox's tables are missing or have an incompatible revision.
    """
    try:
        tables = {table.oid: table for table in recorded_tables(connection, schema) if table.is_recorded}
    except psycopg.ProgrammingError:  # an earlier revision lacks functions and columns
        check_revision(connection, "outbox", schema)
        raise
    oid = table_oid(connection, name)
    if oid in tables:  # before the revision, which a role without privileges cannot read
        check_access(connection, schema, tables[oid])
    check_revision(connection, "outbox", schema)
    if oid is None or oid not in tables:
        problem = "does not exist" if oid is None else "is not recorded; call outbox_record_changes for it first"
        names = ", ".join(table.name for table in tables.values()) or "none"
        raise SettingsError(f"table {name!r} {problem} (recorded tables: {names})")
    table = tables[oid]
    if table.fault:
        raise SettingsError(f"cannot record table {table.name}: {table.fault}; call outbox_record_changes again first")
    return ExistingRows(connection, schema, table)


@dataclass(frozen=True, slots=True)
class Pacer:
    """The consumers that a run keeps pace with.

    Attributes:
        on_unknown: Receives the reason each time that there is no consumer's backlog to go by.
    """

    backlog: TopicBacklog
    on_unknown: Callable[[str], None]

    def slowest(self) -> ConsumerBacklog | None:
        """Return the backlog of the slowest running consumer, if one is known."""
        try:
            backlog = self.backlog.slowest(_MAX_UNSEALED)
        except (TransportError, psycopg.errors.InsufficientPrivilege) as error:
            self.on_unknown(str(error))
            return None
        if backlog is None:
            self.on_unknown(f"Redis shows no running consumer of topic {self.backlog.topic}")
        return backlog


@dataclass(frozen=True, slots=True)
class RowRecorder:
    """One run over a table. Repeating any part of it is harmless, because each event has a new version.

    Attributes:
        rows_per_second: 0 for no limit. With `pacer`, it applies only while no consumer's backlog is known.
    """

    store: Store
    connection: Connection
    rows: ExistingRows
    rows_per_second: float
    stopping: Stop
    pacer: Pacer | None = None

    def run(self, after: PrimaryKey | None) -> Iterator[Progress]:
        """Record the rows after a key, and yield after each page.

        Raises:
            Stopped: A stop was requested.
        """
        if after is None:
            self._wait_for_writers()
            self._repeat_while_locked(self.rows.begin_repair, "a table lock")
        yield from self._record_pages(after)
        self._repeat_while_locked(self.rows.end_repair, "a table lock")

    def _record_pages(self, after: PrimaryKey | None) -> Iterator[Progress]:
        # Rows that are added later have their own events, and could keep the run from finishing.
        up_to = self.rows.last_key()
        progress = Progress(after=after)
        limits = self._page_limits()
        while up_to is not None:
            advanced = self._record_page(progress, up_to, next(limits))
            if advanced is None:
                return
            progress = advanced
            yield progress
            if progress.after == up_to:
                return

    def _page_limits(self) -> Iterator[int]:
        """Yield the most rows of each page, when that page may be recorded."""
        # The waits for a consumer are many and short, so they are logged as one.
        consumer_wait = _Wait(self.stopping)
        due = clock.monotonic()
        while not self.stopping.is_set():
            self._wait_for_relay()
            if self._wait_for_consumers(consumer_wait):
                limit = _PACED_PAGE_ROWS
            else:
                limit = max(1, int(min(_PAGE_ROWS, self.rows_per_second or _PAGE_ROWS)))
                if self.stopping.wait(max(0.0, due - clock.monotonic())):
                    break
            if self.rows_per_second:
                due = clock.monotonic() + limit / self.rows_per_second
            yield limit
        raise Stopped

    def _record_page(self, progress: Progress, up_to: PrimaryKey, limit: int) -> Progress | None:
        """Record the next page, and then each row that it has skipped. Return None if no rows are left."""
        after = progress.after
        page = self._repeat_while_locked(lambda: self.rows.record_page(after, up_to, limit), "a table lock")
        if page.last is None:
            return None
        progress = replace(progress, recorded=progress.recorded + page.recorded, after=page.last)
        for key in page.skipped:
            progress = self._record_one(progress, key)
        return progress

    def _record_one(self, progress: Progress, key: PrimaryKey) -> Progress:
        shown = ", ".join(map(repr, key))
        try:
            recorded = self._repeat_while_locked(lambda: self.rows.record_one(key), f"the lock on row {shown}")
        except psycopg.errors.CheckViolation as error:
            _log.error("cannot record row %s: %s", shown, error.diag.message_primary, extra={"action": "row_refused"})
            self._repeat_while_locked(self.rows.abandon_repair, "a table lock")
            return replace(progress, refused=progress.refused + 1)
        return replace(progress, recorded=progress.recorded + recorded)

    def _repeat_while_locked(self, call: Callable[[], _T], lock: str) -> _T:
        waiting = _Wait(self.stopping)
        while True:
            try:
                return call()
            except _CONFLICTS:
                waiting.wait(lock)

    def _wait_for_writers(self) -> None:
        """Wait for the open transactions that have written to the table.

        The rows that they insert are not visible yet, and would keep versions that are older than this run. A copy
        would then take those rows for deleted ones.
        """
        earlier = self.rows.writers()
        waiting = _Wait(self.stopping)
        while remaining := earlier & self.rows.writers():
            waiting.wait(f"transaction {min(remaining)}, which has written to the table")

    def _wait_for_consumers(self, consumer_wait: _Wait) -> bool:
        """Wait until every running consumer has room for a page. Return False if there is none to keep pace with."""
        allowed = _MAX_BACKLOG - _PACED_PAGE_ROWS
        relay_wait = _Wait(self.stopping)
        while self.pacer and (backlog := self.pacer.slowest()):
            if backlog.unpublished + backlog.published <= allowed:
                return True
            if backlog.unpublished > allowed:
                relay_wait.wait(self._relay_delay() or _RELAY_IS_BEHIND)
            else:
                consumer_wait.wait(_CONSUMER_IS_BEHIND.format(backlog.consumer))
        return False

    def _wait_for_relay(self) -> None:
        waiting = _Wait(self.stopping)
        while reason := self._relay_delay():
            waiting.wait(reason)

    def _relay_delay(self) -> str | None:
        """Return what the run must wait for, if anything. The relay's pauses protect Redis."""
        for stream, stored in self.store.pauses.all(self.connection).items():
            if topic_of(stream) == self.rows.topic:
                return f"the consumers of stream {stream}, which the relay has paused ({stored.reason})"
        unsealed = self.store.status.unsealed(self.connection, _MAX_UNSEALED)
        if sum(count for count, _ in unsealed.values()) >= _MAX_UNSEALED:
            return _RELAY_IS_BEHIND
        return None


class _Wait:
    """The intervals of one wait, which is logged once it is long, and then every minute."""

    def __init__(self, stopping: Stop) -> None:
        self._stopping = stopping
        self._quiet_until = clock.monotonic() + _QUIET_SECONDS
        self._log = Throttle(SECONDS)

    def wait(self, reason: str) -> None:
        if clock.monotonic() >= self._quiet_until and self._log.allows(reason):
            _log.warning("waiting for %s", reason, extra={"action": "record_rows_waits"})
        if self._stopping.wait(_POLL_SECONDS):
            raise Stopped
