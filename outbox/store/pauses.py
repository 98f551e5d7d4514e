"""Stream pauses, shared between relays and shown to operators.

Invariant: writers lock rows in stream order, so concurrent relays cannot deadlock.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from outbox.store.statements import Connection, Queries


@dataclass(frozen=True, slots=True)
class StoredPause:
    """The reason (``memory`` or ``length``) and duration of a stream's pause."""

    reason: str
    seconds: float


class PauseQueries(Queries):
    """Queries on ``outbox_pause``."""

    def all(self, connection: Connection) -> dict[str, StoredPause]:
        """Return the stored pauses. Scans the whole table, which has one row per paused stream."""
        rows = connection.execute(
            self._sql(
                "SELECT stream, reason, extract(epoch FROM clock_timestamp() - since)::float8 FROM {outbox_pause}"
            )
        )
        return {stream: StoredPause(reason, seconds) for stream, reason, seconds in rows}

    def save(self, connection: Connection, changes: Mapping[str, str | None]) -> None:
        """Store each stream's pause reason, or delete its pause if the reason is None.

        An unchanged reason keeps its start time. Both statements lock rows in stream order and use outbox_pause_pkey.
        """
        if resumed := [stream for stream, reason in changes.items() if not reason]:
            connection.execute(
                self._sql("""
                DELETE FROM {outbox_pause} WHERE stream IN (
                    SELECT stream FROM {outbox_pause} WHERE stream = ANY (%s) ORDER BY stream FOR UPDATE)
                """),
                (resumed,),
            )
        if paused := sorted((stream, reason) for stream, reason in changes.items() if reason):
            connection.execute(
                self._sql("""
                INSERT INTO {outbox_pause} AS p (stream, reason) SELECT * FROM unnest(%s::text[], %s::text[])
                ON CONFLICT (stream) DO UPDATE SET reason = excluded.reason, since = clock_timestamp()
                WHERE p.reason <> excluded.reason
                """),
                ([stream for stream, _ in paused], [reason for _, reason in paused]),
            )
