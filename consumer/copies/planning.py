"""Decide what a copy needs, from its state, its table and the description of its source. No function here does I/O."""

from __future__ import annotations

import uuid
from dataclasses import replace as replace_fields
from typing import Final

from msgspec.structs import replace

from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Layout
from consumer.copies.state import Resync, Settings, State
from outbox.transport.copies import Cause
from outbox.transport.redis.outboxes import Recording

#: The first delay before a resync is repeated for rejected rows.
FIRST_RETRY_SECONDS: Final = 10.0


def settings_of(copy: KeptCopy, layout: Layout, source: Recording | None) -> Settings:
    """Compare a copy with the description of its source."""
    if source is None:
        return Settings(layout.name, copy.type, fields=list(layout.copied))
    fields = [field for field in layout.copied if field in source.fields]
    absent = [column.name for field, column in layout.copied.items() if field not in source.fields]
    return Settings(layout.name, copy.type, source, fields, absent, _mismatch(copy, layout, source))


def _mismatch(copy: KeptCopy, layout: Layout, source: Recording) -> str | None:
    if source.type != copy.type:
        return f"keep_copy has type {copy.type!r}, but topic {copy.topic} is recorded with type {source.type!r}"
    key = [column.name for column in layout.key]
    is_misplaced = any(name in source.key and source.key.index(name) != place for place, name in enumerate(key))
    if len(key) != len(source.key) or is_misplaced:
        return f"its primary key is ({', '.join(key)}), but the source's is ({', '.join(source.key)})"
    return None


def due_resync(state: State, layout: Layout, source: Recording) -> Resync | None:
    """Return the resync that a worker should begin, if any. The copy has none in progress, and no mismatch.

    Only one that `outbox record-rows` has asked for deletes extra rows, and only from a table that never had rows of
    its own, or whose owner has let `consumer resync` delete them.
    """
    last = state.outcome
    is_fill = last is None or not layout.identities(source.fields) <= state.complete
    is_repair = last is not None and source.repaired > last.source.repaired
    cause: Cause
    if last is None or is_fill:
        cause = "fill"
    elif is_repair:
        cause = "record-rows"
    elif source.epoch != last.source.epoch:
        cause = "restore"
    elif last.differences.rejected and is_retry_due(state.compared_seconds, state.failing_seconds):
        cause = "retry"
    else:
        return None
    pure_table = last.pure_table if last else None
    may_delete = is_repair and pure_table == layout.oid
    return Resync(uuid.uuid4(), cause, source, is_fill=is_fill, may_delete=may_delete, pure_table=pure_table)


def is_retry_due(compared_seconds: float, failing_seconds: float) -> bool:
    """Whether to repeat a resync that could not store a row, such as one whose foreign key had no target yet.

    Each delay equals the time that the failure had lasted, so the repetitions grow with the logarithm of that time.
    """
    return compared_seconds >= max(FIRST_RETRY_SECONDS, failing_seconds - compared_seconds)


def commanded_resync(state: State, source: Recording) -> Resync:
    """Return the resync of `consumer resync`, which replaces any that is in progress."""
    is_fill = state.outcome is None or bool(state.resync and state.resync.is_fill)
    pure_table = state.outcome.pure_table if state.outcome else None
    return Resync(uuid.uuid4(), "command", source, is_fill=is_fill, may_delete=True, pure_table=pure_table)


def resumed(resync: Resync, *, is_recent: bool) -> Resync:
    """Return an abandoned resync for a new runner."""
    if not is_recent:
        resync = restarted(resync, floor=0, total=None)
    return replace(resync, runner=uuid.uuid4())


def restarted(resync: Resync, floor: int, total: int | None) -> Resync:
    """Return a resync at the beginning of another snapshot. The rows that it has not corrected will be found again."""
    differences = replace_fields(resync.differences, kept=0, rejected=0, rejected_key=None)
    return replace(resync, floor=floor, position=0, total=total, swept=None, differences=differences, error=None)
