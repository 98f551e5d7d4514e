"""Decide whether a resync may write to a copy, and whether it may delete the rows that the snapshot lacks.

An entry for a deletion counts as a write, because it only applies an event that the source has recorded.
No function here does I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from consumer.copies.phases import Resync
from outbox.transport.redis.outboxes import Recording

WriteRefusal = Literal["other_redis", "other_source"]
DeleteRefusal = Literal["shared_table", "several_outboxes", "list_lost", "deploying", "not_asked", "restored"]


def refusal_to_write(*, is_workers_redis: bool = True, source: str = "", sender: str = "") -> WriteRefusal | None:
    """Return why pages may not be those of the copy's source. Each fact is passed as soon as it is known.

    Args:
        is_workers_redis: See `Site.is_workers_redis`. A worker verifies its own checkpoints instead.
        source: The identity of the outbox that filled the copy. Empty before the first page.
        sender: That of the outbox that sent a page. Empty until a page has arrived.
    """
    if not is_workers_redis:
        return "other_redis"
    if source and sender and source != sender:
        return "other_source"
    return None


def may_follow_migration(last: Resync, source: Recording) -> bool:
    """Return whether a migration of the source, such as dropping a partition, explains the rows that are now extra.

    Nobody has asked for their deletion, so no other explanation may be known: an extra row can be the only record of
    a commit that the source has lost, or of something that the consumer's application has inserted.

    Args:
        last: The copy's last resync, which had the same source.
    """
    if not (source.is_stale and source.changed > last.source.changed):
        return False
    if _may_be_restored(source, since=last.source):
        return False
    return not (last.differences.kept or last.outboxes)


def _may_be_restored(source: Recording, *, since: Recording) -> bool:
    """Whether the source may have lost rows in a failover, or in a restore of its database or only of its table."""
    return source.epoch != since.epoch or source.unrecorded > since.changed


def refusal_to_delete(
    resync: Resync, *, shared_with: Sequence[str], is_only_outbox: bool, listed: int, source: Recording | None
) -> DeleteRefusal | None:
    """Return why a row that the snapshot did not list must stay.

    Only with ``not_asked`` and ``restored`` is it known to be extra.

    Read the facts after the rows, so that they include everyone who has written one of those.

    Args:
        shared_with: The copies of other topics in the same table.
        is_only_outbox: No other outbox publishes the topic.
        listed: The number of keys in this process's `ListedKeys`.
        source: See `Site.description`.
    """
    if shared_with:
        return "shared_table"
    if not is_only_outbox:
        return "several_outboxes"
    if listed != resync.listed:
        return "list_lost"
    if resync.rollout == "running":  # a row that an old worker's handler has just inserted may have no version
        return "deploying"
    if resync.may_delete:
        return None
    if not resync.follows_migration:
        return "not_asked"
    if source is None or _may_be_restored(source, since=resync.source):  # the snapshot may be from after that
        return "restored"
    return None
