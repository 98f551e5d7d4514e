"""SQL for the events with a version whose handlers state no order. They have the reason `NO_ORDER`.

Invariant: such an event has neither a deadline nor a due time, so no worker leases it until it is released.
"""

from __future__ import annotations

from typing import Final

from consumer.ledger.statements import Connection, ConsumerQueries

NO_ORDER: Final = "no_order"


class UnstatedOrder(ConsumerQueries):
    """The events of one consumer that wait until their handlers state an order."""

    def types(self, connection: Connection) -> list[tuple[str, str]]:
        """Return their distinct topics and types. Scans the entries of message_failures_due without a due time."""
        statement = """
            SELECT DISTINCT topic, type FROM {message_failures}
            WHERE consumer = %s AND next_attempt_at IS NULL AND reason = 'no_order'
        """
        return self._run(connection, statement, (self.consumer,)).fetchall()

    def release(self, connection: Connection, types: list[tuple[str, str]], keyed_types: list[tuple[str, str]]) -> None:
        """Make the events of some topics and types due, in the order in which they were parked.

        Waits for locked rows: a worker must not read new events while another is still releasing earlier ones.

        Args:
            connection: In autocommit mode.
            keyed_types: Those that now use `Order.KEY`. Their events join their key's backlog in the order of the
                stream, so that no later event overtakes them.
        """
        statement = """
            WITH released AS (
                UPDATE {message_failures} SET next_attempt_at = now(), lease = NULL WHERE id = ANY (ARRAY(
                    SELECT id FROM {message_failures}
                    WHERE consumer = %(consumer)s AND next_attempt_at IS NULL AND reason = 'no_order'
                        AND (topic, type) IN (SELECT * FROM unnest(%(topics)s::text[], %(types)s::text[]))
                    ORDER BY id FOR UPDATE))
                RETURNING id, topic, type, key, event_id, stream_id
            )
            INSERT INTO {consumer_key_backlog} (consumer, topic, key, event_id)
            SELECT %(consumer)s, topic, key, event_id FROM released
            WHERE (topic, type) IN (SELECT * FROM unnest(%(keyed_topics)s::text[], %(keyed_types)s::text[]))
                AND key IS NOT NULL AND event_id IS NOT NULL
            ORDER BY regexp_match(stream_id, '([0-9]+)-([0-9]+)')::numeric[], id
            ON CONFLICT (event_id, consumer) DO NOTHING
        """
        self._transact(
            connection,
            statement,
            topics=[topic for topic, _ in types],
            types=[type for _, type in types],
            keyed_topics=[topic for topic, _ in keyed_types],
            keyed_types=[type for _, type in keyed_types],
        )
