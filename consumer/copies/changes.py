"""Apply a recorded table's events to its copy, in the transaction that has their ledger rows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

from consumer.copies.definition import KeptCopy
from consumer.copies.rows import Change, write_rows
from consumer.copies.state import Copies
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
    except SettingsError as error:  # the worker keeps running, and the events are retried
        raise HandlerMisuse(str(error)) from None
    newest = [event for event in newest_by_key(copy, events) if not _precedes_floor(copy, event, marks.floors)]
    if not newest:
        return
    changes = [as_change(copy, event) for event in newest]
    superseded = CopyVersions(connection, copies, copy.topic, layout).advance(changes).superseded
    groups: dict[tuple[str, tuple[str, ...] | None], list[Change]] = defaultdict(list)
    for place, (event, change) in enumerate(zip(newest, changes, strict=True)):
        if place not in superseded:
            groups[event.outbox or "", tuple(event.payload) if change.payload else None].append(change)
    for outbox, fields in sorted(groups, key=lambda group: group[1] is not None):  # deletions first
        write_rows(connection, layout, groups[outbox, fields], fields or ())
    for outbox, fields in groups:
        if fields is not None:
            copies.keep_complete(connection, copy.topic, outbox, marks, layout.identities(fields))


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


def as_change(copy: KeptCopy, event: Envelope) -> Change:
    """Convert a result of `newest_by_key`."""
    payload = event.data.decode() if event.type == copy.saved_type else ""
    return Change(event.key or "", event.version or 0, payload)


def _precedes_floor(copy: KeptCopy, event: Envelope, floors: dict[str, int]) -> bool:
    """Whether a snapshot has superseded the event. It could otherwise bring back a row that no event has deleted."""
    return event.type == copy.saved_type and (event.version or 0) < floors.get(event.outbox or "", 0)
