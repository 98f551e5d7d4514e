"""The rules by which a database may take the publisher lease. No I/O; times are milliseconds by the Redis clock."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

from outbox.store.leases import Database, LeaseRecord
from outbox.transport.redis.lease import Lease

#: Time without a renewal after which the holder counts as stopped. Also the most that a promoted standby may lag
#: behind a holder that is still live.
EXPIRY_SECONDS = 15.0
#: The expiry grows with the duration of a conflict, up to this limit. A longer break ends the conflict.
MAX_EXPIRY_SECONDS = 60.0
#: Duration of a continuous conflict after which only an operator can end the refusal.
PERMANENT_SECONDS = 600.0

_REMEDY = "If this database should publish, run: outbox new-epoch"
_COPY_REMEDY = f"Give a copy its own REDIS_URL or OUTBOX_KEY_PREFIX. {_REMEDY}"


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why a database may not take the lease.

    Attributes:
        reason: ``waiting`` until the holder renews or its lease expires; ``copy`` once it has renewed; ``displaced`` if
            it took the lease from this database.
        holder: The holder's database name, or None if Redis has lost the lease.
        permanent: The refusal lasts until ``outbox new-epoch``.
    """

    reason: Literal["waiting", "copy", "displaced"]
    holder: str | None
    permanent: bool = False

    def __str__(self) -> str:
        other = "another database"
        if self.holder is not None:
            other += f" ({self.holder[:63]!r})"
        if self.reason == "displaced":
            return (
                f"{other} has taken over publishing from this one, so this one's events are not published. After a "
                f"failover or move, use the new database. If a copy took over, its events may have been applied. "
                f"{_REMEDY}"
            )
        if self.reason == "waiting":
            return (
                f"this database was restored, moved or copied, and {other} recently published to the same Redis; this "
                f"relay takes over once that has been silent for {EXPIRY_SECONDS:g} s. {_COPY_REMEDY}"
            )
        until = "" if self.permanent else " until that database's relays have stopped"
        return f"{other} publishes this outbox to the same Redis, so this one is refused{until}. {_COPY_REMEDY}"


def continues(here: Database, record: LeaseRecord) -> bool:
    """Return whether the last renewal in `record` was made by this database, or by one it is a disk image of."""
    return (record.origin, record.timeline) == (here.origin, here.timeline)


def has_last_stamp(here: Database, record: LeaseRecord, lease: Lease) -> bool:
    """Return whether this database has every renewal of the lease, as after a restart."""
    return continues(here, record) and record.stamp >= lease.stamp


def without_refusal(record: LeaseRecord) -> LeaseRecord:
    """Return the record as if no relay had been refused."""
    return replace(record, refused_by=None, refused_at=None, permanent=False, conflict_ms=0)


def with_conflict(record: LeaseRecord, lease: Lease | None, now: int) -> LeaseRecord:
    """Return the record after a refusal at `now`. A conflict lasts while refusals and renewals alternate."""
    if record.refused_at is not None:
        if lease is None or lease.renewed <= record.refused_at:
            return record
        if now - record.refused_at <= MAX_EXPIRY_SECONDS * 1000:
            lasted = record.conflict_ms + lease.renewed - record.refused_at
            return replace(record, refused_at=lease.renewed, conflict_ms=lasted)
    return replace(record, refused_at=now, conflict_ms=0)


def classify(here: Database, record: LeaseRecord, lease: Lease | None, now: int, watched_since: int) -> Refusal | None:
    """Return why `here` may not take or renew the lease, or None if it may.

    Args:
        watched_since: The start of the caller's uninterrupted polling of the lease. After a refusal, the lease expires
            only from that time, because the holder may have been unable to reach Redis before it.
    """
    if lease is not None and lease.instance == here.instance:
        return None
    if record.refused_at is not None:
        return _classify_after_refusal(here, record, lease, now, watched_since)
    if lease is None:
        return None
    expired = now - lease.renewed >= EXPIRY_SECONDS * 1000
    if has_last_stamp(here, record, lease):  # a restart, or Redis reverted to an older lease
        # A resting holder may also be alive, and this database a snapshot of its own.
        if lease.is_resting and not expired:
            return Refusal("waiting", lease.name)
        return None
    if _is_displaced(here, record, lease):
        return Refusal("displaced", lease.name, permanent=True)
    promoted = here.origin == lease.origin and here.timeline > lease.timeline > 0
    if promoted and lease.stamp - record.stamp <= EXPIRY_SECONDS * 1000:
        return None
    if expired:
        return None
    return Refusal("waiting", lease.name)


def _classify_after_refusal(
    here: Database, record: LeaseRecord, lease: Lease | None, now: int, watched_since: int
) -> Refusal | None:
    if lease is None:
        expired = now - watched_since >= MAX_EXPIRY_SECONDS * 1000
        if expired and not record.permanent:
            return None
        return Refusal("copy", None, record.permanent)
    conflict = with_conflict(record, lease, now).conflict_ms
    if record.permanent or conflict >= PERMANENT_SECONDS * 1000:
        if _is_displaced(here, record, lease):
            return Refusal("displaced", lease.name, permanent=True)
        return Refusal("copy", lease.name, permanent=True)
    expiry = min(max(conflict, EXPIRY_SECONDS * 1000), MAX_EXPIRY_SECONDS * 1000)
    if now - max(lease.renewed, watched_since) >= expiry:
        return None
    if conflict > 0:
        return Refusal("copy", lease.name)
    return Refusal("waiting", lease.name)


def _is_displaced(here: Database, record: LeaseRecord, lease: Lease) -> bool:
    """Return whether this database held the lease before its holder did, unlike a snapshot of the holder."""
    return record.instance == here.instance or (continues(here, record) and record.stamp < lease.since)
