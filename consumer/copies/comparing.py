"""Compare entries of a snapshot with a copy's rows, and correct those, in one transaction.

An entry is applied at the snapshot's floor or at its own version, whichever is higher, unless the copy has something
newer. That version keeps older events from undoing it. An equal row needs none if no such event can still arrive.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Final

import msgspec

from consumer.copies.catalog import may_alter_writes
from consumer.copies.forms import adopt_rows
from consumer.copies.layout import Layout
from consumer.copies.listed import ListedKeys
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

    Args:
        listed_earlier: The keys of the earlier steps.

    Attributes:
        found: See `Found`.
        listed: The keys for `ListedKeys`. The rows of all other entries have a version from the floor onwards.
        pending_deletions: How many of the rows that a check found behind await their deletion.
    """

    def __init__(
        self,
        connection: Connection,
        layout: Layout,
        versions: CopyVersions,
        resync: Resync,
        unapplied: Unapplied,
        listed_earlier: ListedKeys,
    ) -> None:
        self.connection = connection
        self.layout = layout
        self.versions = versions
        self._resync = resync
        self._unapplied = unapplied
        self._listed_earlier = listed_earlier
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
        self.listed = [*examined.saved_rows(), *deleted]

    def correct(self, entries: Sequence[Change]) -> None:
        """Make the rows equal to the entries."""
        entries = self._needing_versions(entries)
        if not entries:
            return
        superseded, unreached, other_forms = self.versions.list_entries(entries, self._resync.floor)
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
        saves = {place: entry for place, entry in enumerate(entries) if entry.payload and place not in superseded}
        adopted = self._adopt({form: saves[place].key for place, form in other_forms.items() if place in saves})
        self._write(late, adopted, are_late=True)
        self._write(others, adopted)

    def list_rejected(self, entry: Change) -> list[str]:
        """Protect the row of an entry that cannot be stored from the sweep, and return any key for `ListedKeys`."""
        return list(self.versions.list_entries([entry], self._resync.floor).other_forms.values())

    def delete(self, keys: Sequence[str]) -> None:
        """Delete the rows that no event has changed since the floor."""
        floor = self._resync.floor
        superseded = self.versions.advance(keys, [floor] * len(keys)).superseded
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

    def _adopt(self, keys: Mapping[str, str]) -> set[str]:
        """See `adopt_rows`. The source uses a form that the snapshot has listed, or that has a version since."""
        if not keys:
            return set()
        unlisted = self._listed_earlier.others(keys.keys() - self.listed)
        keys = {form: keys[form] for form in unlisted}
        return set(adopt_rows(self.connection, self.layout, self.versions, keys, unused_up_to=self._resync.floor - 1))

    def _is_superseded(self, suspect: Suspect) -> bool:
        if suspect.entry.payload:
            return suspect.version > max(suspect.entry.version, self._resync.floor)
        return suspect.version > suspect.entry.version

    def _can_arrive(self, entry: Change) -> bool:
        """Whether the entry's event, which the copy has not applied, may still be applied without an operator."""
        if self._unapplied.has_gap or entry.key in self._unapplied.retrying:
            return True
        return entry.version >= self._resync.pending_from

    def _write(self, changes: Sequence[Change], adopted: Collection[str] = (), *, are_late: bool = False) -> None:
        """Write rows, and count as corrected only those that are equal afterwards.

        Args:
            adopted: The keys of rows that were different in the form of their keys.
        """
        if not changes:
            return
        fields = fields_of(changes)
        written = write_rows(self.connection, self.layout, changes, fields)
        if adopted:
            different = {*written.get("different", ()), *adopted}
            written["different"] = [change.key for change in changes if change.key in different]
        undone = set()
        if may_alter_writes(self.connection, self.layout):
            suspects = self.versions.examine(changes, fields).suspects
            undone = {suspect.entry.key for suspect in suspects if suspect.fault}
        self.found["undone"] += sorted(undone)
        for fault, keys in written.items():
            kind = "behind" if are_late else fault
            self.found[kind] += [key for key in keys if key not in undone]
