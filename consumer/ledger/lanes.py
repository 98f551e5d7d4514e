"""SQL for ``consumer_workers`` and ``consumer_lanes``: which worker reads each lane of an `Order.KEY` consumer.

Invariants:

* A lane has at most one owner, and is free once the owner's row in ``consumer_workers`` has expired or is deleted.
* Expiry uses PostgreSQL's clock.

All statements run in autocommit mode and are idempotent. The tables have one row per worker and per lane.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from consumer.ledger.statements import Connection, ConsumerQueries


@dataclass(frozen=True, slots=True)
class Member:
    """A worker with a valid lease, the lanes that it can read, and those that it owns."""

    token: uuid.UUID
    lanes: Sequence[str]
    owned: Sequence[str]


class LaneLeases(ConsumerQueries):
    """The workers and lanes of one consumer."""

    def renew(
        self, connection: Connection, token: uuid.UUID, name: str, lanes: Sequence[str], seconds: float
    ) -> list[Member]:
        """Create or extend a worker's lease, delete expired ones, and return all members, including this one."""
        statement = """
            WITH renewed AS (
                INSERT INTO {consumer_workers} (consumer, token, name, lanes, expires_at)
                VALUES (%(consumer)s, %(token)s, %(name)s, %(lanes)s, now() + make_interval(secs => %(seconds)s))
                ON CONFLICT (consumer, token) DO UPDATE SET lanes = excluded.lanes, expires_at = excluded.expires_at
                RETURNING token, lanes
            ), expired AS (
                DELETE FROM {consumer_workers} WHERE consumer = %(consumer)s AND token IN (
                    SELECT token FROM {consumer_workers}, (SELECT count(*) FROM renewed) AS first
                    WHERE consumer = %(consumer)s AND token <> %(token)s AND expires_at <= now()
                    FOR UPDATE OF consumer_workers SKIP LOCKED)
            ), members AS (
                SELECT token, lanes FROM renewed
                UNION ALL
                SELECT token, lanes FROM {consumer_workers}
                WHERE consumer = %(consumer)s AND token <> %(token)s AND expires_at > now()
            )
            SELECT token, lanes,
                   ARRAY(SELECT stream FROM {consumer_lanes} WHERE consumer = %(consumer)s AND owner = token)
            FROM members
        """
        parameters = {"consumer": self.consumer, "token": token, "name": name, "lanes": list(lanes), "seconds": seconds}
        return [Member(*row) for row in self._run(connection, statement, parameters)]

    def acquire(self, connection: Connection, token: uuid.UUID, lanes: Collection[str]) -> set[str]:
        """Take those of `lanes` that are free, in name order, and return them."""
        statement = """
            INSERT INTO {consumer_lanes} AS l (consumer, stream, owner) SELECT %s, unnest(%s::text[]), %s
            ON CONFLICT (consumer, stream) DO UPDATE SET owner = excluded.owner
            WHERE l.owner = excluded.owner OR NOT EXISTS (
                SELECT FROM {consumer_workers} WHERE consumer = l.consumer AND token = l.owner AND expires_at > now())
            RETURNING stream
        """
        return {stream for (stream,) in self._run(connection, statement, (self.consumer, sorted(lanes), token))}

    def release(self, connection: Connection, token: uuid.UUID, lanes: Collection[str]) -> None:
        """Free those of `lanes` that the worker owns. Skips locked rows, which another worker is taking."""
        statement = """
            DELETE FROM {consumer_lanes} WHERE consumer = %(consumer)s AND stream IN (
                SELECT stream FROM {consumer_lanes}
                WHERE consumer = %(consumer)s AND owner = %(token)s AND stream = ANY (%(lanes)s::text[])
                FOR UPDATE SKIP LOCKED)
        """
        self._run(connection, statement, {"consumer": self.consumer, "token": token, "lanes": list(lanes)})

    def leave(self, connection: Connection, token: uuid.UUID) -> None:
        """End a worker's lease, which frees its lanes."""
        statement = "DELETE FROM {consumer_workers} WHERE consumer = %s AND token = %s"
        self._run(connection, statement, (self.consumer, token))

    def evict(self, connection: Connection, names: Collection[str], keep: uuid.UUID) -> None:
        """End the leases of crashed workers. The worker `keep` may have the same name."""
        statement = "DELETE FROM {consumer_workers} WHERE consumer = %s AND name = ANY (%s::text[]) AND token <> %s"
        self._run(connection, statement, (self.consumer, list(names), keep))
