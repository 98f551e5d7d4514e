"""SQL for ``consumer_key_backlog``: the unfinished events of each `Order.KEY` key, in order.

Invariants:

* The transaction that schedules, parks or dead-letters such an event also appends it to its key's backlog. It keeps its
  position through retries, dead-lettering and requeuing.
* A handler runs only for the first event of a backlog, or when the backlog is empty. The others are parked with the
  reason ``key_blocked`` and no due time.
* The transaction that finishes an event removes it and makes the next one due. `KeyBacklog.sweep` covers every other
  way for an event to become first, such as a discard or a concurrent parking, so operators need not touch this table.
"""

from __future__ import annotations

import hashlib
import uuid
from typing import Final

from consumer.ledger.retries import LeasedRetry
from consumer.ledger.statements import Connection, ConsumerQueries, milliseconds, with_lock_timeout

#: A topic and a key.
OrderingKey = tuple[str, str]
#: The reason of an event that is parked behind an earlier event of its key.
KEY_BLOCKED: Final = "key_blocked"


def lock_id(schema: str, consumer: str, key: OrderingKey) -> int:
    """Return the advisory lock that a key's handler holds.

    Order alone keeps the events of one stream apart. The lock also excludes replayed events and older dead letters.
    """
    name = "\0".join((schema, consumer, *key)).encode(errors="surrogatepass")
    return int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), signed=True)


class KeyBacklog(ConsumerQueries):
    """The blocked keys of one consumer."""

    def lock_if_first(
        self, connection: Connection, key: OrderingKey, event_id: uuid.UUID, lock_timeout_seconds: float
    ) -> bool:
        """Return whether no unfinished event precedes this one, and if so lock its key. Uses the primary key."""
        statement = with_lock_timeout("""
            SELECT CASE WHEN %s::uuid <> (
                SELECT event_id FROM {consumer_key_backlog} WHERE consumer = %s AND topic = %s AND key = %s
                ORDER BY position LIMIT 1
            ) THEN false ELSE pg_advisory_xact_lock(%s::bigint)::text = '' END
            FROM before
        """)
        lock = lock_id(self.schema, self.consumer, key)
        [(is_first,)] = self._run(
            connection, statement, (milliseconds(lock_timeout_seconds), event_id, self.consumer, *key, lock)
        )
        return bool(is_first)

    def append(self, connection: Connection, key: OrderingKey, event_id: uuid.UUID, *, is_retry: bool) -> None:
        """Add an event that this transaction has claimed. A retry keeps its position.

        Any other event that has a row was discarded and delivered again. Updating the row hides it from a concurrent
        `sweep`.
        """
        statement = """
            INSERT INTO {consumer_key_backlog} (consumer, topic, key, event_id) VALUES (%s, %s, %s, %s)
            ON CONFLICT (event_id, consumer) DO UPDATE SET position = DEFAULT WHERE NOT %s
        """
        self._run(connection, statement, (self.consumer, *key, event_id, is_retry))

    def finish(self, connection: Connection, key: OrderingKey, event_id: uuid.UUID, leased: LeasedRetry | None) -> None:
        """Remove an event and make the key's next one due. Skips a locked row, which `sweep` then finds.

        If the next event was read ahead under the same lease, the lease passes to it instead.
        """
        statement = """
            WITH finished AS (
                DELETE FROM {consumer_key_backlog} WHERE consumer = %(consumer)s AND event_id = %(id)s
            )
            UPDATE {message_failures} SET
                lease = CASE WHEN lease = %(lease)s::uuid THEN lease END,
                starts = CASE WHEN lease = %(lease)s::uuid THEN starts + 1 ELSE starts END,
                next_attempt_at = clock_timestamp()
                    + make_interval(secs => CASE WHEN lease = %(lease)s::uuid THEN %(seconds)s::float8 ELSE 0 END)
            WHERE id = (
                SELECT id FROM {message_failures}
                WHERE consumer = %(consumer)s AND next_attempt_at IS NULL AND event_id = (
                    SELECT event_id FROM {consumer_key_backlog}
                    WHERE consumer = %(consumer)s AND topic = %(topic)s AND key = %(key)s AND event_id <> %(id)s
                    ORDER BY position LIMIT 1)
                FOR UPDATE SKIP LOCKED)
        """
        parameters = {"consumer": self.consumer, "topic": key[0], "key": key[1], "id": event_id}
        lease = {"lease": leased and leased.lease, "seconds": leased.lease_seconds if leased else 0.0}
        self._run(connection, statement, parameters | lease)

    def sweep(self, connection: Connection) -> bool:
        """Remove events that are no longer stored, and make each key's first event due if it is still parked.

        Probes the primary key once per blocked key. Skips locked rows.

        Args:
            connection: In autocommit mode.

        Returns:
            Whether any key is blocked.
        """
        statement = """
            WITH RECURSIVE heads AS (
                (SELECT topic, key, event_id FROM {consumer_key_backlog} WHERE consumer = %(consumer)s
                 ORDER BY topic, key, position LIMIT 1)
                UNION ALL
                SELECT following.* FROM heads, LATERAL (
                    SELECT topic, key, event_id FROM {consumer_key_backlog} b
                    WHERE consumer = %(consumer)s AND (b.topic, b.key) > (heads.topic, heads.key)
                    ORDER BY topic, key, position LIMIT 1) AS following
            ), states AS MATERIALIZED (
                SELECT topic, key, f.id, f.is_parked, f.id IS NULL AND d.id IS NULL AS is_gone FROM heads
                LEFT JOIN LATERAL (
                    SELECT id, next_attempt_at IS NULL AS is_parked FROM {message_failures}
                    WHERE consumer = %(consumer)s AND event_id = heads.event_id LIMIT 1) AS f ON true
                LEFT JOIN LATERAL (
                    SELECT id FROM {dead_letters}
                    WHERE consumer = %(consumer)s AND event_id = heads.event_id LIMIT 1) AS d ON true
            ), woken AS (
                UPDATE {message_failures} SET next_attempt_at = clock_timestamp(), lease = NULL WHERE id = ANY (ARRAY(
                    SELECT id FROM {message_failures}
                    WHERE id = ANY (ARRAY(SELECT id FROM states WHERE is_parked)) AND next_attempt_at IS NULL
                    FOR UPDATE SKIP LOCKED))
            ), removed AS (
                DELETE FROM {consumer_key_backlog} WHERE ctid = ANY (ARRAY(
                    SELECT gone.ctid FROM states, LATERAL (
                        SELECT ctid FROM {consumer_key_backlog} b
                        WHERE consumer = %(consumer)s AND b.topic = states.topic AND b.key = states.key
                            AND NOT EXISTS (
                                SELECT FROM {message_failures} WHERE consumer = b.consumer AND event_id = b.event_id)
                            AND NOT EXISTS (
                                SELECT FROM {dead_letters} WHERE consumer = b.consumer AND event_id = b.event_id)
                        FOR UPDATE SKIP LOCKED) AS gone
                    WHERE is_gone))
                RETURNING 1
            )
            SELECT EXISTS (SELECT FROM states), EXISTS (SELECT FROM removed)
        """
        while True:  # a removal exposes a new first event
            [(any_blocked, any_removed)] = self._run(connection, statement, {"consumer": self.consumer})
            if not any_removed:
                return bool(any_blocked)
