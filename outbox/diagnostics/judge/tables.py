"""What the copies of a recorded table cannot follow, for the status, the doctor and Django's ``migrate``."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from outbox.diagnostics.findings import Finding, error, warning
from outbox.store.recorded_tables import RecordedTable
from outbox.transport.readers import Readers

_REMOVE_CONSUMERS: Final = 'remove any consumers of the topic (see "Add and remove consumers" in the manual)'
_DERIVED_TABLES: Final = 'tables that handlers derive keep missed deletions (see "Rebuild a read model" in the manual)'
#: A resync begins within a minute of a noted change. The rest is for the worker's report, and for a deployment.
_RESYNC_START_SECONDS: Final = 120.0


def table_problems(
    tables: Iterable[RecordedTable], read_topics: Collection[str], readers: Mapping[str, Readers] | None = None
) -> Iterator[Finding]:
    """Report the most urgent problem of each table, given the topics that have a consumer and their known readers."""
    for table in tables:
        is_read = table.topic in read_topics
        known = (readers or {}).get(table.topic, Readers())
        if finding := _fault(table, is_read) or _wrong_copies(table, is_read, known) or _impairment(table):
            yield finding


def _fault(table: RecordedTable, is_read: bool) -> Finding | None:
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
            f"Record it again in a migration{_call(table)}. {_repair(table)}. "
            "If it has no copies, call outbox_stop_recording.",
        )
    if not table.is_recorded:
        return _ended(table, is_read)
    return None


def _wrong_copies(table: RecordedTable, is_read: bool, readers: Readers) -> Finding | None:
    if not table.is_recorded:
        return None
    if table.stale:
        return _stale(table, is_read, readers)
    if table.is_filled or not is_read or (readers.copies and not readers.others):
        return None
    # Handlers may want only the later changes, as those of a mailer do, so no data is known to be wrong.
    return warning(
        "table-unrecorded",
        f"the existing rows of table {table.name} were not recorded as they are now, so they have not reached "
        f"{_consumers(readers.others)}",
        f"Run `{_record_rows(table)}`. Kept copies do not need that.",
    )


def _stale(table: RecordedTable, is_read: bool, readers: Readers) -> Finding | None:
    """Report a change of rows that has no events. It is an error if a consumer is not being repaired."""
    because = f"because {table.stale}"
    if readers.others:
        what = f"{_consumers(readers.others)} can have wrong data from table {table.name}, {because}"
        return error("table-unrecorded", what, f"Run `{_record_rows(table)}`; {_DERIVED_TABLES}.")
    what = f"copies of table {table.name} can be wrong, {because}"
    if not readers.copies:
        report = error if is_read else warning
        return report("table-unrecorded", what, f"{_repair(table)}.")
    awaiting = readers.awaiting(table.changed)
    if stuck := [name for name in awaiting if not _is_being_repaired(table, readers, name)]:
        return error(
            "table-unrecorded",
            what,
            f"The automatic resync of {_consumers(stuck)} is not running. Check that the relay and the workers are "
            "running, read the relay's log, and run `outbox doctor` as the relay's role.",
        )
    if awaiting:
        return warning("table-unrecorded", what, f"Wait for the automatic resync of {_consumers(awaiting)} to finish.")
    if readers.unswept:
        return error(
            "table-unrecorded",
            f"{_consumers(readers.unswept)} can have extra rows of table {table.name}, {because}",
            "A resync cannot find them, because several outboxes publish the topic. Delete any such rows yourself, and "
            f"then run `{_record_rows(table)}`.",
        )
    return None


def _is_being_repaired(table: RecordedTable, readers: Readers, consumer: str) -> bool:
    """Return whether a consumer's copy is resyncing, or is about to. A stalled resync is the copy's own error."""
    if consumer in readers.stopped:
        return False
    if table.changed_seconds is None:
        return table.awaits_relay
    return readers.is_resyncing(consumer) or table.changed_seconds <= _RESYNC_START_SECONDS


def _impairment(table: RecordedTable) -> Finding | None:
    """Report what makes no copy wrong."""
    if not table.is_recorded:
        return None
    if table.is_state_hidden:
        what = f"copies of table {table.name} were not checked, because this role cannot read outbox_recordings"
        return warning("table-unrecorded", what, "Apply the output of `outbox roles`, or grant SELECT on that table.")
    if table.slow:
        return warning(
            "table-unrecorded",
            f"writes to table {table.name} are slower, because its trigger function cannot be renewed: {table.slow}",
            "No event is lost. Once that cause has ended, a relay renews the function within a minute, or you can run "
            "`outbox migrate`.",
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
            f"DROP FUNCTION IF EXISTS {table.recorder}, {table.reader}, {table.renewer}",
        )
    if is_read:
        return error(
            "table-unrecorded",
            f"the recording of table {table.name} was stopped, but topic {table.topic} has a consumer",
            f"Call outbox_record_changes with this topic again. {_repair(table)}. "
            f"If the copies are not needed, {_REMOVE_CONSUMERS}.",
        )
    return None


def _call(table: RecordedTable) -> str:
    arguments = ", ".join(map(_literal, (table.name, table.topic, table.type)))
    columns = f"ARRAY[{', '.join(map(_literal, table.columns))}]" if table.columns else "'{}'"
    return f": `SELECT outbox_record_changes({arguments}, {columns})`"


def _consumers(names: Sequence[str]) -> str:
    if not names:
        return "its consumers"
    noun = "consumer" if len(names) == 1 else "consumers"
    return f"{noun} {', '.join(names)}"


def _repair(table: RecordedTable) -> str:
    for_handlers = f"If handlers read the topic, run `{_record_rows(table)}`; {_DERIVED_TABLES}"
    return f"Kept copies resync by themselves. {for_handlers}"


def _record_rows(table: RecordedTable) -> str:
    return shlex.join(["outbox", "record-rows", table.name])


def _literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"
