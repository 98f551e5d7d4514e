"""SQL for ``consumer_pauses``: consumers that an operator has paused.

Invariant: a pause does not count towards the deadlines of parked events. One statement ends it and extends them, so no
worker can see the consumer resumed with the old deadlines.
"""

from __future__ import annotations

from datetime import datetime

from consumer.ledger.statements import Connection, ConsumerQueries, execute, qualify
from outbox.transport.reports import Pause


def list_pauses(connection: Connection, schema: str, consumer: str | None = None) -> dict[str, Pause]:
    """Return the pause of one consumer or of all, by name. Reads a table that is usually empty."""
    # `outbox status` also reads consumer tables that are not migrated yet, and lack the last two columns.
    statement = """
        SELECT consumer, paused_at, greatest(0, extract(epoch FROM clock_timestamp() - paused_at))::float8,
               to_jsonb(pause) ->> 'paused_by', to_jsonb(pause) ->> 'reason'
        FROM {consumer_pauses} AS pause WHERE consumer = coalesce(%s, consumer)
    """
    rows = execute(connection, qualify(schema, statement), (consumer,), binary=True)
    return {name: Pause(*values) for name, *values in rows}


class Pauses(ConsumerQueries):
    """The pause of one consumer."""

    def current(self, connection: Connection) -> Pause | None:
        """Return the pause, if there is one."""
        return list_pauses(connection, self.schema, self.consumer).get(self.consumer)

    def begin(self, connection: Connection, by: str | None = None, reason: str | None = None) -> bool:
        """Pause the consumer. Return False if it already was, which keeps the original pause."""
        statement = """
            INSERT INTO {consumer_pauses} (consumer, paused_by, reason) VALUES (%s, %s, %s) ON CONFLICT DO NOTHING
        """
        return self._run(connection, statement, (self.consumer, by, reason)).rowcount > 0

    def end(self, connection: Connection, paused_at: datetime | None = None) -> bool:
        """Resume the consumer, and return whether it was paused. With `paused_at`, end only the pause that began then.

        Scans the consumer's message_failures rows and updates the parked ones. It skips those that a running handler
        has locked. Due times stay: an event that is leased before its deadline is parked again.
        """
        statement = """
            WITH ended AS (
                DELETE FROM {consumer_pauses}
                WHERE consumer = %(consumer)s AND paused_at = coalesce(%(paused_at)s, paused_at)
                RETURNING greatest(interval '0', clock_timestamp() - paused_at) AS duration
            ), extended AS (
                UPDATE {message_failures} SET give_up_at = give_up_at + duration FROM ended WHERE id IN (
                    SELECT id FROM {message_failures}
                    WHERE consumer = %(consumer)s AND give_up_at IS NOT NULL FOR UPDATE SKIP LOCKED)
            )
            SELECT FROM ended
        """
        return self._run(connection, statement, {"consumer": self.consumer, "paused_at": paused_at}).rowcount > 0
