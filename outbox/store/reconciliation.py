"""Read-only lookups of the events that a consumer has not applied, to find out why."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from typing import NamedTuple

from outbox.store.statements import Connection, Queries


class VersionedEvent(NamedTuple):
    """An event that has a key and a version."""

    id: uuid.UUID
    position: int
    topic: str
    type: str
    key: str
    version: int


class ReconciliationQueries(Queries):
    """Queries on outbox rows by position."""

    def versioned(self, connection: Connection, positions: Sequence[int]) -> list[VersionedEvent]:
        """Return those of the events that have a key and a version. Uses the primary key."""
        query = self._sql("""
            SELECT event_id, position, topic, type, key, version FROM {outbox}
            WHERE position = ANY (%s::bigint[]) AND key IS NOT NULL AND version IS NOT NULL
        """)
        return [VersionedEvent(*row) for row in connection.execute(query, (list(positions),), prepare=False)]

    def sealed_before(
        self, connection: Connection, positions: Sequence[int], topic: str, unix_seconds: float
    ) -> set[int]:
        """Return those of the positions whose events belong to `topic` and were sealed before a time.

        If retention has deleted an event's batch, its recording time decides. Scans outbox_batch_pkey up to the time.
        """
        query = self._sql("""
            WITH boundary AS MATERIALIZED (
                (SELECT 1 AS choice, prev, snap, after FROM {outbox_batch}
                 WHERE sealed_at >= to_timestamp(%(time)s) ORDER BY seq LIMIT 1)
                UNION ALL
                (SELECT 2, prev, snap, last FROM {outbox_batch} ORDER BY seq DESC LIMIT 1)
                ORDER BY choice LIMIT 1
            )
            SELECT position FROM {outbox}, boundary
            WHERE position = ANY (%(positions)s::bigint[]) AND topic = %(topic)s AND created_at < to_timestamp(%(time)s)
              AND (pg_visible_in_snapshot(xid, prev) OR pg_visible_in_snapshot(xid, snap) AND position <= after)
        """)
        parameters = {"positions": list(positions), "topic": topic, "time": unix_seconds}
        return {position for (position,) in connection.execute(query, parameters, prepare=False)}
