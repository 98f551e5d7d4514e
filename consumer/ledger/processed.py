"""SQL for ``processed_messages``, the table that deduplicates events.

Invariants:

* The ledger row (``processed_messages``) is inserted before the effect, in the same transaction. A second transaction
  for the event waits for the first, then either finds the row (a duplicate) or inserts it.
* A transaction with several events inserts rows in event ID order, so overlapping batches do not deadlock.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import uuid
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from consumer.ledger.insert_settings import (
    CHANGE_SETTINGS,
    DUPLICATE,
    OUT_OF_ORDER,
    READY,
    RESTORE_SETTINGS,
    SKIPPED,
    with_settings,
)
from consumer.ledger.key_backlog import OrderingKey, lock_id
from consumer.ledger.origins import Origin
from consumer.ledger.retries import LeasedRetry
from consumer.ledger.statements import (
    COUNT_AND_IDS,
    LOCK_TIMEOUT_SECONDS,
    Connection,
    ConsumerQueries,
    milliseconds,
    qualify,
    text_array,
    unsorted_uuid_array,
    uuid_array,
    with_lock_timeout,
)
from consumer.ledger.tenants import NO_TENANT
from consumer.ledger.versions import EVENT_COLUMNS, EVENT_VALUES, SEQUENCE, SHARED, STORE_EVENT, Entity, StoredVersion
from outbox.envelope import Envelope
from outbox.postgres import search_path

#: A statement with ``%(name)s`` placeholders, and its values.
Insert = tuple[str, dict[str, str]]

#: `Order.ANY`. The conflict target costs a catalog scan per insert, but makes the statement fail while a restore has
#: dropped the primary key.
_INSERT_UNORDERED = f"""
    INSERT INTO {{processed_messages}} (consumer, event_id)
    SELECT %(consumer)s, %(event_id)s::uuid WHERE {CHANGE_SETTINGS}
    ON CONFLICT (consumer, event_id) DO NOTHING
    RETURNING {RESTORE_SETTINGS}
"""

#: The first step of every ordered insert. It yields a row unless the event is a duplicate.
_INSERTED = """inserted AS (
        INSERT INTO {processed_messages} (consumer, event_id)
        SELECT %(consumer)s, %(event_id)s::uuid FROM settings
        ON CONFLICT (consumer, event_id) DO NOTHING
        RETURNING 1
    )"""
_READY_IF_ADVANCED = f"""
    SELECT CASE
        WHEN EXISTS (SELECT FROM advanced WHERE version IS NOT NULL) THEN {READY}
        WHEN EXISTS (SELECT FROM inserted) THEN {OUT_OF_ORDER}
        ELSE {DUPLICATE}
    END
"""
#: A higher version that was recorded earlier suggests a reuse, which `VersionRules` must examine.
_NOT_RECORDED_EARLIER = "((excluded.recorded_at, excluded.event_id) < (v.recorded_at, v.event_id)) IS NOT TRUE"

#: `Order.LATEST`: the version must be higher than the one stored for its type.
_INSERT_LATEST = with_settings(
    f"""{_INSERTED}, advanced AS (
        INSERT INTO {{entity_versions}} AS v ({EVENT_COLUMNS}, type, version)
        SELECT {EVENT_VALUES}, %(type)s, %(version)s FROM inserted
        ON CONFLICT (consumer, topic, type, key) DO UPDATE SET version = %(version)s, {STORE_EVENT}
        WHERE v.version < %(version)s AND {_NOT_RECORDED_EARLIER}
        RETURNING version
    )""",
    result=_READY_IF_ADVANCED,
)

#: `Order.LATEST` with ``across_types``: the version must also be higher than those of the other sharing types.
_INSERT_SHARED = with_settings(
    f"""{_INSERTED}, shared AS (
        INSERT INTO {{entity_versions}} AS v ({EVENT_COLUMNS}, type, version)
        SELECT {EVENT_VALUES}, '{SHARED}', %(version)s FROM inserted
        WHERE NOT EXISTS (
            -- Hiding the array's length keeps the generic plan as cheap as a custom one, which avoids replanning.
            SELECT FROM unnest((SELECT %(sharing_types)s::text[])) AS sharing (type)
            WHERE %(version)s <= (
                SELECT version FROM {{entity_versions}}
                WHERE consumer = %(consumer)s AND topic = %(topic)s AND type = sharing.type AND key = %(key)s))
        ON CONFLICT (consumer, topic, type, key) DO UPDATE SET version = %(version)s, {STORE_EVENT}
        WHERE v.version < %(version)s AND {_NOT_RECORDED_EARLIER}
        RETURNING 1
    ), advanced AS (
        INSERT INTO {{entity_versions}} AS v ({EVENT_COLUMNS}, type, version)
        SELECT {EVENT_VALUES}, %(type)s, %(version)s FROM shared
        ON CONFLICT (consumer, topic, type, key) DO UPDATE SET version = %(version)s, {STORE_EVENT}
        WHERE v.version < %(version)s OR v.version IS NULL
        RETURNING version
    )""",
    result=_READY_IF_ADVANCED,
)

#: `Order.NEXT`: the version must directly follow the stored one. A new key's row gets a version only if that is 1.
_INSERT_NEXT = with_settings(
    f"""{_INSERTED}, advanced AS (
        INSERT INTO {{entity_versions}} AS v ({EVENT_COLUMNS}, type, version, first_version)
        SELECT {EVENT_VALUES}, '{SEQUENCE}', CASE WHEN %(version)s::bigint = 1 THEN 1 END, %(version)s FROM inserted
        ON CONFLICT (consumer, topic, type, key) DO UPDATE SET version = %(version)s, {STORE_EVENT},
            first_version = CASE WHEN v.event_version = v.version THEN v.first_version ELSE %(version)s END
        WHERE v.version = %(version)s::bigint - 1
        RETURNING version
    )""",
    result=_READY_IF_ADVANCED,
)

#: `Order.KEY`: the key must have no backlog.
_INSERT_KEYED = with_settings(
    _INSERTED,
    result=f"""
        SELECT CASE
            WHEN count(*) = 0 THEN {DUPLICATE}
            WHEN EXISTS (
                SELECT FROM {{consumer_key_backlog}}
                WHERE consumer = %(consumer)s AND topic = %(topic)s AND key = %(key)s
            ) THEN {OUT_OF_ORDER}
            WHEN pg_advisory_xact_lock(%(key_lock)s::bigint)::text = '' THEN {READY}
        END FROM inserted
    """,
)

#: `Order.KEY`, for a leased event: it must be first in its key's backlog.
_INSERT_FROM_BACKLOG = with_settings(
    """heads AS MATERIALIZED (
        SELECT ARRAY(
            SELECT event_id FROM {consumer_key_backlog}
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND key = %(key)s
            ORDER BY position LIMIT 2) AS ids
        FROM settings
    ), leased AS (
        DELETE FROM {message_failures}
        WHERE id = %(row_id)s::bigint AND lease = %(lease)s::uuid AND %(event_id)s::uuid = (SELECT ids[1] FROM heads)
        RETURNING 1
    ), inserted AS (
        INSERT INTO {processed_messages} AS p (consumer, event_id)
        SELECT %(consumer)s, %(event_id)s::uuid FROM leased
        ON CONFLICT (consumer, event_id) DO UPDATE SET outcome = 'applied', processed_at = now()
        WHERE p.outcome = 'waiting'
        RETURNING 1
    ), finished AS (
        DELETE FROM {consumer_key_backlog}
        WHERE consumer = {opaque_consumer} AND event_id = (SELECT %(event_id)s::uuid FROM leased)
    ), following AS (
        UPDATE {message_failures} SET
            lease = CASE WHEN lease = %(lease)s THEN lease END,
            starts = CASE WHEN lease = %(lease)s THEN starts + 1 ELSE starts END,
            next_attempt_at = clock_timestamp()
                + make_interval(secs => CASE WHEN lease = %(lease)s THEN %(lease_seconds)s::float8 ELSE 0 END)
        WHERE id = (
            SELECT id FROM {message_failures}
            WHERE consumer = {opaque_consumer} AND event_id = (SELECT ids[2] FROM heads, leased)
                AND coalesce(next_attempt_at, 'infinity') = 'infinity'  -- IS NULL could scan message_failures_due
            FOR UPDATE SKIP LOCKED)
    )""",
    result=f"""
        SELECT CASE
            WHEN NOT EXISTS (SELECT FROM leased) THEN {SKIPPED}
            WHEN count(*) = 0 THEN {DUPLICATE}
            WHEN pg_advisory_xact_lock(%(key_lock)s::bigint)::text = '' THEN {READY}
        END FROM inserted
    """,
)

#: The start of an insert of several events, in the order of ``ids``.
_BATCH_ROWS = """
    INSERT INTO {processed_messages} AS p (consumer, outcome, event_id)
    SELECT %(consumer)s, %(outcome)s, event_id
    FROM before, (SELECT set_config('application_name', %(tag)s, true)) AS tagged,
        unnest(%(ids)s::uuid[]) WITH ORDINALITY AS batch (event_id, n)
    ORDER BY n"""

#: New deliveries: an event that has a row is a duplicate.
_INSERT_BATCH = with_lock_timeout(
    f"""{_BATCH_ROWS}
    ON CONFLICT (consumer, event_id) DO NOTHING
    RETURNING event_id
    """,
    columns=COUNT_AND_IDS,
)

#: Leased events: an event is a duplicate only if its row has a final outcome.
_INSERT_WAITING_BATCH = with_lock_timeout(
    f"""{_BATCH_ROWS}
    ON CONFLICT (consumer, event_id) DO UPDATE SET outcome = 'applied', processed_at = now()
    WHERE p.outcome = 'waiting'
    RETURNING event_id
    """,
    columns=COUNT_AND_IDS,
)


def cancellation_lock(schema: str, consumer: str) -> int:
    """Return the advisory lock that orders a consumer's cancellations and the starts of jobs without a transaction."""
    return lock_id(schema, consumer, ("", ""))  # no topic or type is empty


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
        return self._insert_many(connection, _INSERT_BATCH, ids, lock_timeout_seconds, outcome=outcome)

    def insert_waiting(
        self, connection: Connection, ids: Iterable[uuid.UUID], lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS
    ) -> set[uuid.UUID]:
        """Like `insert`, for events locked by `Retries.lock`. Return those whose row was waiting or missing."""
        return self._insert_many(connection, _INSERT_WAITING_BATCH, ids, lock_timeout_seconds, outcome="applied")

    def _insert_many(
        self, connection: Connection, statement: str, ids: Iterable[uuid.UUID], lock_seconds: float, *, outcome: str
    ) -> set[uuid.UUID]:
        batch = set(ids)
        parameters = {
            "consumer": self.consumer,
            "outcome": outcome,
            "ids": uuid_array(batch),
            "batch_size": len(batch),
            "lock_timeout": milliseconds(lock_seconds),
            "tag": self._tag,
        }
        [(inserted_count, inserted_ids)] = self._run(connection, statement, parameters).fetchall()
        if inserted_count == len(batch):
            return batch
        return {uuid.UUID(event_id) for event_id in inserted_ids if event_id}  # an empty result is one NULL

    def insert_one(self, event_id: uuid.UUID, lock_timeout_seconds: float) -> Insert:
        """Return the statement that does `insert` for one event, and yields an `InsertResult`."""
        return qualify(self.schema, _INSERT_UNORDERED), self._values(event_id, lock_timeout_seconds)

    def insert_versioned(
        self,
        event: Envelope,
        entity: Entity,
        offered: StoredVersion,
        sharing_types: Sequence[str],
        lock_timeout_seconds: float,
    ) -> Insert:
        """Like `insert_one`. It is ready if the event's version is in order, and then locks and advances the entity."""
        values = self._values(event.id, lock_timeout_seconds)
        values["topic"] = entity.topic
        values["type"] = event.type
        values["key"] = entity.key
        values["version"] = str(event.version)
        values["recorded_seconds"] = f"{offered.origin.microseconds}e-6"
        values["stream_id"] = offered.origin.stream_id
        values["state_digest"] = "" if offered.state_digest is None else str(offered.state_digest)
        values["tenant_digest"] = str(offered.tenant_digest or NO_TENANT)
        if entity.is_sequence:
            return qualify(self.schema, _INSERT_NEXT), values
        if entity.is_shared:
            values["sharing_types"] = text_array(sharing_types)
            return qualify(self.schema, _INSERT_SHARED), values
        return qualify(self.schema, _INSERT_LATEST), values

    def insert_keyed(self, event_id: uuid.UUID, key: OrderingKey, lock_timeout_seconds: float) -> Insert:
        """Like `insert_one`, for `Order.KEY`. It is ready if the key has no backlog, and then locks the key."""
        values = self._values(event_id, lock_timeout_seconds)
        values["topic"], values["key"] = key
        values["key_lock"] = str(lock_id(self.schema, self.consumer, key))
        return qualify(self.schema, _INSERT_KEYED), values

    def insert_from_backlog(
        self, event_id: uuid.UUID, key: OrderingKey, leased: LeasedRetry, lock_timeout_seconds: float
    ) -> Insert:
        """Like `insert_keyed`, for a leased event. It is ready if it is first in its key's backlog.

        The statement then also deletes the event's ``message_failures`` row and does what `KeyBacklog.finish` does.
        """
        _, values = self.insert_keyed(event_id, key, lock_timeout_seconds)
        values["row_id"] = str(leased.id)
        values["lease"] = leased.lease.hex
        values["lease_seconds"] = f"{leased.lease_seconds:f}"
        return qualify(self.schema, _INSERT_FROM_BACKLOG), values

    def _values(self, event_id: uuid.UUID, lock_timeout_seconds: float) -> dict[str, str]:
        return {
            "consumer": self.consumer,
            "event_id": event_id.hex,
            "lock_timeout": milliseconds(lock_timeout_seconds),
            "tag": self._tag,
        }

    def barrier(self, ids: Sequence[uuid.UUID], lock_timeout_seconds: float) -> tuple[str, dict[str, str]]:
        """Return a statement and its values, yielding a JSON array with each event's outcome, or null if it has no row.

        Its row locks are written to the WAL, so its COMMIT waits for the disk, and thereby for every earlier commit.
        A transaction that only reads would not. FOR KEY SHARE does not conflict with any statement of another worker.
        """
        statement = """
            SELECT to_json(ARRAY(
                SELECT (
                    SELECT outcome FROM {processed_messages} WHERE consumer = %(consumer)s AND event_id = batch.id
                    FOR KEY SHARE)
                FROM unnest(%(ids)s::uuid[]) WITH ORDINALITY AS batch (id, n) ORDER BY n))
            FROM set_config('lock_timeout', %(lock_timeout)s, true)
        """
        values = {
            "consumer": self.consumer,
            "ids": unsorted_uuid_array(ids),
            "lock_timeout": milliseconds(lock_timeout_seconds),
        }
        return qualify(self.schema, statement), values

    def wait_for_cancellations(self) -> tuple[str, dict[str, str]]:
        """Return a statement and its values. The next statement sees every cancellation that had begun before it."""
        statement = """
            SELECT pg_advisory_xact_lock_shared(%(lock)s::bigint)
            FROM set_config('lock_timeout', %(lock_timeout)s, true)
        """
        lock = cancellation_lock(self.schema, self.consumer)
        return statement, {"lock": str(lock), "lock_timeout": milliseconds(LOCK_TIMEOUT_SECONDS)}

    def would_remember(self, connection: Connection, event: Origin, applied: Origin) -> bool:
        """Whether the ledger would still have the row of `event`, had it been processed before. Uses the primary key.

        Retention keeps a row for at least a day. The row of an `applied` event shows that nobody emptied the ledger.
        """
        statement = """
            SELECT 1 FROM {processed_messages}
            WHERE consumer = %(consumer)s AND event_id = %(applied_id)s::uuid AND outcome = 'applied'
                AND to_timestamp(%(recorded_seconds)s) > now() - interval '24 hours'
        """
        parameters = {
            "consumer": self.consumer,
            "applied_id": applied.event_id,
            "recorded_seconds": event.microseconds / 1e6,
        }
        return bool(self._run(connection, statement, parameters).fetchall())

    def mark(self, connection: Connection, ids: Iterable[uuid.UUID], outcome: str) -> None:
        """Set an outcome other than ``applied`` on ledger rows that this transaction inserted. Uses the primary key."""
        statement = """
            INSERT INTO {processed_messages} (consumer, outcome, event_id)
            SELECT %(consumer)s, %(outcome)s, unnest(%(ids)s::uuid[])
            ON CONFLICT (consumer, event_id) DO UPDATE SET outcome = excluded.outcome, processed_at = now()
        """
        self._run(connection, statement, {"consumer": self.consumer, "ids": uuid_array(set(ids)), "outcome": outcome})

    def forget(self, connection: Connection, ids: Iterable[uuid.UUID]) -> None:
        """Delete ledger rows that this transaction has written, if its role may. Uses the primary key.

        An application's role need not have that privilege, and an error would keep the event from finishing.
        """
        may_delete = """
            SELECT 1 WHERE has_table_privilege(quote_ident(%(schema)s::text) || '.processed_messages', 'DELETE')
        """
        delete = "DELETE FROM {processed_messages} WHERE consumer = %(consumer)s AND event_id = ANY (%(ids)s::uuid[])"
        if self._run(connection, may_delete, {"schema": self.schema}).fetchall():
            self._run(connection, delete, {"consumer": self.consumer, "ids": uuid_array(set(ids))})

    def before(self, connection: Connection, ids: Sequence[uuid.UUID], time: datetime) -> set[uuid.UUID]:
        """Return those of the events that were processed before `time`. Uses the primary key."""
        statement = """
            SELECT id FROM unnest(%(ids)s::uuid[]) AS id
            WHERE %(time)s > (
                SELECT processed_at FROM {processed_messages} WHERE consumer = %(consumer)s AND event_id = id)
        """
        parameters = {"consumer": self.consumer, "ids": unsorted_uuid_array(ids), "time": time}
        return {event_id for (event_id,) in self._run(connection, statement, parameters)}

    def since(self, connection: Connection, since: datetime) -> Iterator[tuple[uuid.UUID, str, datetime]]:
        """Stream (ID, outcome, time) of events processed since `since`, by primary key. Requires a transaction."""
        statement = """
            SELECT event_id, outcome, processed_at FROM {processed_messages}
            WHERE consumer = %(consumer)s AND processed_at >= %(since)s ORDER BY event_id
        """
        yield from self._iterate(connection, "processed", statement, {"consumer": self.consumer, "since": since})


def insert_key(schema: str | None, *, with_tenant: bool) -> str:
    """Return the statement for `consumer.first_time`. It yields a row if ``name`` and ``id`` are new.

    It runs on any driver connection. A second transaction with the same key waits for the first, subject to its own
    lock_timeout. Locks nothing else. Uses the primary key.

    Args:
        schema: None if it is not stated. The statement then uses ``public``, and fails if the search path is ambiguous.
        with_tenant: Also store the digest ``tenant``.
    """
    row = "(consumer, event_id) VALUES (%(name)s, %(id)s)"
    if with_tenant:
        row = "(consumer, event_id, tenant_digest) VALUES (%(name)s, %(id)s, %(tenant)s)"
    statement = f"""
        INSERT INTO {{processed_messages}} {row}
        ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id
    """
    if schema is None:
        statement = statement.replace("%(name)s", search_path.guarded("%(name)s"))
    return qualify(schema or "public", statement)


def find_key_of_other_tenant(schema: str | None) -> str:
    """Return a statement that yields a row if a tenant other than ``tenant`` has the key. Uses the primary key.

    It cannot be part of `insert_key`, whose snapshot lacks the row of a transaction that the insert has waited for.
    """
    statement = """
        SELECT 1 FROM {processed_messages}
        WHERE consumer = %(name)s AND event_id = %(id)s AND tenant_digest <> %(tenant)s
    """
    return qualify(schema or "public", statement)


def has_keys(connection: Connection, schema: str) -> bool:
    """Return whether `schema` has a readable ledger with keys of `consumer.first_time`. Reads one row per name."""
    is_readable = """
        SELECT FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_class c ON c.oid = attrelid
            JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
        WHERE nspname = %s AND relname = 'processed_messages' AND attname = 'consumer' AND relkind = 'p'
            AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
    """
    if connection.execute(is_readable, [schema]).fetchone() is None:
        return False
    statement = """
        WITH RECURSIVE names (name) AS (
            SELECT min(consumer) FROM {processed_messages}
            UNION ALL
            SELECT (SELECT min(consumer) FROM {processed_messages} WHERE consumer > name) FROM names WHERE name <> ''
        )
        SELECT FROM names WHERE starts_with(name, 'once:') LIMIT 1
    """
    return connection.execute(qualify(schema, statement)).fetchone() is not None
