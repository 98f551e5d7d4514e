"""Drop expired outbox partitions and their sealed batches."""

from __future__ import annotations

from dataclasses import dataclass

from outbox.store import Connection, Store, Window

#: Maximum rows or batches deleted per statement, to keep locks short.
_LIMIT = 5000


@dataclass(frozen=True, slots=True)
class Dropped:
    """The result of a retention pass.

    Attributes:
        partitions: Names of the dropped partitions.
        rows: Rows deleted from the default partition.
        batches: Sealed batches deleted.
    """

    partitions: list[str]
    rows: int
    batches: int


def purge_expired(store: Store, connection: Connection, settled: Window, before: int, keep_seconds: float) -> Dropped:
    """Drop settled rows, and batches numbered below `before`, that are older than `keep_seconds`.

    Each call does a bounded amount of work; repeat until nothing is dropped. Concurrent calls are safe: each step
    determines the remaining work itself and releases its locks.

    Args:
        connection: Must be in autocommit mode.
        settled: Every row visible in its `snap` (up to position `after` if it is open) has been published, and
            acknowledged by all groups that need it.
    """
    partitions = []
    while name := store.retention.drop_partition(connection, settled, keep_seconds):
        partitions.append(name)
    rows = store.retention.delete_from_default(connection, settled, keep_seconds, _LIMIT)
    return Dropped(partitions, rows, store.retention.delete_batches(connection, before, keep_seconds, _LIMIT))
