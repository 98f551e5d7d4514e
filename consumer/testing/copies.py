"""Write a kept copy's rows as a worker does, but keep their versions in memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

from consumer.copies.catalog import check_table
from consumer.copies.changes import newest_by_key, write_events
from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Layout
from consumer.ledger import Connection
from consumer.ledger.bound_values import as_settings, has_bound_values
from consumer.ledger.statements import ApplicationConnection
from consumer.processing.transactions import CopyInvocation
from consumer.testing.ledger import MemoryVersions
from outbox.envelope import Envelope
from outbox.errors import SettingsError

Query = Callable[[str], list[tuple[Any, ...]]]


def require_postgresql(copy: KeptCopy, *, is_postgresql: bool) -> None:
    if not is_postgresql:
        raise SettingsError(
            f"keep_copy: a Rehearsal needs PostgreSQL for table {copy.table}; pass it a sessionmaker that is bound to "
            "a PostgreSQL database, such as sessionmaker(outbox_engine)"
        )


def copy_invocation(copy: KeptCopy, versions: MemoryVersions, query: Query) -> CopyInvocation:
    """Prepare the writes of the transaction in which `query` runs.

    Raises:
        SettingsError: A worker would refuse the table.
    """
    connection = cast(Connection, ApplicationConnection(partial(_query_bound, query)))
    layout = check_table(connection, copy)
    return CopyInvocation(partial(_apply, copy, versions, connection, layout))


def _query_bound(query: Query, statement: str) -> list[tuple[Any, ...]]:
    if has_bound_values(statement):
        storing, statement = as_settings(statement)
        query(storing)
    return query(statement)


def _apply(
    copy: KeptCopy, versions: MemoryVersions, connection: Connection, layout: Layout, events: Sequence[Envelope]
) -> None:
    current = []
    for event in newest_by_key(copy, events):
        row = copy.topic, event.key or ""
        version = event.version or 0
        if version >= versions.of_rows.get(row, 0):
            versions.of_rows[row] = version
            current.append(event)
    write_events(connection, copy, layout, current)
