"""What the copies of a recorded table cannot follow, for the status, the doctor and Django's ``migrate``."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from outbox.diagnostics.findings import Finding, error, warning
from outbox.store.recorded_tables import RecordedTable
from outbox.transport.reports import ConsumerStatus

_REMOVE_CONSUMERS: Final = "remove any consumers of the topic (docs/how-to/services.md)"


def table_problems(
    tables: Iterable[RecordedTable], read_topics: Collection[str], self_filling: Collection[str] = ()
) -> Iterator[Finding]:
    """Report the most urgent problem of each table, given the topics that have a consumer and `self_filling_topics`."""
    for table in tables:
        if finding := _problem(table, table.topic in read_topics, table.topic in self_filling):
            yield finding


def self_filling_topics(readers: set[tuple[str, str]], consumers: Iterable[ConsumerStatus]) -> set[str]:
    """Return the topics of which every reader keeps a copy, which needs no events of the existing rows.

    Args:
        readers: Pairs of a topic and the name of a consumer that reads it.
    """
    keepers = {(copy.topic, consumer.name) for consumer in consumers for copy in consumer.copies}
    return {topic for topic, _ in keepers} - {topic for topic, _ in readers - keepers}


def _problem(table: RecordedTable, is_read: bool, is_self_filling: bool) -> Finding | None:
    if table.dropped:
        return error(
            "table-unrecorded",
            f"events of table {table.name} lack a field, because {table.fault}",
            f"Once no consumer needs the field, record the other columns in a migration{_call(table)}. "
            "If another column has replaced it, list that too, as 'COLUMN AS FIELD'.",
        )
    if table.fault:
        return error(
            "table-unrecorded",
            f"changes of table {table.name} can go unrecorded, because {table.fault}",
            f"Record it again in a migration{_call(table)}. Then {_repair(table)}. "
            "If it has no copies, call outbox_stop_recording.",
        )
    if not table.is_recorded:
        return _ended(table, is_read)
    if table.stale:
        what = f"copies of table {table.name} can be wrong, because {table.stale}"
        return error("table-unrecorded", what, f"To repair them, {_repair(table)}.")
    if is_read and not (table.is_filled or is_self_filling):
        what = f"copies of table {table.name} are incomplete, because its existing rows were not recorded"
        return warning("table-unrecorded", f"{what} with all its listed columns", f"Run `{_record_rows(table)}`.")
    if table.is_state_hidden:
        what = f"copies of table {table.name} were not checked, because this role cannot read outbox_recordings"
        return warning("table-unrecorded", what, "Apply the output of `outbox roles`, or grant SELECT on that table.")
    if table.is_unconverted:
        what = f"table {table.name} still has the triggers of 0.6.0, which refuse changes to its listed columns"
        return warning(
            "table-unrecorded", what, "Call outbox_record_changes for it again, as the role that recorded it."
        )
    return None


def _ended(table: RecordedTable, is_read: bool) -> Finding | None:
    """Report a recording that was stopped, or whose table was dropped, while it can have copies."""
    if table.recorder is not None:
        report = error if is_read else warning
        return report(
            "table-unrecorded",
            f"recorded table {table.name} was dropped, and any copies keep its rows",
            f"If another table replaces it, call outbox_record_changes for that one with topic {table.topic}. "
            f"Otherwise, {_REMOVE_CONSUMERS}, and run this in a migration: "
            f"DROP FUNCTION {table.recorder}, {table.reader}",
        )
    if is_read:
        return error(
            "table-unrecorded",
            f"the recording of table {table.name} was stopped, but topic {table.topic} has a consumer",
            f"Call outbox_record_changes with this topic again. Then {_repair(table)}. "
            f"If the copies are not needed, {_REMOVE_CONSUMERS}.",
        )
    return None


def _call(table: RecordedTable) -> str:
    if table.columns is None:
        return " with outbox_record_changes"
    arguments = ", ".join(map(_literal, (table.name, table.topic, table.type)))
    columns = f"ARRAY[{', '.join(map(_literal, table.columns))}]" if table.columns else "'{}'"
    return f": `SELECT outbox_record_changes({arguments}, {columns})`"


def _repair(table: RecordedTable) -> str:
    return f"run `{_record_rows(table)}`; tables that handlers derive keep missed deletions (docs/how-to/rebuild.md)"


def _record_rows(table: RecordedTable) -> str:
    return shlex.join(["outbox", "record-rows", table.name])


def _literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"
