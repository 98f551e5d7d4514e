"""Compare entries of a snapshot with a copy's rows, and correct those, in one transaction.

An entry is applied at the snapshot's floor or at its own version, whichever is higher, unless the copy has something
newer. That version keeps older events from undoing it. An equal row needs none if no such event can still arrive.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from consumer.copies.catalog import may_alter_writes
from consumer.copies.layout import Layout
from consumer.copies.phases import Resync
from consumer.copies.rows import Change, write_rows
from consumer.copies.state import Unapplied
from consumer.copies.versions import CopyVersions, Suspect
from consumer.ledger import Connection

_FIELDS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def fields_of(entries: Sequence[Change]) -> Collection[str]:
    """Return the payloads' fields, which are the same throughout a snapshot."""
    payload = next((entry.payload for entry in entries if entry.payload), "{}")
    return _FIELDS.decode(payload)


class Comparer:
    """The work of one step. Its attributes count only once the transaction has committed.

    Attributes:
        found: See `Found`.
        listed: The keys for `ListedKeys`. The rows of all other entries have a version from the floor onwards.
        pending_deletions: How many of the rows that a check found behind await their deletion.
    """

    def __init__(
        self, connection: Connection, layout: Layout, versions: CopyVersions, resync: Resync, unapplied: Unapplied
    ) -> None:
        self.connection = connection
        self.layout = layout
        self.versions = versions
        self._resync = resync
        self._unapplied = unapplied
        self.found: dict[str, list[str]] = defaultdict(list)
        self.listed: list[str] = []
        self.pending_deletions = 0

    def check(self, entries: Sequence[Change]) -> None:
        """Find what `correct` would change. Writes and locks nothing."""
        examined = self.versions.examine(entries, fields_of(entries))
        deleted = set(examined.deleted)
        for suspect in examined.suspects:
            entry = suspect.entry
            if not suspect.fault:
                continue
            if self._is_superseded(suspect):
                deleted.discard(suspect.key)  # the sweep decides whether it is extra
            elif suspect.version < entry.version and self._can_arrive(entry):
                self.found["behind"].append(entry.key)
                if not entry.payload:
                    self.pending_deletions += 1
            else:
                self.found[suspect.fault].append(entry.key)
        self.listed = [*examined.saved, *deleted]

    def correct(self, entries: Sequence[Change]) -> None:
        """Make the rows equal to the entries."""
        entries = self._needing_versions(entries)
        if not entries:
            return
        superseded, unreached = self.versions.list_entries(entries, self._resync.floor)
        # A row that exists after its deletion was applied may be the application's own, and is left to the sweep.
        # During a deployment, however, an old handler may have brought it back with an earlier event.
        repeats_deletions = self._resync.rollout == "ended"
        late = []
        others = []
        for place, entry in enumerate(entries):
            if place in superseded:
                continue
            if place in unreached and self._can_arrive(entry):
                late.append(entry)
            elif entry.payload or place in unreached or repeats_deletions:
                others.append(entry)
        self._write(late, are_late=True)
        self._write(others)

    def delete(self, keys: Sequence[str]) -> None:
        """Delete the rows that no event has changed since the floor."""
        floor = self._resync.floor
        superseded = self.versions.advance(keys, [floor] * len(keys))
        self._write([Change(key, floor, "") for place, key in enumerate(keys) if place not in superseded])

    def _needing_versions(self, entries: Sequence[Change]) -> Sequence[Change]:
        """Omit the entries whose rows are equal and can receive no older event."""
        if self._resync.is_fill:  # few rows are equal
            return entries
        if not self._resync.pending_from or self._unapplied.has_gap:  # events that the snapshot did not see may arrive
            return entries
        examined = self.versions.examine(entries, fields_of(entries))
        self.listed = examined.saved
        keys = {suspect.entry.key for suspect in examined.suspects}
        keys |= self._unapplied.retrying | self._unapplied.dead
        return [entry for entry in entries if entry.key in keys]

    def _is_superseded(self, suspect: Suspect) -> bool:
        if suspect.entry.payload:
            return suspect.version > max(suspect.entry.version, self._resync.floor)
        return suspect.version > suspect.entry.version

    def _can_arrive(self, entry: Change) -> bool:
        """Whether the entry's event, which the copy has not applied, may still be applied without an operator."""
        if self._unapplied.has_gap or entry.key in self._unapplied.retrying:
            return True
        return entry.version >= self._resync.pending_from

    def _write(self, changes: Sequence[Change], *, are_late: bool = False) -> None:
        """Write rows, and count as corrected only those that are equal afterwards."""
        if not changes:
            return
        fields = fields_of(changes)
        written = write_rows(self.connection, self.layout, changes, fields)
        undone = set()
        if may_alter_writes(self.connection, self.layout):
            suspects = self.versions.examine(changes, fields).suspects
            undone = {suspect.entry.key for suspect in suspects if suspect.fault}
        self.found["undone"] += sorted(undone)
        for fault, keys in written.items():
            kind = "behind" if are_late else fault
            self.found[kind] += [key for key in keys if key not in undone]
