"""Read-only lookups of the events that a consumer has not applied, to find out why."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from outbox.store.statements import Connection, Queries, stream_rows


class VersionedEvent(NamedTuple):
    """An event that has a key and a version."""

    id: uuid.UUID
    position: int
    topic: str
    type: str
    key: str
    version: int


class RepeatedEvent(NamedTuple):
    """One of several outbox rows with the same ID.

    Attributes:
        digest: The SHA-256 of the payload.
        is_in_period: Whether it was recorded in the period that is compared.
    """

    id: uuid.UUID
    topic: str
    type: str
    key: str | None
    version: int | None
    digest: bytes
    is_in_period: bool


class ReconciliationQueries(Queries):
    """Queries on outbox rows by topic, position or ID."""

    def has_events(self, connection: Connection, topic: str) -> bool:
        """Return whether the outbox has an event of the topic, sealed or not. Scans the outbox until it finds one."""
        query = self._sql("SELECT FROM {outbox} WHERE topic = %s LIMIT 1")
        return bool(connection.execute(query, (topic,), prepare=False).rowcount)

    def repeated(self, connection: Connection, topics: Sequence[str], since: datetime) -> Iterator[RepeatedEvent]:
        """Stream, by ID, all retained rows of each ID that has several and was last recorded at or after `since`.

        Needs a transaction. Scans the outbox and sorts the IDs, then reads only the repeated rows by primary key.
        """
        query = self._sql("""
            SELECT event_id, content.*, created_at >= %(since)s FROM (
                SELECT event_id, position, created_at,
                    count(*) OVER same_id AS copies, max(created_at) OVER same_id AS last_recorded_at
                FROM {outbox} WHERE topic = ANY (%(topics)s) WINDOW same_id AS (PARTITION BY event_id)
            ) AS counted, LATERAL (
                SELECT topic, type, key, version, sha256(data) FROM {outbox} WHERE position = counted.position LIMIT 1
            ) AS content
            WHERE copies > 1 AND last_recorded_at >= %(since)s
            ORDER BY event_id
        """)
        for row in stream_rows(connection, "repeated", query, {"topics": list(topics), "since": since}):
            yield RepeatedEvent(*row)

    def versioned(self, connection: Connection, positions: Sequence[int]) -> list[VersionedEvent]:
        """Return those of the events that have a key and a version. Uses the primary key."""
        query = self._sql("""
            SELECT event_id, position, topic, type, key, version FROM {outbox}
            WHERE position = ANY (%s::bigint[]) AND key IS NOT NULL AND version IS NOT NULL
        """)
        return [VersionedEvent(*row) for row in connection.execute(query, (list(positions),), prepare=False)]

    def sealed_through(self, connection: Connection, positions: Sequence[int], seq: int) -> set[int]:
        """Return those of the positions whose events are in batch `seq` or an earlier one, or in a deleted batch.

        Uses the primary keys.
        """
        query = self._sql("""
            WITH boundary AS MATERIALIZED (
                (SELECT 1 AS choice, prev, snap, after FROM {outbox_batch} WHERE seq > %(seq)s ORDER BY seq LIMIT 1)
                UNION ALL
                (SELECT 2, prev, snap, last FROM {outbox_batch} ORDER BY seq DESC LIMIT 1)
                ORDER BY choice LIMIT 1
            )
            SELECT position FROM {outbox}, boundary
            WHERE position = ANY (%(positions)s::bigint[])
              AND (pg_visible_in_snapshot(xid, prev) OR pg_visible_in_snapshot(xid, snap) AND position <= after)
        """)
        parameters = {"positions": list(positions), "seq": seq}
        return {position for (position,) in connection.execute(query, parameters, prepare=False)}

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
