"""A kept copy's state, as a consumer's report and the status show it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Literal

from msgspec import Meta

#: Why a resync runs: the copy is new or has gained a column; `consumer resync`; `outbox record-rows`; the source's
#: database was restored, failed over or migrated; or the previous resync could not store a row, or a dead letter was
#: discarded. Processes of 0.9.0 cannot decode a state or report with any other value.
Cause = Literal["fill", "command", "record-rows", "restore", "retry"]


@dataclass(frozen=True, slots=True)
class Differences:
    """The rows in which a copy differed from a snapshot of its source.

    Attributes:
        missing, extra, different: The rows that were inserted, deleted and updated to correct it.
        behind: The rows that were changed ahead of an event that could still arrive. They were not wrong.
        kept: The rows that the source lacks, and that were left for `consumer resync` to delete.
        rejected: The rows that the copy could not store or delete.
        rejected_key: The key of the first of them.
        undone: The rows that were not equal after their correction, because of the table's own triggers or rules.
    """

    missing: int = 0
    extra: int = 0
    different: int = 0
    behind: int = 0
    kept: int = 0
    rejected: int = 0
    rejected_key: str | None = None
    undone: int = 0

    @property
    def wrong(self) -> int:
        """The number of rows that were wrong, whether or not they were corrected."""
        return self.missing + self.extra + self.different + self.kept + self.rejected + self.undone


@dataclass(frozen=True, slots=True)
class Comparison:
    """A resync that has finished.

    Attributes:
        finished_at: In Unix seconds, by the clock of the consumer's database.
        outboxes: If several outboxes publish the topic, their names. Extra rows were then not looked for.
        is_fill: The copy was new or had gained a column, so its missing and different rows were not wrong.
        shared_with: The copies of other topics in the same table. Extra rows were then not looked for either.
        changed: The `Recording.changed` with which it began. 0 if the stored resync has none.
        follows_change: It was caused by a change of the source's rows that has no events, such as a dropped partition.
    """

    cause: Cause
    finished_at: Annotated[float, Meta(ge=0, le=2**37)]  # within the range of datetime
    differences: Differences
    outboxes: list[str] = field(default_factory=list)
    is_fill: bool = False
    shared_with: list[str] = field(default_factory=list)
    changed: int = 0
    follows_change: bool = False

    @property
    def wrong_rows(self) -> dict[str, int]:
        """The number of wrong rows by result."""
        found = self.differences
        return {
            "missing": 0 if self.is_fill else found.missing,
            "different": 0 if self.is_fill else found.different,
            "extra": found.extra,
            "kept": found.kept,
            "rejected": found.rejected,
            "undone": found.undone,
        }


@dataclass(frozen=True, slots=True)
class Progress:
    """A resync that has not finished.

    Attributes:
        done, total: Entries of the snapshot. `total` is None until its first page has arrived.
        delay: What it waits for, if anything.
        is_stalled: No relay answers, the relay refuses, or a statement keeps failing. `delay` says which.
        differences: So far.
        seconds: The time since it began.
        may_delete: It will delete the extra rows that an earlier resync has kept.
        is_abandoned: No process has advanced it recently.
    """

    cause: Cause
    done: int = 0
    total: int | None = None
    delay: str | None = None
    is_stalled: bool = False
    differences: Differences = Differences()
    seconds: float = 0.0
    may_delete: bool = False
    is_abandoned: bool = False


@dataclass(frozen=True, slots=True)
class CopySummary:
    """A kept copy. One whose topic has several outboxes has a summary for each.

    Attributes:
        outbox: None for the unnamed outbox, and while no outbox is known.
        fields: The source's fields that it uses.
        absent: Its columns whose fields the source does not publish, as `keep_copy` lists them.
        is_described: Whether a relay has described the source. Until then, it cannot be filled.
        mismatch: Why its definition or its table does not fit the source, or None.
        is_filled: Whether a resync has finished since a row or a column last needed filling, and rejected no row.
        error: Why the first rejected row could not be stored. It may quote the row, so reports omit it.
        dead_letters: The number of the source's changes that are dead letters. Events that the source's database has
            lost do not count, because the copy is right without them.
        may_be_emptied: Since the last resync, PostgreSQL may have crashed or failed over while the table was unlogged.
        awaits_deployment: It was filled beside workers that do not keep it, and is filled again after they stop.
        frozen: Those of `absent` that it used to copy. Their values no longer follow the source.
        has_discards: A dead letter was discarded since its last resync began.
        idle_seconds: For how long no resync has begun, although it is not described or `has_discards`. Otherwise 0.
    """

    table: str
    topic: str
    type: str
    outbox: str | None = None
    fields: list[str] = field(default_factory=list)
    absent: list[str] = field(default_factory=list)
    is_described: bool = True
    mismatch: str | None = None
    is_filled: bool = False
    last: Comparison | None = None
    progress: Progress | None = None
    error: str | None = None
    dead_letters: int = 0
    may_be_emptied: bool = False
    awaits_deployment: bool = False
    frozen: list[str] = field(default_factory=list)
    has_discards: bool = False
    idle_seconds: float = 0.0
