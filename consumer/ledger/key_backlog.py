"""SQL for ``consumer_key_backlog``: the unfinished events of each `Order.KEY` key, in order.

Invariants:

* The transaction that schedules, parks or dead-letters such an event also appends it to its key's backlog. It keeps its
  position through retries, dead-lettering and requeuing.
* A handler runs only for the first event of a backlog, or when the backlog is empty. The others are parked with the
  reason ``key_blocked`` and no due time.
* The transaction that finishes an event removes it and makes the next one due. `KeyBacklog.sweep` covers every other
  way for an event to become first, such as a discard or a concurrent parking, so operators need not touch this table.

`ProcessedMessages.insert_from_backlog` combines `lock_if_first` and `finish` in one statement. Change them together.
"""

from __future__ import annotations

import hashlib
import uuid
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from consumer.ledger.encodings import escape_for
from consumer.ledger.retries import LeasedRetry, leased_from_row
from consumer.ledger.statements import Connection, ConsumerQueries, milliseconds, unsorted_uuid_array, with_lock_timeout

#: A topic and a key.
OrderingKey = tuple[str, str]
#: The reason of an event that is parked behind an earlier event of its key.
KEY_BLOCKED: Final = "key_blocked"
#: Approximate limit on the size of the events that are read ahead. A concurrent worker decodes them all at once.
READ_AHEAD_BYTES = 4 << 20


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
            SELECT CASE WHEN %(id)s::uuid <> (
                SELECT event_id FROM {consumer_key_backlog}
                WHERE consumer = %(consumer)s AND topic = %(topic)s AND key = %(key)s
                ORDER BY position LIMIT 1
            ) THEN false ELSE pg_advisory_xact_lock(%(key_lock)s::bigint)::text = '' END
            FROM before
        """)
        parameters = self._parameters(key) | {
            "id": event_id,
            "key_lock": lock_id(self.schema, self.consumer, key),
            "lock_timeout": milliseconds(lock_timeout_seconds),
        }
        [(is_first,)] = self._run(connection, statement, parameters)
        return bool(is_first)

    def append(self, connection: Connection, key: OrderingKey, ids: Sequence[uuid.UUID], *, is_retry: bool) -> None:
        """Add, in order, events whose ledger rows this transaction has written. A retry keeps its position.

        Any other event that has a row was discarded and delivered again. Updating the row hides it from a concurrent
        `sweep`.
        """
        statement = """
            INSERT INTO {consumer_key_backlog} (consumer, topic, key, event_id)
            SELECT %(consumer)s, %(topic)s, %(key)s, event_id
            FROM unnest(%(ids)s::uuid[]) WITH ORDINALITY AS batch (event_id, n) ORDER BY n
            ON CONFLICT (event_id, consumer) DO UPDATE SET position = DEFAULT WHERE NOT %(is_retry)s
        """
        parameters = self._parameters(key) | {"ids": unsorted_uuid_array(ids), "is_retry": is_retry}
        self._run(connection, statement, escape_for(connection, parameters))

    def finish(self, connection: Connection, key: OrderingKey, event_id: uuid.UUID, leased: LeasedRetry | None) -> None:
        """Remove an event and make the key's next one due. Skips a locked row, which `sweep` then finds.

        If the next event was read ahead under the same lease, the lease passes to it instead.
        """
        statement = """
            WITH finished AS (
                DELETE FROM {consumer_key_backlog} WHERE consumer = {opaque_consumer} AND event_id = %(id)s
            )
            UPDATE {message_failures} SET
                lease = CASE WHEN lease = %(lease)s::uuid THEN lease END,
                starts = CASE WHEN lease = %(lease)s::uuid THEN starts + 1 ELSE starts END,
                next_attempt_at = clock_timestamp()
                    + make_interval(secs => CASE WHEN lease = %(lease)s::uuid THEN %(seconds)s::float8 ELSE 0 END)
            WHERE id = (
                SELECT id FROM {message_failures}
                WHERE consumer = {opaque_consumer} AND next_attempt_at IS NULL AND event_id = (
                    SELECT event_id FROM {consumer_key_backlog}
                    WHERE consumer = %(consumer)s AND topic = %(topic)s AND key = %(key)s AND event_id <> %(id)s
                    ORDER BY position LIMIT 1)
                FOR UPDATE SKIP LOCKED)
        """
        parameters = self._parameters(key) | {"id": event_id, "lease": None, "seconds": 0.0}
        if leased:
            parameters["lease"] = leased.lease
            parameters["seconds"] = leased.lease_seconds
        self._run(connection, statement, parameters)

    def read_ahead(self, connection: Connection, leased: Sequence[LeasedRetry], per_key: int) -> list[LeasedRetry]:
        """Return the events parked behind those of one lease, each key in order, up to about `READ_AHEAD_BYTES`.

        They get the lease's token but stay parked until `finish` passes the lease on, so a failure or crash
        leaves nothing to undo. Uses the indexes of consumer_key_backlog, and skips locked rows.
        """
        statement = """
            WITH leased AS (
                SELECT consumer, topic, key, event_id, count(*) OVER (PARTITION BY topic, key) AS of_key
                FROM {message_failures} WHERE id = ANY (%(ids)s::bigint[]) AND lease = %(lease)s
            ), successors AS MATERIALIZED (
                SELECT f.id, b.position, sum(f.bytes) OVER (ORDER BY b.position) - f.bytes AS bytes_before
                FROM leased, LATERAL (
                    SELECT position, event_id, first_value(event_id) OVER (ORDER BY position) AS first FROM (
                        SELECT position, event_id FROM {consumer_key_backlog}
                        WHERE consumer = leased.consumer AND topic = leased.topic AND key = leased.key
                        ORDER BY position LIMIT %(per_key)s + 1) AS page
                ) AS b, LATERAL (
                    SELECT id, (SELECT coalesce(sum(octet_length(part)), 0) FROM unnest(fields) AS part) AS bytes
                    FROM {message_failures}
                    WHERE consumer = leased.consumer AND event_id = b.event_id AND next_attempt_at IS NULL
                    FOR UPDATE SKIP LOCKED
                ) AS f
                WHERE of_key = 1 AND b.first = leased.event_id
            ), marked AS (
                UPDATE {message_failures} SET lease = %(lease)s
                WHERE id = ANY (ARRAY(SELECT id FROM successors WHERE bytes_before < %(bytes)s)) RETURNING *
            )
            SELECT stream, stream_id, fields, id, reason, attempts, tries, starts + 1, false, past_gap, first_failed_at,
                   dead_letter, topic, key
            FROM marked JOIN successors USING (id) ORDER BY position
        """
        token = leased[0].lease
        seconds = leased[0].lease_seconds
        parameters = {"ids": [row.id for row in leased], "lease": token, "per_key": per_key, "bytes": READ_AHEAD_BYTES}
        rows = self._run(connection, statement, parameters, binary=True)
        return [replace(leased_from_row(row, token, seconds), read_ahead_of=(topic, key)) for *row, topic, key in rows]

    def sweep(self, connection: Connection) -> bool:
        """Remove events that are no longer stored, and make each key's first event due if it is still parked.

        Probes the primary key once per blocked key. Skips locked rows.

        Args:
            connection: In autocommit mode.

        Returns:
            Whether an event was made due.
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
                    SELECT id, next_attempt_at IS NULL AND reason <> 'no_order' AS is_parked FROM {message_failures}
                    WHERE consumer = %(consumer)s AND event_id = heads.event_id LIMIT 1) AS f ON true
                LEFT JOIN LATERAL (
                    SELECT id FROM {dead_letters}
                    WHERE consumer = %(consumer)s AND event_id = heads.event_id LIMIT 1) AS d ON true
            ), woken AS (
                UPDATE {message_failures} SET next_attempt_at = clock_timestamp(), lease = NULL WHERE id = ANY (ARRAY(
                    SELECT id FROM {message_failures}
                    WHERE id = ANY (ARRAY(SELECT id FROM states WHERE is_parked)) AND next_attempt_at IS NULL
                    FOR UPDATE SKIP LOCKED))
                RETURNING 1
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
            SELECT EXISTS (SELECT FROM woken), EXISTS (SELECT FROM removed)
        """
        has_woken = False
        while True:  # a removal exposes a new first event
            [(any_woken, any_removed)] = self._run(connection, statement, {"consumer": self.consumer})
            has_woken |= bool(any_woken)
            if not any_removed:
                return has_woken

    def _parameters(self, ordering_key: OrderingKey) -> dict[str, object]:
        topic, key = ordering_key
        return {"consumer": self.consumer, "topic": topic, "key": key}
