"""SQL for the `Order.NEXT` events that wait for a missing version, which have the reason ``gap``."""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

from collections.abc import Sequence

from consumer.ledger.statements import Connection, ConsumerQueries
from consumer.ledger.versions import Entity

#: Parked versions of one key that are made due at a time.
_WAKE_LIMIT = 256
#: The waiting events and dead letters that could still be applied, of each key that lacks a version.
_OF_STALLED_KEYS = """
    WITH unfinished AS NOT MATERIALIZED (
        SELECT reason, topic, type, key, version, event_id FROM {message_failures}
        WHERE consumer = %(consumer)s
        UNION ALL
        SELECT reason, topic, type, key, version, event_id FROM {dead_letters}
        WHERE consumer = %(consumer)s AND reason NOT IN ('lost', 'lost_applied', 'version_reused')
    )
    SELECT * FROM unfinished
    WHERE version IS NOT NULL AND (topic, key) IN (SELECT topic, key FROM unfinished WHERE reason = 'gap')
"""


class MissingVersions(ConsumerQueries):
    """The events of one consumer that wait for an earlier version."""

    def wake_successors(self, connection: Connection, entity: Entity, version: int) -> None:
        """Make the consecutive successors of an applied version due. Scans message_failures_gap.

        Skipping locked rows is safe: the holder either waits for this transaction's version lock and then sees the new
        version, or does not need it.
        """
        statement = """
            WITH parked AS MATERIALIZED (
                SELECT id, version, dense_rank() OVER (ORDER BY version) AS n FROM {message_failures}
                WHERE consumer = {opaque_consumer} AND reason = 'gap' AND topic = %(topic)s AND key = %(key)s
                    AND version > %(version)s
                ORDER BY version LIMIT %(limit)s
            )
            UPDATE {message_failures} SET next_attempt_at = clock_timestamp() WHERE id = ANY (ARRAY(
                SELECT id FROM {message_failures}
                WHERE id = ANY (ARRAY(SELECT id FROM parked WHERE version - n = %(version)s))  -- consecutive
                    AND lease IS NULL AND next_attempt_at > now()
                FOR UPDATE SKIP LOCKED))
        """
        self._run(connection, statement, self._parameters(entity, version) | {"limit": _WAKE_LIMIT})

    def has_predecessor(self, connection: Connection, entity: Entity, awaited: int, version: int) -> bool:
        """Whether an event below `version` is queued that has the awaited version, or may skip it.

        Reads the key's lowest parked event (message_failures_gap). If that does not decide, scans the consumer's
        retries or the key's rows, because no index has only the key's retries.
        """
        statement = """
            SELECT 1 FROM ((
                SELECT version, past_gap FROM {message_failures}
                WHERE consumer = {opaque_consumer} AND reason = 'gap' AND topic = %(topic)s AND key = %(key)s
                    AND version >= %(awaited)s
                ORDER BY version LIMIT 1
            ) UNION ALL (
                SELECT version, past_gap FROM {message_failures}
                WHERE consumer = {opaque_consumer} AND reason = 'failed' AND topic = %(topic)s AND key = %(key)s
                    AND hashtextextended(key, 0) = hashtextextended(%(key)s, 0) AND dead_letter IS NULL
            )) AS queued
            WHERE version = %(awaited)s OR (past_gap AND version < %(version)s) LIMIT 1
        """
        parameters = self._parameters(entity, version) | {"awaited": awaited}
        return bool(self._run(connection, statement, parameters).fetchall())

    def types(self, connection: Connection) -> dict[str, list[str]]:
        """Return the types of the unfinished events whose keys lack a version, by topic. Reads the dead letters."""
        statement = f"""
            SELECT topic, array_agg(DISTINCT type) FROM ({_OF_STALLED_KEYS}) AS stalled WHERE type <> '' GROUP BY topic
        """
        return dict(self._run(connection, statement, {"consumer": self.consumer}).fetchall())

    def release(self, connection: Connection, topic: str, types: Sequence[str], keyed_types: Sequence[str]) -> None:
        """Make a topic's parked events due whose `types` no longer use `Order.NEXT`. Skips locked rows.

        Args:
            connection: In autocommit mode.
            keyed_types: Those that now use `Order.KEY`. Their unfinished events, including retries and dead letters,
                join their key's backlog in version order, so that no later event overtakes them.
        """
        statement = f"""
            WITH appended AS (
                INSERT INTO {{consumer_key_backlog}} (consumer, topic, key, event_id)
                SELECT %(consumer)s, topic, key, event_id FROM ({_OF_STALLED_KEYS}) AS stalled
                WHERE topic = %(topic)s AND type = ANY (%(keyed_types)s::text[]) AND event_id IS NOT NULL
                ORDER BY version, event_id
                ON CONFLICT (event_id, consumer) DO NOTHING
            )
            UPDATE {{message_failures}} SET next_attempt_at = clock_timestamp() WHERE id = ANY (ARRAY(
                SELECT id FROM {{message_failures}}
                WHERE consumer = %(consumer)s AND reason = 'gap' AND topic = %(topic)s
                    AND type = ANY (%(types)s::text[])
                    AND lease IS NULL AND next_attempt_at > now()
                FOR UPDATE SKIP LOCKED))
        """
        self._transact(connection, statement, topic=topic, types=list(types), keyed_types=list(keyed_types))

    def _parameters(self, entity: Entity, version: int) -> dict[str, str | int]:
        return {"consumer": self.consumer, "topic": entity.topic, "key": entity.key, "version": version}
