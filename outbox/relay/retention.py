"""Remove expired outbox partitions, rows and batches."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import psycopg

from outbox.store import Connection, Expiry, Store

#: Maximum rows or batches deleted per statement, to keep locks short.
_LIMIT = 5000


@dataclass(frozen=True, slots=True)
class Dropped:
    """The result of a retention pass.

    Attributes:
        partitions: Names of the dropped partitions.
        rows: Rows deleted from the default partition, and from partitions that fill slowly or that a backlog retains.
        batches: Sealed batches deleted.
        has_more: A step is unfinished, so another pass should follow at once.
    """

    partitions: list[str]
    rows: int
    batches: int
    has_more: bool = False


def purge_expired(store: Store, connection: Connection, expiry: Expiry, newest: int) -> Dropped:
    """Remove the rows that `expiry` describes, and the expired batches before every backlog and before `newest`.

    Each call does a bounded amount of work; repeat while `Dropped.has_more`. Concurrent calls are safe: each step
    determines the remaining work itself and releases its locks.

    Args:
        connection: Must be in autocommit mode.
    """
    retention = store.retention
    partitions = []
    while name := retention.drop_partition(connection, expiry):
        partitions.append(name)
    thinned = retention.thin_partition(connection, expiry, _LIMIT)
    from_default = retention.delete_from_default(connection, expiry, _LIMIT)
    batches = retention.delete_batches(
        connection, min([newest, *expiry.backlogs.values()]), expiry.keep_seconds, _LIMIT
    )
    # Last, so that a role without privileges on the partitions still completes the other steps.
    overdue = None
    with suppress(psycopg.errors.UndefinedTable):  # another relay has dropped the partition
        overdue = retention.delete_overdue(connection, expiry, _LIMIT)
    # Under steady load, something expires during every pass. Only an unfinished step justifies another.
    has_more = _LIMIT in (from_default, batches) or thinned is not None or overdue is not None
    rows = from_default + (thinned or 0) + (overdue or 0)
    return Dropped(partitions, rows, batches, has_more)
