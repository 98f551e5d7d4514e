"""Checks of the tables that `outbox_record_changes` records."""

from __future__ import annotations

from collections.abc import Iterator

from outbox.diagnostics.findings import Finding, ok, warning
from outbox.diagnostics.judge.verdicts import table_unrecorded
from outbox.store import Connection
from outbox.store.recorded_tables import recorded_tables
from outbox.text.counts import format_count


def check_recorded_tables(connection: Connection, schema: str) -> Iterator[Finding]:
    """Check that each recorded table has its triggers."""
    tables = recorded_tables(connection, schema)
    for table in tables:
        if table.fault:
            yield table_unrecorded(table.name, table.fault)
        elif table.new_partitions:
            yield warning(
                "partition-truncate",
                f"table {table.name} has {format_count(len(table.new_partitions), 'new partition')}, such as "
                f"{table.new_partitions[0]}: a TRUNCATE that names only such a partition is not recorded",
                "If you truncate single partitions, call outbox_record_changes for the table again.",
            )
    if not any(table.fault for table in tables):
        yield ok("table-unrecorded", f"{format_count(len(tables), 'recorded table')} checked")
