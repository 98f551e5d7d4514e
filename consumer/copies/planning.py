"""Decide what a copy needs, from its state, its table and the description of its source. No function here does I/O."""

from __future__ import annotations

import uuid
from typing import Final

from msgspec.structs import replace

from consumer.copies.columns import Column
from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Layout
from consumer.copies.permits import may_follow_migration
from consumer.copies.phases import Resync, Rollout, restarted, without_deleting
from consumer.copies.state import Fit, State
from outbox.errors import SettingsError
from outbox.transport.copies import Cause
from outbox.transport.redis.outboxes import Recording

#: The first delay before a resync is repeated for rejected rows.
FIRST_RETRY_SECONDS: Final = 10.0
#: The target duration of a step. The worker's events wait until it ends.
STEP_SECONDS: Final = 0.5
#: A slow step does not reduce the next below this many rows, because its round trips may be the cause.
FEWEST_ROWS: Final = 100


def fit_of(copy: KeptCopy, layout: Layout, source: Recording | None, stored: State | None) -> Fit:
    """Compare a copy with the description of its source, and with what it has copied so far."""
    if source is None:
        return Fit(layout.name, copy.type, fields=list(layout.copied))
    fields = [field for field in layout.copied if field in source.fields]
    absent = {_as_listed(field, column): column for field, column in layout.copied.items() if field not in fields}
    required = [listed for listed, column in absent.items() if column.is_required]
    mismatch = key_mismatch(layout, source)
    if source.type != copy.type:
        mismatch = f"keep_copy has type {copy.type!r}, but topic {copy.topic} is recorded with type {source.type!r}"
    elif required and not mismatch:
        mismatch = (
            f"it cannot store new rows, because its source publishes no field for {', '.join(required)}; such a column "
            "needs a default in the database (db_default in Django), or must allow NULL"
        )
    former = used_fields(stored) - set(fields)
    if stored and stored.outcome:  # a stored fit may lack `former`
        former |= {field for field in stored.outcome.source.fields if field in layout.copied} - set(fields)
    frozen = [_as_listed(field, column) for field, column in layout.copied.items() if field in former]
    return Fit(layout.name, copy.type, source, fields, list(absent), mismatch, sorted(former), frozen)


def used_fields(stored: State | None) -> set[str]:
    """Return the fields that a copy has ever used."""
    if stored is None or stored.fit.source is None:
        return set()
    return {*stored.fit.fields, *stored.fit.former}


def _as_listed(field: str, column: Column) -> str:
    return field if field == column.name else f"{field} AS {column.name}"


def key_mismatch(layout: Layout, source: Recording) -> str | None:
    """Return why the source's keys would identify the wrong rows of the copy, if the columns' names show that."""
    key = [column.name for column in layout.key]
    places = {name: place for place, name in enumerate(source.key)}
    is_reordered = any(places.get(name, place) != place for place, name in enumerate(key))
    own = [column for field, column in layout.copied.items() if field not in source.fields]
    is_surrogate = any(column.name in places for column in (*own, *layout.others))
    if len(key) != len(source.key) or is_reordered or is_surrogate:
        return f"its primary key is ({', '.join(key)}), but the source's is ({', '.join(source.key)})"
    return None


def check_key(layout: Layout, source: Recording | None) -> None:
    """Raise SettingsError for a `key_mismatch`. Every write calls this, because either table can change at any time."""
    if source and (mismatch := key_mismatch(layout, source)):
        raise SettingsError(f"cannot keep the copy {layout.name}: {mismatch}")


def listing_key(layout: Layout) -> str:
    """Return `Resync.key`.

    The prefix says that the listed keys are in `ListedKeys`. Workers of 0.9.0 store and compare the same text.
    """
    return f"listed {layout.key_identity}"


def can_learn_identity(state: State, source: Recording) -> bool:
    """Whether the stored outcome lacks the identity of its source. The same epoch shows that it is this one."""
    last = state.outcome
    if last is None or last.identity:
        return False
    return bool(source.identity) and source.epoch == last.source.epoch


def needs_fill(state: State, layout: Layout, source: Recording) -> bool:
    """Whether the copy may lack rows, or the values of a column."""
    if state.outcome is None or state.may_be_emptied:
        return True
    return source.listed != state.outcome.source.listed or not layout.identities(source.fields) <= state.complete


def due_resync(state: State, layout: Layout, source: Recording, *, is_deploying: bool) -> Resync | None:
    """Return the resync that a worker should begin, if any. The copy has none in progress, and no mismatch.

    Only one that follows `outbox record-rows` or a migration of the source deletes extra rows, and only from a table
    that never had rows of its own, or whose owner has let `consumer resync` delete them.
    """
    last = state.outcome
    is_deployed = state.awaits_deployment and not is_deploying
    is_repair = last is not None and _is_same_source(last, source) and source.repaired > last.source.repaired
    cause: Cause
    if last is None or is_deployed or needs_fill(state, layout, source):
        cause = "fill"
    elif is_repair:
        cause = "record-rows"
    elif source.epoch != last.source.epoch or source.changed > last.source.changed:
        cause = "restore"
    elif _needs_retry(state, last):
        cause = "retry"
    else:
        return None
    resync = _new(state, cause, layout, source, is_deploying)
    if last is None or last.pure_table != layout.oid or not _is_same_source(last, source):
        return resync
    return replace(resync, may_delete=is_repair, follows_migration=may_follow_migration(last, source))


def _needs_retry(state: State, last: Resync) -> bool:
    """Whether to try again to store a row, which a discarded dead letter or the last resync has left wrong."""
    if state.has_discards:
        return True
    return bool(last.differences.rejected) and is_retry_due(state.compared_seconds, state.failing_seconds)


def _is_same_source(last: Resync, source: Recording) -> bool:
    """Whether a description can be compared with that of the last resync.

    `Resync.identity` names the database that sent the rows. If a worker had the wrong Redis, `source` or the
    description in `last` is another database's, whose versions are unrelated. A stored resync may have no identity.
    """
    identities = {last.identity, last.source.identity, source.identity} - {""}
    return len(identities) <= 1


def commanded_resync(state: State, layout: Layout, source: Recording, *, is_deploying: bool) -> Resync:
    """Return the resync of `consumer resync`, which replaces any that is in progress."""
    resync = _new(state, "command", layout, source, is_deploying)
    is_fill = state.outcome is None or bool(state.resync and state.resync.is_fill)
    return replace(resync, is_fill=is_fill, may_delete=True)


def _new(state: State, cause: Cause, layout: Layout, source: Recording, is_deploying: bool) -> Resync:
    rollout: Rollout = "none"
    if is_deploying:
        rollout = "running"
    elif state.awaits_deployment:
        rollout = "ended"
    latest = state.resync or state.outcome
    return Resync(
        runner=uuid.uuid4(),
        cause=cause,
        source=source,
        key=listing_key(layout),
        is_fill=cause == "fill",
        pure_table=state.outcome.pure_table if state.outcome else None,
        identity=latest.identity if latest else "",
        rollout=rollout,
        crash_mark=state.crash_mark,
    )


def resumed(resync: Resync, layout: Layout, *, is_recent: bool) -> Resync:
    """Return an abandoned resync for a worker. That deletes nothing for a command, which nobody may be watching."""
    has_same_key = resync.key in (listing_key(layout), layout.key_identity)  # stored with or without the prefix
    if resync.cause == "command" or not has_same_key:
        resync = without_deleting(resync)
    if not (is_recent and has_same_key):
        resync = restarted(resync, floor=0)
    return replace(resync, runner=uuid.uuid4(), key=listing_key(layout))


def is_retry_due(compared_seconds: float, failing_seconds: float) -> bool:
    """Whether to repeat a resync that could not store a row, such as one whose foreign key had no target yet.

    Each delay equals the time that the failure had lasted, so the repetitions grow with the logarithm of that time.
    """
    return compared_seconds >= max(FIRST_RETRY_SECONDS, failing_seconds - compared_seconds)


def next_rows(rows: int, seconds: float) -> int:
    """Return the size of the step after one that has succeeded. It at most doubles, and aims at `STEP_SECONDS`."""
    fitting = int(rows * STEP_SECONDS / max(seconds, 1e-6))
    return min(2 * rows, max(fitting, FEWEST_ROWS))
