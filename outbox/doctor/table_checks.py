"""Checks of the tables that `outbox_record_changes` records."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

from outbox.diagnostics.facts import OutboxFacts
from outbox.diagnostics.findings import Finding, ok, warning
from outbox.diagnostics.judge.tables import table_problems
from outbox.errors import TransportError
from outbox.postgres.roles import SNAPSHOTS, missing_privileges
from outbox.store import Connection, Store, groups_by_stream
from outbox.store.recorded_tables import RecordedTable, recorded_tables
from outbox.store.snapshots import Snapshots
from outbox.text.counts import format_count
from outbox.transport import Router, topic_of
from outbox.transport.readers import readers_by_topic
from outbox.transport.reports import ConsumerStatus


def check_recorded_tables(
    connection: Connection, store: Store, router: Router, outbox: OutboxFacts | None = None
) -> Iterator[Finding]:
    """Check that the copies of each recorded table can follow it. It also runs if `outbox` could not be read."""
    if outbox is None or not outbox.exists:
        tables = recorded_tables(connection, store.schema)
        outbox = OutboxFacts(tables=tables, groups=groups_by_stream(store.groups.all(connection)))
    groups = [(stream, name) for stream, names in outbox.groups.items() for name in names]
    consumers: list[ConsumerStatus] = []
    if any(table.stale or not table.is_filled for table in outbox.tables):
        with suppress(TransportError):  # the checks of Redis report it
            consumers += router.reports.read().values()
    read_topics = {topic_of(stream) for stream, _ in groups}
    problems = list(table_problems(outbox.tables, read_topics, readers_by_topic(groups, consumers)))
    yield from problems
    for table in outbox.tables:
        if table.new_partitions and not table.fault:
            yield warning(
                "partition-truncate",
                f"table {table.name} has {format_count(len(table.new_partitions), 'new partition')}, such as "
                f"{table.new_partitions[0]}: a TRUNCATE that names only such a partition is not recorded",
                "If you truncate single partitions, call outbox_record_changes for the table again.",
            )
    recorded = [table for table in outbox.tables if table.is_recorded]
    if recorded:
        yield from _check_snapshot_rights(connection, store.schema, recorded)
    if not problems:
        yield ok("table-unrecorded", f"{format_count(len(recorded), 'recorded table')} checked")


def _check_snapshot_rights(connection: Connection, schema: str, tables: Sequence[RecordedTable]) -> Iterator[Finding]:
    if missing := missing_privileges(connection, schema, SNAPSHOTS):
        yield warning(
            "snapshot-rights",
            f"this role lacks {', '.join(missing)}: as a relay, it cannot fill or resync kept copies",
            f"Grant it these privileges in schema {schema}, and INSERT (data) on outbox_snapshots, "
            "which lets it read the listed columns of all recorded tables.",
        )
        return
    for table in tables:
        if refusal := Snapshots(schema).refusal(connection, table):
            yield warning("snapshot-rights", refusal, "Until then, the relay cannot fill or resync its kept copies.")
