"""Checks of the tables that `outbox_record_changes` records."""

from __future__ import annotations

from collections.abc import Iterator

from outbox.diagnostics.findings import Finding, ok, warning
from outbox.diagnostics.judge.tables import table_problems
from outbox.store import Connection, Store
from outbox.store.recorded_tables import recorded_tables
from outbox.text.counts import format_count
from outbox.transport import topic_of


def check_recorded_tables(connection: Connection, store: Store) -> Iterator[Finding]:
    """Check that the copies of each recorded table can follow it."""
    tables = recorded_tables(connection, store.schema)
    read_topics = {topic_of(group.stream) for group in store.groups.all(connection)}
    problems = list(table_problems(tables, read_topics))
    yield from problems
    for table in tables:
        if table.new_partitions and not table.fault:
            yield warning(
                "partition-truncate",
                f"table {table.name} has {format_count(len(table.new_partitions), 'new partition')}, such as "
                f"{table.new_partitions[0]}: a TRUNCATE that names only such a partition is not recorded",
                "If you truncate single partitions, call outbox_record_changes for the table again.",
            )
    if not problems:
        count = sum(table.is_recorded for table in tables)
        yield ok("table-unrecorded", f"{format_count(count, 'recorded table')} checked")
