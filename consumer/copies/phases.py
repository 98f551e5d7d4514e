"""A resync's stored state, its phases, and the transitions between them. No function here does I/O.

    requested --first page--> comparing --last entry--> sweeping --last row--> finished

`restarted` leads back from any phase, if the snapshot or the list of its keys has vanished.
"""

from __future__ import annotations

import dataclasses
import enum
import uuid
from collections.abc import Mapping, Sequence
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from outbox.transport.copies import Cause, Differences
from outbox.transport.redis.outboxes import Recording

#: The keys of the rows that a step has found, by field of `Differences`.
Found = Mapping[str, Sequence[str]]

#: Why a resync waits, or cannot begin. `SENTENCES` explains each code.
Wait = Literal["snapshot", "lock", "silence", "refusal", "old_versions", "error", "other_redis", "other_source"]
SENTENCES: Final[Mapping[str, str]] = {
    "snapshot": "{}",
    "lock": "another transaction has locked the copy or some of its rows",
    "silence": "no relay answers",
    "refusal": "the relay cannot take a snapshot: {}",
    "old_versions": "the source's versions are below those of its last snapshot",
    "error": "a step fails with {}; see the worker's log",
    "other_redis": (
        "this Redis is not the one that the workers of this database use, because it lacks their latest checkpoint. "
        "Check REDIS_URL, OUTBOX_KEY_PREFIX and the database's URL. Only if Redis was replaced or emptied, or the "
        "database was restored, let the deployed workers run first"
    ),
    "other_source": (
        "the snapshot comes from another database than the one that filled the copy. Check REDIS_URL. If that "
        "database's relay uses this Redis by mistake, stop it, and run `outbox new-epoch` on the right producer. Only "
        "if the producer's database was replaced, or the copy was filled from the wrong one, run "
        "`consumer resync MODULE:NAME TABLE --new-source`"
    ),
}
#: These end by themselves. Any other wait means that the resync is stalled.
_ROUTINE: Final = ("snapshot", "lock")

#: Whether a deployment was replacing workers that acknowledge the source's events without keeping the copy.
Rollout = Literal["none", "running", "ended"]


class Phase(enum.Enum):
    REQUESTED = enum.auto()  # no page has arrived
    COMPARING = enum.auto()  # the snapshot's entries with the copy's rows
    SWEEPING = enum.auto()  # the copy for rows that the snapshot did not list
    FINISHED = enum.auto()


class Resync(msgspec.Struct, frozen=True):
    """A resync's purpose and position. It is stored as JSON, which the previous release also reads.

    Attributes:
        runner: Identifies the one process that advances it.
        source: The description at its start.
        key: The `listing_key` under which it marks rows as listed.
        is_fill: The copy lacks rows or a column until it finishes.
        may_delete: A person has asked for it; see `permits`.
        follows_migration: See `may_follow_migration`. Unlike `may_delete`, it lapses if the source may have been
            restored.
        pure_table: The OID of the table, if a resync has ever left it without other rows than the source's.
        identity: The `SnapshotPage.identity` of the copy's source, once it is known.
        rollout, crash_mark: At its start. See `Rollout` and `State`.
        floor: Of its snapshot, or the lowest that it accepts. 0 until a relay has replied.
        pending_from: See `SnapshotPage`.
        position, total: See `Progress`.
        listed: The number of keys that its runners have added to their `ListedKeys`.
        swept: The key up to which the copy was searched for extra rows, after the last entry.
        is_swept: That search has ended, and with it the resync.
        error: Why the first rejected row could not be stored.
        outboxes, shared_with: See `Comparison`.
        wait: A `Wait`, or None. A later release may store other codes.
        detail: The relay's words or an error's class, for the sentence of `wait`.
    """

    runner: uuid.UUID
    cause: Cause
    source: Recording
    key: str
    is_fill: bool = False
    may_delete: bool = False
    follows_migration: bool = False
    pure_table: int | None = None
    identity: str = ""
    rollout: Rollout = "none"
    crash_mark: str | None = None
    floor: int = 0
    pending_from: int = 0
    position: int = 0
    total: int | None = None
    listed: int = 0
    swept: str | None = None
    is_swept: bool = False
    differences: Differences = Differences()
    error: str | None = None
    outboxes: list[str] = []
    shared_with: list[str] = []
    wait: str | None = None
    detail: str | None = msgspec.field(default=None, name="delay")  # the whole sentence, if stored without `wait`
    is_stalled: bool = False

    @property
    def phase(self) -> Phase:
        if self.is_swept:
            return Phase.FINISHED
        if self.total is None:
            return Phase.REQUESTED
        if self.position < self.total:
            return Phase.COMPARING
        return Phase.SWEEPING

    @property
    def delay(self) -> str | None:
        """The sentence for `wait`."""
        if self.wait and self.wait in SENTENCES:
            return SENTENCES[self.wait].format(self.detail or "")
        return self.detail


def waiting(resync: Resync, code: Wait, detail: str | None = None) -> Resync:
    return replace(resync, wait=code, detail=detail, is_stalled=code not in _ROUTINE)


def awaiting_scan(resync: Resync, floor: int, detail: str) -> Resync:
    """The relay is preparing a snapshot with this floor."""
    if not resync.floor:
        return waiting(replace(resync, floor=floor), "snapshot", detail)
    if resync.wait == "refusal":  # the scan that has failed may fail again
        return resync
    return waiting(resync, "snapshot", detail)


def restarted(resync: Resync, floor: int) -> Resync:
    """A snapshot is requested from its beginning. The rows that were not corrected will be found again."""
    corrected = dataclasses.replace(resync.differences, kept=0, undone=0, rejected=0, rejected_key=None)
    return replace(resync, floor=floor, position=0, total=None, listed=0, swept=None, differences=corrected, error=None)


def begun(resync: Resync, *, floor: int, total: int, pending_from: int, identity: str) -> Resync:
    """The first page of a snapshot has arrived."""
    fresh = _active(restarted(resync, floor))
    return replace(fresh, total=total, pending_from=pending_from, identity=identity or resync.identity)


def compared(resync: Resync, entries: int, listed: int) -> Resync:
    return replace(_active(resync), position=resync.position + entries, listed=resync.listed + listed)


def swept(resync: Resync, last_key: str) -> Resync:
    return replace(_active(resync), swept=last_key)


def counted(resync: Resync, found: Found) -> Resync:
    totals = {kind: getattr(resync.differences, kind) + len(keys) for kind, keys in found.items()}
    return replace(resync, differences=dataclasses.replace(resync.differences, **totals))


def uncounted(resync: Resync) -> Resync:
    """A check begins again. It has corrected nothing, so it will find every row again."""
    return replace(resync, differences=Differences())


def rejected(resync: Resync, key: str, error: str) -> Resync:
    """A row could not be stored or deleted. The first such row is described."""
    if resync.differences.rejected:
        return resync
    return replace(resync, differences=dataclasses.replace(resync.differences, rejected_key=key), error=error)


def without_deleting(resync: Resync) -> Resync:
    return replace(resync, may_delete=False, follows_migration=False)


def finished(resync: Resync, table: int) -> Resync:
    """The sweep has examined every row of the table with this OID."""
    if not resync.differences.kept:
        resync = replace(resync, pure_table=table)
    return replace(_active(resync), is_swept=True)


def finished_beside_outboxes(resync: Resync, outboxes: Sequence[str]) -> Resync:
    return replace(_active(resync), outboxes=list(outboxes), is_swept=True)


def finished_in_shared_table(resync: Resync, shared_with: Sequence[str]) -> Resync:
    """The other topics' rows remain even if their consumers are removed, so the table is no longer pure."""
    return replace(_active(resync), shared_with=list(shared_with), pure_table=None, is_swept=True)


def _active(resync: Resync) -> Resync:
    return replace(resync, wait=None, detail=None, is_stalled=False)
