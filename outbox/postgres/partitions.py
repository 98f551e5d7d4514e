"""Partition maintenance for the outbox and the ledger: create partitions in advance and drop expired ones.

Only managed partitions (`Partition.ours`) are dropped. Failures are logged periodically and retried with backoff.
Meanwhile, rows of the affected range go to the default partition and processing continues.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

import psycopg
from psycopg import sql

from outbox import clock
from outbox.postgres.partition_log import MaintenanceLog
from outbox.postgres.partitioned_table import Connection, NeedsLock, Partition, PartitionedTable
from outbox.retry import is_database_unavailable

#: Exponential backoff: initial delay, maximum after lock contention, and maximum after other failures.
_FIRST_PAUSE_SECONDS, _LOCK_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 5.0, 30.0, 600.0


class Partitions:
    """Maintains the partitions of one table and tracks recent failures. Takes the arguments of `PartitionedTable`."""

    def __init__(
        self, schema: str, table: str, column: str, unit: Callable[[str], int] = int, bound: Callable[[int], str] = str
    ) -> None:
        self._table = PartitionedTable(schema, table, column, unit, bound)
        self._failures, self._due = 0, 0.0
        self._log = MaintenanceLog(schema, table)

    def present(self, connection: Connection) -> list[Partition]:
        """Return the attached partitions in ascending order."""
        return self._table.present(connection)

    def create(self, connection: Connection, low: int, last: int, width: int, busy: int) -> int:
        """Create the missing partitions that start between `low` and `last`, and return the number created.

        Each is created in its own transaction, which also moves its rows out of the default partition, as PostgreSQL
        requires. A range with more than `MOVED_ROWS` such rows is skipped, to avoid blocking writers.

        Lock waits time out after 250 ms. Locks are held for the move and for PostgreSQL's scan of the default
        partition, limited to 1 s per statement (2 s if this process freezes). Slower work is left for a later call. If
        several processes run concurrently, one creates the partition and the others skip it.

        Args:
            connection: Must be in autocommit mode.
            width: Units per partition; fewer if an existing partition starts earlier.
            busy: Ranges that start at or before this unit may have concurrent readers or writers.

        Raises:
            psycopg.errors.InsufficientPrivilege: The current role cannot manage partitions.
            psycopg.OperationalError: PostgreSQL is unavailable.
        """
        present = self.present(connection)
        default = next((found for found in present if found.default), None)
        if default is None:
            self._log.default_missing()
        if clock.monotonic() < self._due:
            return 0
        created, failed, longest = 0, False, _LONGEST_PAUSE_SECONDS
        for start, end in _gaps(present, low, last, width):
            name = self._table.partition_name(start, end)
            try:
                if self._name_exists(connection, name):
                    continue
                created += self._table.add(connection, default, start, end, start <= busy)
            except (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected, NeedsLock):
                self._log.blocked(name, self._failures)
                failed, longest = True, _LOCK_PAUSE_SECONDS
                break
            except psycopg.errors.QueryCanceled:
                self._log.too_slow(name, default.name if default else "the partition")
                failed = True
                break
            except psycopg.errors.InsufficientPrivilege:
                raise
            except psycopg.Error as error:
                if is_database_unavailable(error):
                    raise
                failed = True
                self._log.creation_failed(name, error)
        self._failures = 0 if not failed else 1 if created else self._failures + 1
        if failed:
            self._due = clock.monotonic() + min(_FIRST_PAUSE_SECONDS * 2 ** min(self._failures - 1, 10), longest)
        return created

    def _name_exists(self, connection: Connection, name: str) -> bool:
        """Whether another relation has the name that a new partition would get."""
        if not self._table.relation_exists(connection, name):
            return False
        if all(found.name != name for found in self.present(connection)):  # otherwise it was created concurrently
            self._log.name_conflict(name)
        return True

    def drop_oldest(
        self,
        connection: Connection,
        is_old: Callable[[Partition], bool],
        retained: Callable[[Partition], sql.Composed | None] = lambda _: None,
    ) -> str | None:
        """Drop the lowest managed partition that satisfies `is_old`, and return its name.

        Checks without a lock, then again under ACCESS EXCLUSIVE on the parent and the partition. Partitions with
        dependent objects are skipped. Returns None if none qualifies, a lock wait exceeds 250 ms, the partition was
        detached meanwhile, or another process is dropping one.

        Args:
            connection: Must be in autocommit mode.
            retained: Returns a statement that reinserts the partition's rows that must outlive it, if any. It is called
                before locking, and the statement runs in the transaction of the drop.

        Raises:
            psycopg.errors.InsufficientPrivilege, psycopg.OperationalError: See `create`.
        """
        with suppress(psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected, psycopg.errors.UndefinedTable):
            for old in self.present(connection):
                if not old.ours or not is_old(old):
                    continue
                reinsert = retained(old)
                try:
                    return old.name if self._table.drop(connection, old, is_old, reinsert) else None
                # CheckViolation: there is no default partition for the retained rows.
                except (psycopg.errors.DependentObjectsStillExist, psycopg.errors.CheckViolation) as error:
                    self._log.drop_failed(old.name, error)
        return None

    def default(self, connection: Connection) -> sql.Identifier | None:
        """The default partition, None if there is none."""
        return next((sql.Identifier(p.schema, p.name) for p in self.present(connection) if p.default), None)


def covered_until(present: Sequence[Partition], start: int) -> int:
    """Return the first unit at or after `start` that no partition covers."""
    for found in present:
        if found.low <= start < found.high:
            start = found.high
    return start


def _gaps(present: Sequence[Partition], low: int, last: int, width: int) -> Iterator[tuple[int, int]]:
    """Yield uncovered ranges of at most `width` units that start between `low` and `last`."""
    while (low := covered_until(present, low)) <= last:
        high = min([low + width, *(found.low for found in present if found.low > low)])
        yield low, high
        low = high
