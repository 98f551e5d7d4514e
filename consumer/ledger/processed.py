"""SQL for ``processed_messages``, the table that deduplicates events.

Invariants:

* The ledger row (``processed_messages``) is inserted before the effect, in the same transaction. A second transaction
  for the event waits for the first, then either finds the row (a duplicate) or inserts it.
* A transaction with several events inserts rows in event ID order, so overlapping batches do not deadlock.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import enum
import uuid
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from consumer.ledger.key_backlog import OrderingKey, lock_id
from consumer.ledger.retries import LeasedRetry
from consumer.ledger.statements import (
    LOCK_TIMEOUT_SECONDS,
    Connection,
    ConsumerQueries,
    milliseconds,
    qualify,
    uuid_array,
    with_lock_timeout,
)
from consumer.ledger.versions import Entity

#: A statement with ``$n`` placeholders, and its values.
Insert = tuple[str, list[str]]


class InsertResult(enum.Enum):
    """The result of `ProcessedMessages.insert_one`."""

    DUPLICATE = b"0"
    OUT_OF_ORDER = b"1"  # the ledger row was inserted, but the version is stale or early, or the key is blocked
    READY = b"2"  # the ledger row was inserted, and the version, if any, was advanced
    SKIPPED = b"3"  # nothing was written, because the lease was lost or the event is not first in its key's backlog


class ProcessedMessages(ConsumerQueries):
    """The ledger rows of one consumer."""

    def __init__(self, consumer: str, schema: str = "public") -> None:
        super().__init__(consumer, schema)
        self._tag = f"* consumer {consumer}"  # the marker comes first because PostgreSQL truncates long names

    def insert(
        self,
        connection: Connection,
        ids: Iterable[uuid.UUID],
        lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS,
        outcome: str = "applied",
    ) -> set[uuid.UUID]:
        """Insert ledger rows and return the IDs that were not processed before.

        Waits up to `lock_timeout_seconds` for each concurrent insert of the same row. Locks nothing else.
        Uses the primary key. Sets application_name for the transaction (see `session.transaction_tag`).
        """
        return self._insert_many(connection, "DO NOTHING", ids, lock_timeout_seconds, outcome)

    def insert_waiting(
        self, connection: Connection, ids: Iterable[uuid.UUID], lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS
    ) -> set[uuid.UUID]:
        """Like `insert`, for events locked by `Retries.lock`. Return those whose row was waiting or missing."""
        on_conflict = "DO UPDATE SET outcome = 'applied', processed_at = now() WHERE p.outcome = 'waiting'"
        return self._insert_many(connection, on_conflict, ids, lock_timeout_seconds, "applied")

    def _insert_many(
        self, connection: Connection, on_conflict: str, ids: Iterable[uuid.UUID], lock_seconds: float, outcome: str
    ) -> set[uuid.UUID]:
        statement = f"""
            INSERT INTO {{processed_messages}} AS p (consumer, outcome, event_id)
            SELECT %s, %s, event_id
            FROM before, (SELECT set_config('application_name', %s, true)) AS tagged,
                unnest(%s::uuid[]) WITH ORDINALITY AS batch (event_id, n)
            ORDER BY n
            ON CONFLICT (consumer, event_id) {on_conflict} RETURNING event_id
        """
        # Return the IDs only if some were duplicates: transferring them all costs as much as inserting them.
        columns = "count(event_id), CASE WHEN count(event_id) < %s THEN array_agg(event_id)::text[] END"
        wanted = set(ids)
        parameters = milliseconds(lock_seconds), self.consumer, outcome, self._tag, uuid_array(wanted), len(wanted)
        [(count, inserted)] = self._run(connection, with_lock_timeout(statement, columns), parameters).fetchall()
        return wanted if count == len(wanted) else set(map(uuid.UUID, filter(None, inserted)))

    # Without CTEs, which would double the time to plan it. A duplicate yields no row, and runs no handler that would
    # need lock_timeout restored. The conflict target costs a catalog scan per insert, but makes the statement fail
    # while a restore has dropped the primary key.
    _INSERT_UNORDERED = """
        INSERT INTO {processed_messages} (consumer, event_id) SELECT $3, $4::uuid
        WHERE concat(
            set_config('consumer.lock_timeout', current_setting('lock_timeout'), true),
            set_config('lock_timeout', $1, true), set_config('application_name', $2, true),
            set_config('consumer.inserted', '0', true)) <> ''
        ON CONFLICT (consumer, event_id) DO NOTHING
        RETURNING set_config('consumer.inserted', '2', true),
                  set_config('lock_timeout', current_setting('consumer.lock_timeout'), true)
    """
    # lock_timeout is restored last: the final projection runs after the aggregates have consumed the inserts.
    _BEFORE = """
        WITH before AS MATERIALIZED (
            SELECT current_setting('lock_timeout') AS lock_timeout, set_config('lock_timeout', $1, true),
                   set_config('application_name', $2, true)
        )"""
    _INSERT_ONE = (
        _BEFORE
        + """, inserted AS (
            INSERT INTO {processed_messages} (consumer, event_id) SELECT $3, $4::uuid FROM before
            ON CONFLICT (consumer, event_id) DO NOTHING RETURNING 1
        )"""
    )
    _INSERT_ORDERED = (
        _INSERT_ONE
        + """, advanced AS (
            INSERT INTO {entity_versions} AS v (consumer, topic, type, key, version)
            SELECT $3, $5::text, $6::text, $7::text, CASE WHEN $6 <> '' OR $8::bigint = 1 THEN $8 END FROM inserted
            ON CONFLICT (consumer, topic, type, key) DO UPDATE SET version = $8, updated_at = now()
            WHERE CASE WHEN $6 = '' THEN coalesce(v.version, 0) = $8 - 1 ELSE coalesce(v.version < $8, true) END
            RETURNING version
        )
        SELECT set_config('consumer.inserted', result::text, true), set_config('lock_timeout', lock_timeout, true)
        FROM before, (
            SELECT a.count + c.count FROM (SELECT count(version) FROM advanced) a, (SELECT count(*) FROM inserted) c
        ) AS r (result)
        """
    )
    _INSERT_KEYED = (
        _INSERT_ONE
        + """
        SELECT set_config('consumer.inserted', result::text, true), set_config('lock_timeout', lock_timeout, true)
        FROM before, (
            SELECT CASE
                WHEN count(*) = 0 THEN 0
                WHEN EXISTS (SELECT FROM {consumer_key_backlog} WHERE consumer = $3 AND topic = $5 AND key = $6) THEN 1
                WHEN pg_advisory_xact_lock($7::bigint)::text = '' THEN 2
            END FROM inserted
        ) AS r (result)
        """
    )

    _INSERT_FROM_BACKLOG = (
        _BEFORE
        + """, heads AS MATERIALIZED (
            SELECT ARRAY(
                SELECT event_id FROM {consumer_key_backlog} WHERE consumer = $3 AND topic = $5 AND key = $6
                ORDER BY position LIMIT 2) AS ids
            FROM before
        ), leased AS (
            DELETE FROM {message_failures}
            WHERE id = $8::bigint AND lease = $9::uuid AND $4::uuid = (SELECT ids[1] FROM heads) RETURNING 1
        ), inserted AS (
            INSERT INTO {processed_messages} AS p (consumer, event_id) SELECT $3, $4 FROM leased
            ON CONFLICT (consumer, event_id) DO UPDATE SET outcome = 'applied', processed_at = now()
            WHERE p.outcome = 'waiting' RETURNING 1
        ), finished AS (
            DELETE FROM {consumer_key_backlog} WHERE consumer = $3 AND event_id = (SELECT $4 FROM leased)
        ), following AS (
            UPDATE {message_failures} SET
                lease = CASE WHEN lease = $9 THEN lease END,
                starts = CASE WHEN lease = $9 THEN starts + 1 ELSE starts END,
                next_attempt_at = clock_timestamp()
                    + make_interval(secs => CASE WHEN lease = $9 THEN $10::float8 ELSE 0 END)
            WHERE id = (
                SELECT id FROM {message_failures}
                WHERE consumer = $3 AND event_id = (SELECT ids[2] FROM heads, leased)
                    AND coalesce(next_attempt_at, 'infinity') = 'infinity'  -- IS NULL could scan message_failures_due
                FOR UPDATE SKIP LOCKED)
        )
        SELECT set_config('consumer.inserted', result::text, true), set_config('lock_timeout', lock_timeout, true)
        FROM before, (
            SELECT CASE
                WHEN NOT EXISTS (SELECT FROM leased) THEN 3
                WHEN count(*) = 0 THEN 0
                WHEN pg_advisory_xact_lock($7::bigint)::text = '' THEN 2
            END FROM inserted
        ) AS r (result)
        """
    )

    def insert_from_backlog(
        self, event_id: uuid.UUID, key: OrderingKey, leased: LeasedRetry, lock_timeout_seconds: float
    ) -> Insert:
        """Like `insert_keyed`, for a leased event. It is ready if it is first in its key's backlog.

        The statement then also deletes the event's ``message_failures`` row and does what `KeyBacklog.finish` does.
        """
        _, values = self.insert_keyed(event_id, key, lock_timeout_seconds)
        lease = [str(leased.id), leased.lease.hex, f"{leased.lease_seconds:f}"]
        return qualify(self.schema, self._INSERT_FROM_BACKLOG), values + lease

    def insert_keyed(self, event_id: uuid.UUID, key: OrderingKey, lock_timeout_seconds: float) -> Insert:
        """Like `insert_one`, for `Order.KEY`. It is ready if the key has no backlog, and then locks the key."""
        values = [milliseconds(lock_timeout_seconds), self._tag, self.consumer, event_id.hex, *key]
        return qualify(self.schema, self._INSERT_KEYED), [*values, str(lock_id(self.schema, self.consumer, key))]

    def insert_one(
        self, event_id: uuid.UUID, entity: Entity | None, version: int, lock_timeout_seconds: float
    ) -> Insert:
        """Return a statement (``$n`` placeholders) and its values: `insert` for one event, yielding an `InsertResult`.

        No row also means a duplicate. With an entity, it also locks the version row, and advances it if `version` is
        in order.
        """
        values = [milliseconds(lock_timeout_seconds), self._tag, self.consumer, event_id.hex]
        if entity is None:
            return qualify(self.schema, self._INSERT_UNORDERED), values
        values += [entity.topic, entity.type, entity.key, str(version)]
        return qualify(self.schema, self._INSERT_ORDERED), values

    def barrier(self, ids: Sequence[uuid.UUID], lock_timeout_seconds: float) -> tuple[str, list[str]]:
        """Return a statement and its values, yielding the position in `ids` and the outcome of each stored event.

        Its row locks are written to the WAL, so its COMMIT waits for the disk, and thereby for every earlier commit.
        A transaction that only reads would not. FOR KEY SHARE does not conflict with any statement of another worker.
        """
        statement = """
            SELECT n - 1, outcome
            FROM set_config('lock_timeout', $1, true), unnest($3::uuid[]) WITH ORDINALITY AS batch (event_id, n),
                 LATERAL (
                     SELECT outcome FROM {processed_messages} p WHERE consumer = $2 AND p.event_id = batch.event_id
                     FOR KEY SHARE
                 ) AS stored
        """
        array = "{" + ",".join([event_id.hex for event_id in ids]) + "}"
        return qualify(self.schema, statement), [milliseconds(lock_timeout_seconds), self.consumer, array]

    def mark(self, connection: Connection, ids: Iterable[uuid.UUID], outcome: str) -> None:
        """Set an outcome other than ``applied`` on ledger rows that this transaction inserted."""
        statement = """
            UPDATE {processed_messages} SET outcome = %s, processed_at = now()
            WHERE consumer = %s AND event_id = ANY (%s::uuid[])
        """
        self._run(connection, statement, (outcome, self.consumer, uuid_array(ids)))

    def since(self, connection: Connection, since: datetime) -> Iterator[tuple[uuid.UUID, str, datetime]]:
        """Stream (ID, outcome, time) of events processed since `since`, by primary key. Requires a transaction."""
        statement = """
            SELECT event_id, outcome, processed_at FROM {processed_messages}
            WHERE consumer = %s AND processed_at >= %s ORDER BY event_id
        """
        yield from self._iterate(connection, "processed", statement, (self.consumer, since))


def insert_key(schema: str) -> str:
    """Return the statement for `consumer.first_time`. It yields a row if ``name`` and ``id`` are new.

    It runs on any driver connection. A second transaction with the same key waits for the first, subject to its own
    lock_timeout. Locks nothing else. Uses the primary key.
    """
    statement = """
        INSERT INTO {processed_messages} (consumer, event_id) VALUES (%(name)s, %(id)s)
        ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id
    """
    return qualify(schema, statement)
