"""Apply a recorded table's events to its copy, in the transaction that has their ledger rows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from consumer.copies.definition import KeptCopy
from consumer.copies.forms import adopt_rows
from consumer.copies.layout import Layout
from consumer.copies.planning import check_key
from consumer.copies.rows import Change, write_rows
from consumer.copies.state import Copies, Marks
from consumer.copies.versions import CopyVersions
from consumer.ledger import Connection, Ledger
from outbox.envelope import Envelope
from outbox.errors import HandlerMisuse, Reject, SettingsError

_Shape = tuple[str, tuple[str, ...]]  # an outbox, and the fields of a payload


def apply_changes(copy: KeptCopy, ledger: Ledger, connection: Connection, events: Sequence[Envelope]) -> None:
    """Write the newest event of each key, unless the copy has something newer.

    Raises:
        Reject: An event is not from a recorded table.
        HandlerMisuse: The table no longer fits the copy's definition, or must not be a copy.
        ValueError: A column cannot hold a value exactly.
    """
    try:
        _apply(copy, Copies(ledger.consumer, ledger.schema), connection, events)
    except SettingsError as error:  # the worker keeps running, and the events are retried
        raise HandlerMisuse(str(error)) from None


def _apply(copy: KeptCopy, copies: Copies, connection: Connection, events: Sequence[Envelope]) -> None:
    layout, marks = copies.read_for_writing(connection, copy)
    for each in marks.values():
        check_key(layout, each.source)
    newest = _since_floors(copy, newest_by_key(copy, events), marks)
    if not newest:
        return
    versions = CopyVersions(connection, copies, copy.topic, layout)
    standing = versions.advance([event.key or "" for event in newest], [event.version or 0 for event in newest])
    current = {place: event for place, event in enumerate(newest) if place not in standing.superseded}
    if standing.other_forms:
        keys = _keys_by_form(copy, current, standing.other_forms)
        deleted = {event.key or "" for event in current.values() if event.type != copy.saved_type}
        adopt_rows(connection, layout, versions, keys, unused_up_to=0, deleted=deleted)
    for outbox, fields in write_events(connection, copy, layout, current.values()):
        copies.keep_complete(connection, copy.topic, outbox, marks[outbox], layout.identities(fields))


def _keys_by_form(copy: KeptCopy, events: Mapping[int, Envelope], other_forms: Mapping[int, str]) -> dict[str, str]:
    """Choose the newest event for each row. A change of form has one version for its deletion and its save."""
    places = [place for place in other_forms if place in events]
    places.sort(key=lambda place: (events[place].version, events[place].type == copy.saved_type))
    return {other_forms[place]: events[place].key or "" for place in places}


def write_events(connection: Connection, copy: KeptCopy, layout: Layout, events: Iterable[Envelope]) -> list[_Shape]:
    """Write results of `newest_by_key`, and return the distinct shapes of the saved rows.

    Deletions come first, because they can free a unique value. The shapes are sorted, so that workers lock the
    outboxes' states in one order.
    """
    saved_type = copy.saved_type
    deletions: list[Change] = []
    saves: dict[_Shape, list[Change]] = defaultdict(list)
    for event in events:
        key = event.key or ""
        version = event.version or 0
        if event.type == saved_type:
            shape = event.outbox or "", tuple(event.payload)
            saves[shape].append(Change(key, version, event.data.decode()))
        else:
            deletions.append(Change(key, version, ""))
    write_rows(connection, layout, deletions, ())
    for (_, fields), changes in saves.items():
        write_rows(connection, layout, changes, fields)
    return sorted(saves)


def newest_by_key(copy: KeptCopy, events: Iterable[Envelope]) -> Collection[Envelope]:
    """Return the event with the highest version for each key, or raise Reject if one is not a change of the source."""
    newest: dict[str, Envelope] = {}
    for event in events:
        if event.key is None or event.version is None or not isinstance(event.payload, dict):
            raise Reject(f"the copy {copy.table} needs events with a key, a version and a JSON object")
        other = newest.get(event.key)
        if other is None or (other.version or 0) <= event.version:
            newest[event.key] = event
    return newest.values()


def _since_floors(copy: KeptCopy, events: Iterable[Envelope], marks: Mapping[str, Marks]) -> list[Envelope]:
    """Omit the saves that a snapshot has superseded. They could bring back a row that no event has deleted."""
    return [
        event
        for event in events
        if (event.version or 0) >= marks[event.outbox or ""].floor or event.type != copy.saved_type
    ]
