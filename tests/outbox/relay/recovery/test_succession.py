"""The rules for taking the publisher lease. Times are in milliseconds."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox.relay.recovery.succession import classify
from outbox.store.leases import Database, LeaseRecord
from outbox.transport.redis.lease import Lease

NOW, SECOND, HOUR = 10**12, 1000, 3_600_000
PRODUCTION = Database("start:5", "system:5", "shop", 1)
IMAGE = replace(PRODUCTION, instance="later:5")
PROMOTED = replace(PRODUCTION, instance="standby:5", timeline=2)
DUMP = Database("other:7", "elsewhere:7", "shop", 1)


def held(ago: int = 0, by: Database = PRODUCTION, since_ago: int = 9 * HOUR) -> Lease:
    return Lease(by.instance, by.origin, by.name, by.timeline, NOW - since_ago, NOW - ago, NOW - ago)


def branched(ago: int, refused_ago: int | None = None, conflict: int = 0) -> LeaseRecord:
    refused_at = None if refused_ago is None else NOW - refused_ago
    return LeaseRecord(PRODUCTION.instance, PRODUCTION.origin, 1, NOW - ago, "redis", refused_at, False, conflict)


CASES = {
    "restore into the same database": (PRODUCTION, branched(HOUR), held(), None),
    "restart": (IMAGE, branched(0), held(), None),
    "disk snapshot beside production": (IMAGE, branched(2 * SECOND), held(), "waiting"),
    "disk snapshot in place of production": (IMAGE, branched(HOUR), held(20 * SECOND), None),
    "disk snapshot beside resting production": (IMAGE, branched(0), replace(held(), is_resting=True), "waiting"),
    "restart after a resting relay died": (IMAGE, branched(0), replace(held(20 * SECOND), is_resting=True), None),
    "promotion beside resting production": (PROMOTED, branched(10 * SECOND), replace(held(), is_resting=True), None),
    "promoted standby": (PROMOTED, branched(5 * SECOND), held(), None),
    "point-in-time restore beside production": (PROMOTED, branched(HOUR), held(), "waiting"),
    "point-in-time restore in place of production": (PROMOTED, branched(HOUR), held(20 * SECOND), None),
    "dump with every renewal": (DUMP, branched(0), held(), "waiting"),
    "dump with a higher timeline": (replace(DUMP, timeline=3), branched(0), held(), "waiting"),
    "move": (DUMP, branched(HOUR), held(20 * SECOND), None),
    "old primary": (IMAGE, branched(2 * HOUR), held(HOUR, PROMOTED, since_ago=HOUR), "displaced"),
    "snapshot mistaken for a restart": (PRODUCTION, branched(HOUR), held(by=IMAGE), "displaced"),
    "Redis reverted to the previous holder": (PRODUCTION, branched(0), held(HOUR, DUMP), None),
    "Redis lost the lease": (PRODUCTION, branched(0), None, None),
    "holder renewed after the refusal": (DUMP, branched(HOUR, 5 * SECOND), held(), "copy"),
    "short overlap": (DUMP, branched(HOUR, 25 * SECOND), held(20 * SECOND), None),
    "deployment after five minutes": (DUMP, branched(HOUR, 50 * SECOND, 300 * SECOND), held(50 * SECOND), "copy"),
    "stop after five minutes": (DUMP, branched(HOUR, 70 * SECOND, 300 * SECOND), held(70 * SECOND), None),
    "stop after an hour": (DUMP, branched(3 * HOUR, HOUR, HOUR), held(HOUR), "copy"),
    "cutover after a rehearsal": (DUMP, branched(3 * HOUR, 2 * HOUR, 590 * SECOND), held(20 * SECOND), None),
    "overlap after a rehearsal": (DUMP, branched(3 * HOUR, 2 * HOUR, 590 * SECOND), held(), "waiting"),
    "promotion of a refused copy": (PROMOTED, branched(5 * SECOND, SECOND), held(), "copy"),
}


@pytest.mark.parametrize(("here", "record", "lease", "reason"), CASES.values(), ids=CASES)
def test_verdict(here: Database, record: LeaseRecord, lease: Lease | None, reason: str | None) -> None:
    refusal = classify(here, record, lease, NOW, watched_since=0)
    assert (refusal and refusal.reason) == reason


@pytest.mark.parametrize("lease", [held(100 * SECOND), None])
def test_silence_during_a_redis_outage_does_not_count(lease: Lease | None) -> None:
    record = branched(HOUR, 105 * SECOND)
    assert classify(DUMP, record, lease, NOW, watched_since=NOW - SECOND)
    assert not classify(DUMP, record, lease, NOW, watched_since=NOW - 60 * SECOND)
