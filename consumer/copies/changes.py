"""Apply a recorded table's events to its copy, in the transaction that has their ledger rows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Layout
from consumer.copies.planning import check_key
from consumer.copies.rows import Change, write_rows
from consumer.copies.state import Copies, Marks
from consumer.copies.versions import CopyVersions
from consumer.ledger import Connection, Ledger
from outbox.envelope import Envelope
from outbox.errors import HandlerMisuse, Reject, SettingsError


def apply_changes(copy: KeptCopy, ledger: Ledger, connection: Connection, events: Sequence[Envelope]) -> None:
    """Write the newest event of each key, unless the copy has something newer.

    Raises:
        Reject: An event is not from a recorded table of this topic.
        HandlerMisuse: The table no longer fits the copy's definition.
    """
    copies = Copies(ledger.consumer, ledger.schema)
    try:
        layout, marks = copies.read_for_writing(connection, copy)
        for each in marks.values():
            check_key(layout, each.source)
    except SettingsError as error:  # the worker keeps running, and the events are retried
        raise HandlerMisuse(str(error)) from None
    newest = [event for event in newest_by_key(copy, events) if not _precedes_floor(copy, event, marks)]
    if not newest:
        return
    changes = [_as_change(copy, event) for event in newest]
    superseded = CopyVersions(connection, copies, copy.topic, layout).advance(changes)
    current = [event for place, event in enumerate(newest) if place not in superseded]
    write_events(connection, copy, layout, current)
    saved = {(event.outbox or "", tuple(event.payload)) for event in current if event.type == copy.saved_type}
    for outbox, fields in sorted(saved):
        copies.keep_complete(connection, copy.topic, outbox, marks[outbox], layout.identities(fields))


def write_events(connection: Connection, copy: KeptCopy, layout: Layout, events: Iterable[Envelope]) -> None:
    """Write results of `newest_by_key`. Deletions come first, because they can free a unique value."""
    deletions: list[Change] = []
    saves: dict[tuple[str, ...], list[Change]] = defaultdict(list)  # by their fields
    for event in events:
        change = _as_change(copy, event)
        if change.payload:
            saves[tuple(event.payload)].append(change)
        else:
            deletions.append(change)
    write_rows(connection, layout, deletions, ())
    for fields, changes in saves.items():
        write_rows(connection, layout, changes, fields)


def newest_by_key(copy: KeptCopy, events: Iterable[Envelope]) -> Collection[Envelope]:
    """Return the event with the highest version for each key, or raise Reject if one is not a change of the source."""
    newest: dict[str, Envelope] = {}
    for event in events:
        if event.topic != copy.topic:
            raise Reject(f"table {copy.table} is a copy of topic {copy.topic}, but the event is from {event.topic}")
        if event.key is None or event.version is None or not isinstance(event.payload, dict):
            raise Reject(f"the copy {copy.table} needs events with a key, a version and a JSON object")
        other = newest.get(event.key)
        if other is None or (other.version or 0) <= event.version:
            newest[event.key] = event
    return newest.values()


def _as_change(copy: KeptCopy, event: Envelope) -> Change:
    """Convert a result of `newest_by_key`."""
    payload = event.data.decode() if event.type == copy.saved_type else ""
    return Change(event.key or "", event.version or 0, payload)


def _precedes_floor(copy: KeptCopy, event: Envelope, marks: Mapping[str, Marks]) -> bool:
    """Whether a snapshot has superseded the event. It could otherwise bring back a row that no event has deleted."""
    return event.type == copy.saved_type and (event.version or 0) < marks[event.outbox or ""].floor
