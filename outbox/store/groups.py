"""Consumer group progress, stored in PostgreSQL to survive a total loss of Redis data.

Invariant: ``acked`` never decreases, except when `outbox.store.moves` finds that its batch was not copied.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from outbox.store.statements import Connection, Queries


@dataclass(frozen=True, slots=True)
class Group:
    """A consumer group, which has acknowledged its stream up to batch `acked`."""

    stream: str
    name: str
    acked: int


@dataclass(frozen=True, slots=True)
class GroupProgress:
    """A declared group's time since its last progress, and its number of unacknowledged events."""

    stream: str
    name: str
    silent_seconds: float
    events: int


def groups_by_stream(groups: Iterable[Group]) -> dict[str, dict[str, int]]:
    """Return the last acknowledged batch by stream and group."""
    by_stream: dict[str, dict[str, int]] = {}
    for group in groups:
        by_stream.setdefault(group.stream, {})[group.name] = group.acked
    return by_stream


class GroupQueries(Queries):
    """Queries on ``outbox_group``."""

    def all(self, connection: Connection) -> list[Group]:
        """Return all declared groups. Scans the whole table, which has a few rows per stream."""
        rows = connection.execute(
            self._sql("SELECT stream, name, acked FROM {outbox_group} WHERE {fence} ORDER BY stream, name")
        )
        return [Group(*row) for row in rows]

    def progress(self, connection: Connection) -> list[GroupProgress]:
        """Return each declared group's progress. Scans its unacknowledged range of outbox_stream_pkey."""
        rows = connection.execute(
            self._sql("""
            SELECT g.stream, g.name, extract(epoch FROM clock_timestamp() - g.acked_at)::float8,
                   coalesce((SELECT sum(s.events) FROM {outbox_stream} s
                             WHERE s.stream = g.stream AND s.seq > g.acked), 0)::bigint
            FROM {outbox_group} g ORDER BY g.stream, g.name
            """)
        )
        return [GroupProgress(*row) for row in rows]

    def save(self, connection: Connection, groups: Sequence[Group]) -> None:
        """Declare new groups and store their progress; `acked` never decreases.

        An idle group is updated once per minute. Locks rows in key order and uses outbox_group_pkey.
        """
        ordered = sorted(groups, key=lambda group: (group.stream, group.name))
        streams = [group.stream for group in ordered]
        names = [group.name for group in ordered]
        acked = [group.acked for group in ordered]
        connection.execute(
            self._sql("""
            INSERT INTO {outbox_group} AS g (stream, name, acked)
            SELECT * FROM unnest(%s::text[], %s::text[], %s::bigint[]) WHERE {fence}
            ON CONFLICT (stream, name) DO UPDATE
            SET acked = greatest(g.acked, excluded.acked), seen_at = clock_timestamp(),
                acked_at = CASE WHEN excluded.acked > g.acked THEN clock_timestamp() ELSE g.acked_at END
            WHERE excluded.acked > g.acked OR g.seen_at < clock_timestamp() - interval '1 minute'
            """),
            (streams, names, acked),
        )

    def drop(self, connection: Connection, name: str, topic: str | None = None) -> list[str]:
        """Deregister a group from one topic or from all, and return the streams it was declared for."""
        rows = connection.execute(
            self._sql("""
            DELETE FROM {outbox_group}
            WHERE name = %(name)s AND (%(topic)s::text IS NULL OR split_part(stream, ':', 1) = %(topic)s)
            RETURNING stream
            """),
            {"name": name, "topic": topic},
        )
        return sorted(stream for (stream,) in rows)

    def is_older_than(self, connection: Connection, stream: str, name: str, seconds: float) -> bool:
        """Return whether a group has been declared for that long without a break. Uses outbox_group_pkey."""
        query = self._sql("""
            SELECT 1 FROM {outbox_group}
            WHERE stream = %s AND name = %s
              AND (declared_at IS NULL OR declared_at < clock_timestamp() - make_interval(secs => %s))
        """)
        return connection.execute(query, (stream, name, seconds)).fetchone() is not None

    def ages(self, connection: Connection) -> dict[tuple[str, str], float]:
        """Return the seconds since `acked` last advanced, by stream and group."""
        rows = connection.execute(
            self._sql("""
            SELECT stream, name, extract(epoch FROM clock_timestamp() - acked_at)::float8 FROM {outbox_group}
            """)
        )
        return {(stream, name): age for stream, name, age in rows}

    def backfill_ages(self, connection: Connection) -> dict[tuple[str, str], float | None]:
        """Return for how many seconds each group has had a pending gap, by stream and group. None if it has none."""
        rows = connection.execute(
            self._sql("""
            SELECT stream, name, extract(epoch FROM clock_timestamp() - backfill_since)::float8
            FROM {outbox_group} WHERE {fence}
            """)
        )
        return {(stream, name): age for stream, name, age in rows}

    def set_backfill(self, connection: Connection, stream: str, name: str, pending: bool) -> None:
        """Record whether a declared group has a pending gap. Uses outbox_group_pkey."""
        connection.execute(
            self._sql("""
            UPDATE {outbox_group} SET backfill_since = CASE WHEN %s THEN coalesce(backfill_since, clock_timestamp()) END
            WHERE stream = %s AND name = %s AND {fence}
            """),
            (pending, stream, name),
        )
