"""SQL for the consumer's tables.

Invariants:

* The ledger row (``processed_messages``) is inserted before the effect, in the same transaction. A second transaction
  for the event waits for the first, then either finds the row (a duplicate) or inserts it.
* A transaction with several events (`on_batch`) inserts rows in event ID order and locks versions in key order, so
  overlapping batches do not deadlock.
* A dead letter is written together with the event's ledger row, so an event is never both applied and dead.
* An event waiting for a retry, a handler or an earlier version has a ``message_failures`` row and a ``waiting`` ledger
  row, written atomically; Redis is then no longer needed. The transaction that resolves it locks the former row, which
  other workers skip, and changes both.
* Lock waits are bounded, because the holder may be frozen; a timeout raises ``LockNotAvailable``. This limit does not
  apply to handlers' statements or to COMMIT.

The caller passes a psycopg connection and manages the transaction. All names are schema-qualified.
"""

from __future__ import annotations

import enum
import json
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from itertools import groupby
from typing import Any, LiteralString

import psycopg
from psycopg import sql
from psycopg.rows import tuple_row

from outbox.envelope import QUEUE_PREFIX, Envelope
from outbox.errors import SettingsError
from outbox.postgres.partitions import Partition, Partitions, covered_until
from outbox.transport import Delivery
from outbox.transport.base import topic_of

Connection = psycopg.Connection[Any]
Parameters = dict[str, Any]

_DAY_MS = 86_400_000

#: Default lock timeout.
_PATIENCE_SECONDS = 2.0
#: Pages of entity_versions scanned per cleanup call (128 MiB).
_PAGES = 1 << 14
#: Byte and field limits for truncating a dead letter. Decodable events are stored in full, up to LARGEST_BYTES, so that
#: they can be requeued.
KEPT_BYTES = 1 << 20
_KEPT_FIELDS = 512
LARGEST_BYTES = 256 << 20
#: Approximate limit on the stored size of the events in one lease. At least one event is leased.
LEASED_BYTES = 16 << 20


@dataclass(frozen=True, slots=True, order=True)
class Entity:
    """The scope of a version: topic, event type and key."""

    topic: str
    type: str
    key: str

    @property
    def is_sequence(self) -> bool:
        """Whether versions must be consecutive (`Order.NEXT`). Such versions span all types, so `type` is empty."""
        return not self.type


class ClaimResult(enum.Enum):
    """The result of `Ledger.claim_one`."""

    DUPLICATE = b"0"
    OUT_OF_ORDER = b"1"  # the ledger row was inserted, but the version is stale or follows a gap
    READY = b"2"  # the ledger row was inserted, and the version, if any, was advanced


_NO_LEASE = uuid.UUID(int=0)


@dataclass(slots=True)
class LeasedRetry(Delivery):
    """An event leased from ``message_failures``. It is no longer pending in Redis.

    Attributes:
        id: The row ID.
        lease: The token that distinguishes this lease from later ones.
        reason: ``failed`` (a retry), ``no_handler`` or ``gap`` (earlier versions are missing).
        attempts: Failures that count towards the retry limit.
        tries: All failures.
        starts: Starts since the last recorded outcome, including this one.
        expired: Its parking deadline has passed.
        past_gap: It may be applied even if earlier versions are missing.
        first_failed_at: When it began to wait.
    """

    id: int = 0
    lease: uuid.UUID = _NO_LEASE
    reason: str = "failed"
    attempts: int = 0
    tries: int = 0
    starts: int = 1
    expired: bool = False
    past_gap: bool = False
    first_failed_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class ScheduledRetry:
    """An event to schedule for retry or to park.

    Attributes:
        delivery: The original delivery.
        event: The decoded event; None for a requeued entry that is still undecodable.
        reason: See `LeasedRetry`.
        seconds: The retry delay or, for a parked event, the time until it is dead-lettered.
        attempts, tries, starts: The new counter values.
        error_class, error: The handler's exception.
    """

    delivery: Delivery
    event: Envelope | None
    reason: str
    seconds: float
    attempts: int = 0
    tries: int = 0
    starts: int = 0
    error_class: str | None = None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A delivery to dead-letter, with its raw fields."""

    delivery: Delivery
    event: Envelope | None
    reason: str
    error: str
    attempts: int
    error_class: str | None = None

    def parts(self) -> list[bytes]:
        """Return alternating names and values; if `cut`, only a prefix of each of the first 512 fields."""
        parts = _parts(self.delivery)
        if not self.cut:
            return parts
        kept = parts[: 2 * _KEPT_FIELDS]
        return [part[: KEPT_BYTES // len(kept)] for part in kept]

    @property
    def cut(self) -> bool:
        """Whether the fields are stored truncated."""
        return size(self.delivery) > (LARGEST_BYTES if self.event else KEPT_BYTES)


def _place(delivery: Delivery) -> str:
    """Return the stream entry ID or job ID, without the per-delivery suffix of a job's receipt."""
    return delivery.receipt.partition(":")[0]


def _parts(delivery: Delivery) -> list[bytes]:
    return [part for pair in delivery.fields.items() for part in pair]


def size(delivery: Delivery) -> int:
    """Bytes of all names and values."""
    return sum(len(name) + len(value) for name, value in delivery.fields.items())


@dataclass(frozen=True, slots=True)
class RetentionHolder:
    """The consumer and topic that require the longest ledger retention.

    Attributes:
        seconds: The effective retention.
        retention_seconds: The configured retention. It is shorter if the outbox still has older events.
        unseen_seconds: Time since the consumer was last active.
    """

    consumer: str
    topic: str
    seconds: float
    retention_seconds: int
    unseen_seconds: float


class Ledger:
    """Ledger queries for one consumer in one schema."""

    def __init__(self, consumer: str, schema: str = "public") -> None:
        self.consumer = consumer
        self.schema = schema
        self._partitions = Partitions(schema, "processed_messages", "event_id", _millisecond, _first_id)
        self._tag = f"* consumer {consumer}"  # the marker comes first because PostgreSQL truncates long names
        self._page = 0  # the entity_versions page where cleanup resumes
        self._held: dict[str, datetime] = {}  # old partitions, with the processed_at that prevents dropping them
        names = {
            name: sql.Identifier(schema, name)
            for name in (
                "processed_messages",
                "entity_versions",
                "message_failures",
                "dead_letters",
                "consumer_retention",
            )
        }

        def compose(statement: str) -> sql.Composed:
            return sql.SQL(statement).format(**names)

        def bounded(statement: LiteralString, found: LiteralString = "work.*") -> sql.Composed:
            """Wrap a statement to set and restore lock_timeout without an extra round trip.

            The statement must select from `before`. An empty result becomes one row of NULLs: an inner join could
            short-circuit and never restore the setting.
            """
            return sql.SQL("""
                WITH before AS MATERIALIZED (
                    SELECT current_setting('lock_timeout') AS patience, set_config('lock_timeout', %s, true)
                ), work AS ({work}), after AS MATERIALIZED (
                    SELECT set_config('lock_timeout', patience, true) FROM before, (SELECT count(*) FROM work) AS all_of_it
                )
                SELECT {found} FROM after LEFT JOIN work ON true
            """).format(work=compose(statement), found=sql.SQL(found))

        # Return the IDs only if some were duplicates: transferring them all costs as much as inserting them.
        fresh: LiteralString = "count(event_id), CASE WHEN count(event_id) < %s THEN array_agg(event_id)::text[] END"

        self._claim = bounded(
            """
            INSERT INTO {processed_messages} (consumer, event_id)
            SELECT %s, event_id
            FROM before, (SELECT set_config('application_name', %s, true)) AS tagged,
                unnest(%s::uuid[]) WITH ORDINALITY AS batch (event_id, n)
            ORDER BY n
            ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id
        """,
            fresh,
        )

        def claim_one(advance: str, result: str) -> str:
            # lock_timeout is restored last: the final projection runs after the aggregates have consumed the inserts.
            return sql.SQL("""
                WITH before AS MATERIALIZED (
                    SELECT current_setting('lock_timeout') AS lock_timeout, set_config('lock_timeout', $1, true),
                           set_config('application_name', $2, true)
                ), claimed AS (
                    INSERT INTO {processed_messages} (consumer, event_id) SELECT $3, $4::uuid FROM before
                    ON CONFLICT (consumer, event_id) DO NOTHING RETURNING 1
                ) {advance}
                SELECT result, set_config('lock_timeout', lock_timeout, true) FROM before, ({result}) AS r (result)
            """).format(advance=compose(advance), result=compose(result), **names).as_string(None)  # fmt: skip

        self._claim_unordered = claim_one("", "SELECT 2 * count(*) FROM claimed")
        self._claim_ordered = claim_one(
            """, advanced AS (
                INSERT INTO {entity_versions} AS v (consumer, topic, type, key, version)
                SELECT $3, $5::text, $6::text, $7::text, CASE WHEN $6 <> '' OR $8::bigint = 1 THEN $8 END FROM claimed
                ON CONFLICT (consumer, topic, type, key) DO UPDATE SET version = $8, updated_at = now()
                WHERE CASE WHEN $6 = '' THEN coalesce(v.version, 0) = $8 - 1 ELSE coalesce(v.version < $8, true) END
                RETURNING version
            )""",
            "SELECT a.count + c.count FROM (SELECT count(version) FROM advanced) a, (SELECT count(*) FROM claimed) c",
        )
        self._barrier = compose("""
            SELECT n - 1, outcome
            FROM set_config('lock_timeout', $1, true), unnest($3::uuid[]) WITH ORDINALITY AS batch (event_id, n),
                 LATERAL (
                     SELECT outcome FROM {processed_messages} p WHERE consumer = $2 AND p.event_id = batch.event_id
                     FOR KEY SHARE
                 ) AS stored
        """).as_string(None)
        self._mark = compose("""
            UPDATE {processed_messages} SET outcome = %s, processed_at = now()
            WHERE consumer = %s AND event_id = ANY (%s::uuid[])
        """)
        self._touch = bounded("""
            INSERT INTO {entity_versions} (consumer, topic, type, key)
            SELECT %s, topic, type, key
            FROM before, unnest(%s::text[], %s::text[], %s::text[]) WITH ORDINALITY AS batch (topic, type, key, n)
            ORDER BY n
            ON CONFLICT (consumer, topic, type, key) DO NOTHING RETURNING key
        """)
        self._lock = bounded("""
            SELECT topic, type, key, version FROM before, {entity_versions} v
            WHERE consumer = %s
              AND (topic, type, key) IN (SELECT * FROM unnest(%s::text[], %s::text[], %s::text[]))
            ORDER BY topic COLLATE "C", type COLLATE "C", key COLLATE "C" FOR UPDATE OF v
        """)
        self._raise = compose("""
            UPDATE {entity_versions} v SET version = batch.version, updated_at = now()
            FROM unnest(%s::text[], %s::text[], %s::text[], %s::bigint[]) AS batch (topic, type, key, version)
            WHERE v.consumer = %s AND v.topic = batch.topic AND v.type = batch.type AND v.key = batch.key
        """)
        self._bury = bounded("""
            INSERT INTO {dead_letters} (consumer, stream, stream_id, event_id, topic, type, key, version, reason,
                                        error_class, error, fields, attempts, first_failed_at, cut)
            SELECT %s, %s, %s, %s::uuid, %s, %s, %s, %s::bigint, %s, %s, %s, %s::bytea[], %s::integer,
                   coalesce(%s::timestamptz, now()), %s
            FROM before
            ON CONFLICT (consumer, stream, stream_id) WHERE event_id IS NULL DO NOTHING RETURNING id
        """)

        self._lease = compose("""
            WITH due AS MATERIALIZED (
                SELECT id, next_attempt_at, pg_column_size(fields) AS size FROM {message_failures}
                WHERE consumer = %s AND next_attempt_at <= now() AND (starts > 0) = %s
                ORDER BY next_attempt_at, id LIMIT %s FOR UPDATE SKIP LOCKED
            ), few AS (
                SELECT id, next_attempt_at, sum(size) OVER (ORDER BY next_attempt_at, id) - size AS before FROM due
            ), leased AS (
                UPDATE {message_failures} f
                SET lease = %s, starts = starts + 1, next_attempt_at = clock_timestamp() + make_interval(secs => %s)
                FROM few WHERE f.id = few.id AND before < %s
                RETURNING f.*, few.next_attempt_at AS was_due_at
            )
            SELECT stream, stream_id, fields, id, reason, attempts, tries, starts,
                   coalesce(give_up_at <= clock_timestamp(), false), past_gap, first_failed_at
            FROM leased ORDER BY was_due_at, id
        """)
        self._leased_by = compose("""
            SELECT stream, stream_id, fields, id, reason, attempts, tries, starts,
                   coalesce(give_up_at <= clock_timestamp(), false), past_gap, first_failed_at
            FROM {message_failures} WHERE consumer = %s AND next_attempt_at > now() AND lease = %s ORDER BY id
        """)
        self._next_due = compose("""
            SELECT extract(epoch FROM min(next_attempt_at) - now())::float8 FROM {message_failures} WHERE consumer = %s
        """)
        self._take = bounded("""
            SELECT f.id FROM before, {message_failures} f WHERE f.id = ANY (%s::bigint[]) AND lease = %s
            ORDER BY f.id FOR UPDATE OF f
        """)
        self._retake = bounded(
            """
            INSERT INTO {processed_messages} AS p (consumer, event_id)
            SELECT %s, event_id
            FROM before, (SELECT set_config('application_name', %s, true)) AS tagged,
                unnest(%s::uuid[]) WITH ORDINALITY AS batch (event_id, n)
            ORDER BY n
            ON CONFLICT (consumer, event_id) DO UPDATE SET outcome = 'applied', processed_at = now()
            WHERE p.outcome = 'waiting' RETURNING event_id
        """,
            fresh,
        )
        self._wait = compose("""
            INSERT INTO {message_failures} (consumer, stream, stream_id, topic, event_id, type, key, version, fields,
                                            reason, next_attempt_at, give_up_at, attempts, tries, starts, error_class, error)
            SELECT %(consumer)s, %(stream)s, %(receipt)s, %(topic)s, %(event_id)s::uuid, %(type)s, %(key)s,
                   %(version)s::bigint, %(fields)s::bytea[], %(reason)s,
                   clock_timestamp() + make_interval(secs => %(seconds)s),
                   CASE WHEN %(reason)s <> 'failed' THEN clock_timestamp() + make_interval(secs => %(seconds)s) END,
                   %(attempts)s::integer, %(tries)s::integer, %(starts)s::integer, %(error_class)s, %(error)s
            ON CONFLICT (consumer, event_id) DO NOTHING
        """)
        self._wait_on = compose("""
            UPDATE {message_failures} f SET
                next_attempt_at = CASE
                    WHEN %(reason)s = 'failed' OR reason <> %(reason)s
                    THEN clock_timestamp() + make_interval(secs => %(seconds)s) ELSE give_up_at END,
                give_up_at = CASE
                    WHEN %(reason)s = 'failed' THEN NULL
                    WHEN reason <> %(reason)s THEN clock_timestamp() + make_interval(secs => %(seconds)s)
                    ELSE give_up_at END,
                reason = %(reason)s, lease = NULL, attempts = %(attempts)s, tries = %(tries)s, starts = %(starts)s,
                event_id = coalesce(f.event_id, (SELECT %(event_id)s::uuid WHERE NOT EXISTS (
                    SELECT FROM {message_failures} WHERE consumer = f.consumer AND event_id = %(event_id)s::uuid))),
                type = %(type)s, key = %(key)s, version = %(version)s,
                error_class = coalesce(%(error_class)s, error_class), error = coalesce(%(error)s, error),
                last_failed_at = CASE WHEN %(error)s::text IS NULL THEN last_failed_at ELSE clock_timestamp() END
            WHERE id = %(id)s
        """)
        self._done_waiting = compose("DELETE FROM {message_failures} WHERE id = ANY (%s::bigint[])")
        self._release = compose("""
            UPDATE {message_failures} SET lease = NULL, starts = greatest(starts - 1, 0), next_attempt_at = clock_timestamp()
            WHERE id IN (
                SELECT id FROM {message_failures} WHERE id = ANY (%s::bigint[]) AND lease = %s FOR UPDATE SKIP LOCKED
            )
        """)
        self._wake = compose("""
            WITH found AS MATERIALIZED (
                SELECT found.id
                FROM unnest(%s::text[], %s::text[], %s::bigint[]) AS reached (topic, key, version),
                     LATERAL (
                        SELECT id, version, row_number() OVER (ORDER BY version) AS n FROM (
                            SELECT id, f.version FROM {message_failures} f
                            WHERE consumer = %s AND reason = 'gap' AND f.topic = reached.topic AND f.key = reached.key
                                AND f.version > reached.version
                            ORDER BY f.version LIMIT %s
                        ) AS after
                     ) AS found
                WHERE found.version = reached.version + found.n
            )
            UPDATE {message_failures} SET next_attempt_at = clock_timestamp() WHERE id IN (
                SELECT id FROM {message_failures}
                WHERE id IN (SELECT id FROM found) AND lease IS NULL AND next_attempt_at > now() FOR UPDATE SKIP LOCKED
            )
        """)
        self._wake_types = compose("""
            UPDATE {message_failures} SET next_attempt_at = clock_timestamp() WHERE id IN (
                SELECT id FROM {message_failures}
                WHERE consumer = %s AND reason = 'no_handler' AND type = ANY (%s::text[]) AND lease IS NULL
                    AND next_attempt_at > now()
                LIMIT %s FOR UPDATE SKIP LOCKED
            )
        """)
        self._lately_dead = compose("""
            SELECT count(*) FROM (
                SELECT FROM {dead_letters}
                WHERE consumer = %s AND created_at > now() - make_interval(secs => %s) LIMIT %s
            ) AS lately
        """)
        self._number_waiting = compose("""
            SELECT count(*) FROM (SELECT FROM {message_failures} WHERE consumer = %s AND reason = 'failed' LIMIT %s) AS waiting
        """)

        self._remember = compose("""
            WITH gone AS (
                DELETE FROM {consumer_retention} WHERE consumer = %(consumer)s AND topic <> ALL (%(topics)s::text[])
                AND seen_at < clock_timestamp() - make_interval(secs => retention_seconds)
            )
            INSERT INTO {consumer_retention} AS r (consumer, topic, retention_seconds, outbox_since)
            SELECT %(consumer)s, topic, %(retention)s, to_timestamp(since)
            FROM unnest(%(topics)s::text[], %(since)s::bigint[]) AS found (topic, since) ORDER BY topic
            ON CONFLICT (consumer, topic) DO UPDATE SET
                retention_seconds = excluded.retention_seconds,
                seen_at = clock_timestamp(),
                (outbox_since, before_since, begun_at) = (
                    SELECT CASE WHEN over THEN excluded.outbox_since ELSE least(r.outbox_since, excluded.outbox_since) END,
                           CASE WHEN over THEN r.outbox_since ELSE r.before_since END,
                           CASE WHEN over THEN clock_timestamp() ELSE r.begun_at END
                    FROM (SELECT excluded.outbox_since IS NOT NULL
                              AND r.begun_at < clock_timestamp() - make_interval(secs => (%(margins)s::jsonb ->> r.topic)::bigint)
                    ) AS period (over)
                )
            RETURNING topic, xmax = 0  -- of a row that was updated, xmax is the transaction that locked it
        """)
        self._keeper = compose("""
            SELECT consumer, topic, extract(epoch FROM clock_timestamp() - since)::float8, retention_seconds,
                   extract(epoch FROM clock_timestamp() - seen_at)::float8, since
            FROM {consumer_retention},
                 least(clock_timestamp() - make_interval(secs => retention_seconds),
                       least(outbox_since, before_since) - make_interval(secs => %(margin)s)) AS since
            ORDER BY since LIMIT 1
        """)

    def claim(
        self, connection: Connection, ids: Iterable[uuid.UUID], patience_seconds: float = _PATIENCE_SECONDS
    ) -> set[uuid.UUID]:
        """Insert ledger rows and return the IDs that were not processed before.

        Waits up to `patience_seconds` for each concurrent insert of the same row. Locks nothing else. Uses the primary
        key. Sets application_name for the duration of the transaction (see `tag`).
        """
        return self._claimed(connection, self._claim, ids, patience_seconds)

    def claim_one(
        self, event_id: uuid.UUID, entity: Entity | None, version: int, patience_seconds: float
    ) -> tuple[str, list[str]]:
        """Return a statement, with ``$n`` placeholders, and its values: `claim` for one event, yielding a `ClaimResult`.

        With an entity, it also locks the version row and advances it if `version` is in order.
        """
        values = [_milliseconds(patience_seconds), self._tag, self.consumer, event_id.hex]
        if entity is None:
            return self._claim_unordered, values
        return self._claim_ordered, [*values, entity.topic, entity.type, entity.key, str(version)]

    def barrier(self, ids: Sequence[uuid.UUID], patience_seconds: float) -> tuple[str, list[str]]:
        """Return a statement and its values, yielding the position in `ids` and the outcome of each stored event.

        Its row locks are written to the WAL, so its COMMIT waits for the disk, and thereby for every earlier commit.
        A transaction that only reads would not. FOR KEY SHARE does not conflict with any statement of another worker.
        """
        array = "{" + ",".join([event_id.hex for event_id in ids]) + "}"
        return self._barrier, [_milliseconds(patience_seconds), self.consumer, array]

    def _claimed(
        self, connection: Connection, statement: sql.Composed, ids: Iterable[uuid.UUID], patience_seconds: float
    ) -> set[uuid.UUID]:
        wanted = set(ids)
        parameters = _milliseconds(patience_seconds), self.consumer, self._tag, _array(wanted), len(wanted)
        row = _execute(connection, statement, parameters).fetchone()
        assert row is not None
        number, found = row
        return wanted if number == len(wanted) else set(map(uuid.UUID, filter(None, found)))

    @staticmethod
    def tag(connection: Connection) -> bytes | None:
        """Return the last reported application_name, without a round trip.

        PostgreSQL reports every change, including the reset when a tagged transaction ends.
        """
        return None if connection.closed else connection.pgconn.parameter_status(b"application_name")

    def mark(self, connection: Connection, ids: Iterable[uuid.UUID], outcome: str) -> None:
        """Set an outcome other than ``applied`` on ledger rows that this transaction claimed."""
        _execute(connection, self._mark, (outcome, self.consumer, _array(ids)))

    def lock_versions(
        self, connection: Connection, entities: Iterable[Entity], patience_seconds: float = _PATIENCE_SECONDS
    ) -> dict[Entity, int | None]:
        """Lock the entities in order and return their applied versions.

        Missing rows are inserted so that they can be locked, including any that `delete_old` removes concurrently.
        Waits up to `patience_seconds` per lock. Uses the primary key.
        """
        patience = _milliseconds(patience_seconds)
        ordered = sorted(set(entities))
        columns = [[e.topic for e in ordered], [e.type for e in ordered], [e.key for e in ordered]]
        found: dict[Entity, int | None] = {}
        for _ in range(2):  # a reinserted row is too recent to be deleted again
            _execute(connection, self._touch, (patience, self.consumer, *columns))
            rows = _execute(connection, self._lock, (patience, self.consumer, *columns))
            found = {Entity(topic, kind, key): version for topic, kind, key, version in rows if topic}
            if len(found) == len(ordered):
                break
        return found

    def raise_versions(self, connection: Connection, versions: Mapping[Entity, int]) -> None:
        """Write the highest versions applied, of entities that this transaction has locked."""
        ordered = sorted(versions)
        _execute(
            connection,
            self._raise,
            (
                [e.topic for e in ordered], [e.type for e in ordered], [e.key for e in ordered],
                [versions[e] for e in ordered], self.consumer,
            ),
        )  # fmt: skip

    def bury(
        self, connection: Connection, letters: Sequence[DeadLetter], patience_seconds: float = _PATIENCE_SECONDS
    ) -> None:
        """Insert dead letters. An undecodable entry is stored once; a conflict waits up to `patience_seconds`."""
        for letter in letters:
            delivery, event = letter.delivery, letter.event
            _execute(
            connection,
                self._bury,
                (
                    _milliseconds(patience_seconds), self.consumer, delivery.stream, _place(delivery),
                    event and event.id, topic_of(delivery.stream), event and event.type, event and event.key,
                    event and event.version, letter.reason, letter.error_class, letter.error, letter.parts(),
                    letter.attempts, delivery.first_failed_at if isinstance(delivery, LeasedRetry) else None, letter.cut,
                ),
            )  # fmt: skip

    # --- waiting events --- -

    def lease(
        self, connection: Connection, seconds: float, limit: int, suspects: bool = True
    ) -> tuple[list[LeasedRetry], float | None]:
        """Lease up to `limit` due events for `seconds`, or fewer if they are large.

        Skips locked rows. Scans message_failures_due and locks only the selected rows.

        Args:
            connection: In autocommit mode.
            suspects: Include events that were started without a recorded outcome. They come first, one per lease.

        Returns:
            The events, and the seconds until the next one is due (None if there is none).
        """
        token = uuid.uuid4()
        for suspect, number in ((True, 1), (False, limit))[not suspects :]:
            rows = _execute(
                connection, self._lease, (self.consumer, suspect, number, token, seconds, LEASED_BYTES), binary=True
            ).fetchall()
            if rows:
                found = [self._waiting(row, token) for row in rows]
                return found, 0.0
        row = _execute(connection, self._next_due, (self.consumer,)).fetchone()
        return [], row[0] if row else None

    def leased_by(self, connection: Connection, token: uuid.UUID) -> list[LeasedRetry]:
        """Return a lease's unfinished events. Scans the future entries of message_failures_due."""
        rows = _execute(connection, self._leased_by, (self.consumer, token), binary=True).fetchall()
        return [self._waiting(row, token) for row in rows]

    @staticmethod
    def _waiting(row: Sequence[Any], token: uuid.UUID) -> LeasedRetry:
        stream, receipt, parts, number, reason, attempts, tries, starts, expired, past_gap, first = row
        fields = dict(zip(parts[::2], parts[1::2], strict=False))  # tolerate a manually edited, odd-length array
        return LeasedRetry(
            stream,
            receipt,
            fields,
            tries + starts,
            number,
            token,
            reason,
            attempts,
            tries,
            starts,
            expired,
            past_gap,
            first,
        )

    def take(
        self, connection: Connection, waiting: Sequence[LeasedRetry], patience_seconds: float = _PATIENCE_SECONDS
    ) -> set[int]:
        """Lock the rows that still belong to this lease and return their IDs. Uses the primary key."""
        rows = _execute(
            connection, self._take, (_milliseconds(patience_seconds), [row.id for row in waiting], waiting[0].lease)
        )
        return {found for (found,) in rows if found}

    def retake(
        self, connection: Connection, ids: Iterable[uuid.UUID], patience_seconds: float = _PATIENCE_SECONDS
    ) -> set[uuid.UUID]:
        """Like `claim`, for events locked by `take`. Return the IDs whose ledger row was waiting or missing."""
        return self._claimed(connection, self._retake, ids, patience_seconds)

    def wait(self, connection: Connection, waits: Sequence[ScheduledRetry]) -> None:
        """Insert or update the message_failures rows of events that this transaction has claimed."""
        for wait in waits:
            delivery, event = wait.delivery, wait.event
            values = {
                "consumer": self.consumer, "stream": delivery.stream, "receipt": _place(delivery),
                "topic": topic_of(delivery.stream), "event_id": event and event.id, "type": event and event.type,
                "key": event and event.key, "version": event and event.version, "reason": wait.reason,
                "seconds": wait.seconds, "attempts": wait.attempts, "tries": wait.tries, "starts": wait.starts,
                "error_class": wait.error_class, "error": wait.error,
            }  # fmt: skip
            if isinstance(delivery, LeasedRetry):
                _execute(connection, self._wait_on, values | {"id": delivery.id})
            else:
                _execute(connection, self._wait, values | {"fields": _parts(delivery)})

    def done_waiting(self, connection: Connection, waiting: Sequence[LeasedRetry]) -> None:
        """Delete the locked message_failures rows of finished or dead-lettered events."""
        _execute(connection, self._done_waiting, ([row.id for row in waiting],))

    def release(self, connection: Connection, waiting: Sequence[LeasedRetry]) -> None:
        """Release leased events that were not started. Locks only their rows, and skips locked ones."""
        for lease, some in groupby(waiting, key=lambda row: row.lease):
            _execute(connection, self._release, ([row.id for row in some], lease))

    def wake(self, connection: Connection, reached: Mapping[Entity, int], limit: int) -> None:
        """Make up to `limit` consecutive successors of each version due. Scans message_failures_gap.

        Skipping locked rows is safe: the holder either waits for this transaction's version lock and then sees the new
        version, or does not need it.
        """
        ordered = sorted(reached)
        _execute(
            connection,
            self._wake,
            ([e.topic for e in ordered], [e.key for e in ordered], [reached[e] for e in ordered], self.consumer, limit),
        )

    def wake_types(self, connection: Connection, types: Sequence[str], limit: int) -> int:
        """Make up to `limit` events due that were parked for a handler of these types. Scans message_failures_type."""
        return _execute(connection, self._wake_types, (self.consumer, list(types), limit)).rowcount

    def lately_dead(self, connection: Connection, seconds: float, limit: int) -> int:
        """Count the dead letters of the last `seconds`, up to `limit`. Scans dead_letters_time."""
        row = _execute(connection, self._lately_dead, (self.consumer, seconds, limit)).fetchone()
        return int(row[0]) if row else 0

    def number_waiting(self, connection: Connection, limit: int) -> int:
        """Count this consumer's scheduled retries, up to `limit`. Can use message_failures_failed."""
        row = _execute(connection, self._number_waiting, (self.consumer, limit)).fetchone()
        return int(row[0]) if row else 0

    @staticmethod
    def set_local(connection: Connection, **settings: str) -> None:
        """Change settings until the transaction ends."""
        query = "SELECT set_config(name, value, true) FROM unnest(%s::text[], %s::text[]) AS s (name, value)"
        _execute(connection, query, (list(settings), list(settings.values())))

    @staticmethod
    def identify(connection: Connection) -> tuple[str, str]:
        """Return a value that identifies the running server and the database, and the connection's search path."""
        query = """
            SELECT extract(epoch FROM pg_postmaster_start_time()) || ' ' || current_database(),
                   current_setting('search_path')
        """
        with connection.transaction():
            [(identity, search_path)] = _execute(connection, query)
        return identity, search_path

    @staticmethod
    def session_is_changed(connection: Connection) -> bool:
        """Return whether the session's role or settings have changed (see pg_settings.source)."""
        row = _execute(
            connection,
            """
            SELECT current_user <> %(user)s OR session_user <> %(user)s OR EXISTS (
                SELECT FROM pg_settings WHERE source = 'session' AND name <> ALL ('{application_name,lock_timeout,transaction_isolation}'))
            """,
            {"user": connection.info.user},
        ).fetchone()
        return bool(row and row[0])

    # --- retention ---

    def remember(
        self, connection: Connection, retention_seconds: int, oldest: Mapping[str, tuple[int | None, int]]
    ) -> list[str]:
        """Record this consumer's retention requirements; see `needed_since`.

        A stream may hold events that the outbox has since dropped, if they were republished for a lagging group that
        caught up first. The previous bound is therefore kept for one to two margins from when this consumer, which may
        have been down, first sees it advance. Locks this consumer's rows in topic order. Uses the primary key.

        Args:
            oldest: For every subscribed topic, a lower bound (Unix time) on when redeliverable events were recorded,
                and the margin in seconds. A bound of None keeps the stored value.

        Returns:
            The topics that are new to this consumer.
        """
        rows = _execute(
            connection,
            self._remember,
            {
                "consumer": self.consumer, "retention": retention_seconds, "topics": list(oldest),
                "since": [since for since, _ in oldest.values()],
                "margins": json.dumps({topic: margin for topic, (_, margin) in oldest.items()}),
            },
        )  # fmt: skip
        return [topic for topic, new in rows if new]

    def needed_since(self, connection: Connection, margin_seconds: int) -> datetime:
        """Return the time before which ledger rows may be purged.

        It covers every consumer in the schema: its configured retention, and the events that its outbox has or recently
        had, plus the margin for clock skew. An inactive consumer's last requirement still applies. Reads one row per
        consumer and topic; this consumer's rows must exist.
        """
        row = _execute(connection, self._keeper, {"margin": margin_seconds}, binary=True).fetchone()
        assert row is not None
        needed: datetime = row[-1]
        return needed

    def drop_partition(self, connection: Connection, before: datetime) -> str | None:
        """Drop the oldest expired managed partition, which holds rows of all consumers, and return its name.

        A partition is expired if its UUIDv7 range precedes `before`, no row was processed later (IDs can be much older
        than their events), and none of its events is waiting. See `outbox.postgres.partitions.Partitions.drop_oldest`.

        The search for later rows uses processed_messages_time and reads the pages not yet summarized. After one second
        it is deferred to a later call. A match is cached to avoid repeating the search.

        Args:
            connection: In autocommit mode.
        """

        waiting = sql.Identifier(self.schema, "message_failures")

        def is_old(found: Partition) -> bool:
            if found.high > before.timestamp() * 1000 or (
                found.name in self._held and self._held[found.name] >= before
            ):
                return False
            child = sql.Identifier(found.schema, found.name)
            try:
                with connection.transaction():
                    connection.execute("SET LOCAL statement_timeout = '1s'")
                    connection.execute("SET LOCAL enable_seqscan = off")
                    row = _execute(
                        connection,
                        sql.SQL("SELECT processed_at FROM {} WHERE processed_at >= %s LIMIT 1").format(child),
                        (before,),
                        binary=True,
                    ).fetchone()
                    if row is not None:
                        self._held[found.name] = row[0]
                        return False
                    waits = _execute(
                        connection,
                        sql.SQL("SELECT FROM {} WHERE event_id >= %s::uuid AND event_id < %s::uuid LIMIT 1").format(
                            waiting
                        ),
                        (_first_id(found.low), _first_id(found.high)),
                    ).fetchone()
                    return waits is None
            except psycopg.errors.QueryCanceled:
                return False

        return self._partitions.drop_oldest(connection, is_old)

    def delete_old(self, connection: Connection, before: datetime, limit: int) -> int:
        """Delete up to `limit` ledger rows and `limit` versions last changed before `before`, for all consumers.

        Ledger rows come from the default partition (non-UUIDv7 IDs), excluding waiting events. Scans both tables and
        locks only the deleted rows. entity_versions can be large and has no index on age, so each call scans the next
        range of pages.

        `Order.NEXT` versions are never deleted, because the next event would see a gap. A version also remains while
        its key has dead letters or waiting events, so that an older event cannot overwrite a newer one.
        """
        deleted = 0
        versions, letters, waits = (
            sql.Identifier(self.schema, name) for name in ("entity_versions", "dead_letters", "message_failures")
        )
        default, done = self._partitions.default(connection), sql.SQL("processed_at < %s AND outcome <> 'waiting'")
        row = _execute(
            connection,
            sql.SQL("SELECT pg_relation_size({}::regclass) / current_setting('block_size')::int").format(
                sql.Literal(versions.as_string(connection))
            ),
        ).fetchone()
        pages = int(row[0]) if row else 0
        first = self._page if self._page < pages else 0
        still = sql.SQL("""
            updated_at < %s AND (type <> '' OR version IS NULL)
            AND ctid >= {first}::tid AND ctid < {last}::tid
            AND NOT EXISTS (SELECT FROM {letters} a WHERE a.consumer = {table}.consumer AND a.key = {table}.key)
            AND NOT EXISTS (SELECT FROM {waits} a WHERE a.consumer = {table}.consumer AND a.key = {table}.key)
        """).format(
            table=versions, letters=letters, waits=waits,
            first=sql.Literal(f"({first},0)"), last=sql.Literal(f"({first + _PAGES},0)"),
        )  # fmt: skip
        for table, old in ((default, done), (versions, still)):
            if table is None:
                continue
            rows = _execute(
                connection,
                sql.SQL("""
                DELETE FROM {table} WHERE ctid = ANY (ARRAY(
                    SELECT ctid FROM {table} WHERE {old} LIMIT %s FOR UPDATE SKIP LOCKED))
                """).format(table=table, old=old),
                (before, limit),
            ).rowcount
            deleted += rows
            if table is versions and rows < limit:
                self._page = first + _PAGES
        return deleted

    def delete_dead(self, connection: Connection, before: datetime, days: int, limit: int) -> int:
        """Delete up to `limit` of this consumer's dead letters that are older than both `days` and `before`.

        `before` ensures that none expires before its ledger row (see `needed_since`). Scans dead_letters_time, locks
        only the deleted rows, and skips locked ones.
        """
        table = sql.Identifier(self.schema, "dead_letters")
        return _execute(
            connection,
            sql.SQL("""
            DELETE FROM {table} WHERE id = ANY (ARRAY(
                SELECT id FROM {table}
                WHERE consumer = %s AND created_at < least(%s, clock_timestamp() - make_interval(days => %s))
                ORDER BY created_at LIMIT %s FOR UPDATE SKIP LOCKED))
            """).format(table=table),
            (self.consumer, before, days, limit),
        ).rowcount

    def forget_consumer(self, connection: Connection, unseen_seconds: float) -> tuple[int, float | None]:
        """Deregister this consumer unless it was active within `unseen_seconds`. Uses the primary key.

        Returns:
            The number of consumer_retention rows deleted and, if any remain, the seconds since it was active.
        """
        table = sql.Identifier(self.schema, "consumer_retention")
        gone = _execute(
            connection,
            sql.SQL("""
            DELETE FROM {table} WHERE consumer = %(consumer)s AND NOT EXISTS (
                SELECT FROM {table} WHERE consumer = %(consumer)s
                AND seen_at >= clock_timestamp() - make_interval(secs => %(unseen)s))
            """).format(table=table),
            {"consumer": self.consumer, "unseen": unseen_seconds},
        ).rowcount
        row = _execute(
            connection,
            sql.SQL(
                "SELECT extract(epoch FROM clock_timestamp() - max(seen_at))::float8 FROM {} WHERE consumer = %s"
            ).format(table),
            (self.consumer,),
        ).fetchone()
        return gone, row[0] if row else None

    def processed(self, connection: Connection, since: datetime) -> Iterator[tuple[uuid.UUID, str, datetime]]:
        """Stream (ID, outcome, time) of events processed since `since`, by primary key. Requires a transaction."""
        with connection.cursor(name="processed", binary=True) as cursor:
            cursor.itersize = 5000
            cursor.execute(
                sql.SQL("""
                SELECT event_id, outcome, processed_at FROM {}
                WHERE consumer = %s AND processed_at >= %s ORDER BY event_id
                """).format(sql.Identifier(self.schema, "processed_messages")),
                (self.consumer, since),
            )
            yield from cursor

    # --- partitions ---

    def make_partitions(self, connection: Connection, days: int, ahead: int) -> int:
        """Create current and future ledger partitions of `days` days of UUIDv7 IDs, and return how many.

        See `outbox.postgres.partitions.Partitions.make`.

        Args:
            connection: In autocommit mode.
        """
        now, width = self._now(connection), days * _DAY_MS
        present = self._partitions.present(connection)
        low = max([now - now % width, *(found.high for found in present if found.low <= now)])
        return self._partitions.make(connection, low, now + ahead * width, width, busy=now)

    @staticmethod
    def _now(connection: Connection) -> int:
        """Milliseconds since 1970 by the database's clock."""
        row = _execute(connection, "SELECT floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint").fetchone()
        assert row is not None
        return int(row[0])

    # --- diagnostics --- --

    def keeper(self, connection: Connection, margin_seconds: int) -> RetentionHolder | None:
        """Return the consumer that determines `needed_since`, or None if none is registered."""
        row = _execute(connection, self._keeper, {"margin": margin_seconds}, binary=True).fetchone()
        return RetentionHolder(*row[:-1]) if row else None

    def seconds_ahead(self, connection: Connection) -> float:
        """Return the seconds of contiguous partition coverage from now; 0 if the present is not covered."""
        now = self._now(connection)
        return (covered_until(self._partitions.present(connection), now) - now) / 1000

    def partitions(self, connection: Connection) -> list[Partition]:
        """Every partition of the ledger."""
        return self._partitions.present(connection)


def _execute(
    connection: Connection, query: Any, parameters: Any = None, *, binary: bool = False
) -> psycopg.Cursor[tuple[Any, ...]]:
    """Execute with tuple rows. A `row_factory` set by a handler could make a duplicate appear new.

    Args:
        binary: Required for dates, whose text form psycopg parses only in the ISO DateStyle.
    """
    return psycopg.Cursor(connection, row_factory=tuple_row).execute(query, parameters, binary=binary)


@lru_cache(maxsize=64)
def claim_key(schema: str) -> str:
    """Return the statement for `consumer.first_time`. It yields a row if ``name`` and ``id`` are new.

    It runs on any driver connection. A second transaction with the same key waits for the first, subject to its own
    lock_timeout. Locks nothing else. Uses the primary key.
    """
    statement: LiteralString = """
        INSERT INTO {} (consumer, event_id) VALUES (%(name)s, %(id)s)
        ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id
    """
    return sql.SQL(statement).format(sql.Identifier(schema, "processed_messages")).as_string(None)


def _millisecond(event_id: str) -> int:
    """Return the first 48 bits of a UUID: the UUIDv7 timestamp."""
    return uuid.UUID(event_id).int >> 80


def _first_id(milliseconds: int) -> str:
    """The smallest UUID whose first 48 bits are this instant, as in a UUIDv7 (RFC 9562, section 5.7)."""
    return str(uuid.UUID(int=milliseconds << 80))


def _milliseconds(seconds: float) -> str:
    """Format a lock_timeout of at least 1 ms, because 0 disables the timeout."""
    return str(max(1, round(seconds * 1000)))


def _array(ids: Iterable[uuid.UUID]) -> str:
    """Return an array literal, sorted to prevent deadlocks.

    psycopg sends a literal faster than a list, and UUIDs are faster to format without hyphens.
    """
    return "{" + ",".join(sorted([f"{event_id.int:032x}" for event_id in ids])) + "}"


# --- for operators ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """A filter for dead letters or waiting events. Fields that are None or empty are ignored.

    Attributes:
        numbers, events: Row numbers and event IDs. A row may match either.
        since, until: Timezone-aware bounds on the dead-letter time or last failure. `until` is exclusive.
        after: Only numbers above this one, for pagination.
        limit: Maximum rows, lowest number first.
    """

    numbers: tuple[int, ...] = ()
    events: tuple[uuid.UUID, ...] = ()
    reason: str | None = None
    topic: str | None = None
    type: str | None = None
    key: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    after: int = 0
    limit: int | None = None

    def __post_init__(self) -> None:
        for name in ("reason", "topic", "type", "key"):
            value = getattr(self, name)
            if value is not None and not _is_text(value):
                raise SettingsError(f"{name}: must be Unicode text without NUL")
        for name in ("since", "until"):
            value = getattr(self, name)
            if value is not None and value.tzinfo is None:
                raise SettingsError(f"{name}: must carry a time zone, e.g. 2026-01-31T12:00:00+03:00")
        if not all(0 < number < 1 << 63 for number in self.numbers):
            raise SettingsError("id: the number of a dead letter is from 1 to 2^63 - 1")


@dataclass(frozen=True, slots=True)
class FailedMessage:
    """A dead letter or waiting event.

    Attributes:
        number: The row ID.
        event_id: None for an undecodable entry.
        error_class: The class of the handler's exception, if any.
        attempts: Failures that count towards the retry limit.
        last_failed_at: When it was dead-lettered or last failed.
        stream, stream_id: The source stream and entry.
        cut: Its fields are truncated.
        next_attempt_at: When a waiting event is due.
        give_up_at: When a parked event is dead-lettered.
    """

    number: int
    event_id: uuid.UUID | None
    topic: str
    type: str | None
    key: str | None
    version: int | None
    reason: str
    error_class: str | None
    error: str | None
    attempts: int
    first_failed_at: datetime
    last_failed_at: datetime
    stream: str
    stream_id: str
    cut: bool = False
    next_attempt_at: datetime | None = None
    give_up_at: datetime | None = None


class Operations:
    """Operator queries and actions on one consumer's dead letters and waiting events.

    To prevent deadlocks, no method waits for a consumer while holding a lock that consumers need, except on new ledger
    rows, which both insert in ID order. Dead letters are locked first, with SKIP LOCKED. They are deleted last, because
    a worker that dead-letters the same delivery waits for the deletion.
    """

    _LETTER: LiteralString = """
        id, event_id, {topic} AS topic, type, key, version, reason, error_class, error, attempts, first_failed_at, created_at,
        stream, stream_id, cut, NULL::timestamptz, NULL::timestamptz
    """
    _WAITING: LiteralString = """
        id, event_id, topic, type, key, version, reason, error_class, error, attempts, first_failed_at, last_failed_at,
        stream, stream_id, false, next_attempt_at, give_up_at
    """
    #: Derive a missing topic from the stream name, as for rows that predate the column.
    _TOPIC: LiteralString = "coalesce(topic, split_part(stream, ':', 1))"

    def __init__(self, consumer: str, schema: str = "public") -> None:
        self.consumer, self.schema = consumer, schema
        self._names: dict[str, sql.Composable] = {
            name: sql.Identifier(schema, name)
            for name in ("processed_messages", "dead_letters", "message_failures", "consumer_retention")
        }

    def _sql(self, statement: LiteralString, **parts: sql.Composable) -> sql.Composed:
        return sql.SQL(statement).format(**self._names, **parts)

    def _chosen(
        self, selection: Selection, topic: LiteralString, time: LiteralString
    ) -> tuple[sql.Composed, Parameters]:
        """A WHERE clause, and its parameters."""
        clauses: list[LiteralString] = ["consumer = %(consumer)s"]
        if selection.numbers or selection.events:
            clauses.append("(id = ANY (%(numbers)s::bigint[]) OR event_id = ANY (%(events)s::uuid[]))")
        if selection.after:
            clauses.append("id > %(after)s")
        if selection.reason is not None:
            clauses.append("reason = %(reason)s")
        if selection.topic is not None:
            clauses.append(f"{topic} = %(topic)s")
        if selection.type is not None:
            clauses.append("type = %(type)s")
        if selection.key is not None:
            clauses.append("key = %(key)s")
        if selection.since is not None:
            clauses.append(f"{time} >= %(since)s")
        if selection.until is not None:
            clauses.append(f"{time} < %(until)s")
        parameters = {
            name: getattr(selection, name)
            for name in ("reason", "topic", "type", "key", "since", "until", "after", "limit")
        }
        parameters |= {
            "numbers": list(selection.numbers),
            "events": _array(selection.events),
            "consumer": self.consumer,
        }
        return sql.SQL("WHERE {}").format(sql.SQL(" AND ").join(map(sql.SQL, clauses))), parameters

    # --- queries ---

    def now(self, connection: Connection) -> datetime:
        """The database's clock."""
        row = connection.execute("SELECT clock_timestamp()", binary=True).fetchone()
        assert row is not None
        now: datetime = row[0]
        return now

    def known(self, connection: Connection) -> list[str]:
        """Return the registered consumers. Reads a small table with one row per consumer and topic."""
        query = self._sql("SELECT DISTINCT consumer FROM {consumer_retention} ORDER BY consumer")
        return [consumer for (consumer,) in connection.execute(query)]

    def letters(self, connection: Connection, selection: Selection) -> Iterator[FailedMessage]:
        """Stream dead letters by number. Requires a transaction. Scans dead_letters_pkey or sorts index matches."""
        for row in self._stream(connection, self._select_letters(""), *self._where_letters(selection), 1000):
            yield FailedMessage(*row)

    def letters_whole(
        self, connection: Connection, selection: Selection
    ) -> Iterator[tuple[FailedMessage, list[bytes]]]:
        """Like `letters`, with alternating raw field names and values. Uses small fetches, as rows may be large."""
        for *row, fields in self._stream(
            connection, self._select_letters(", fields"), *self._where_letters(selection), 10
        ):
            yield FailedMessage(*row), fields

    def waiting(self, connection: Connection, selection: Selection) -> Iterator[FailedMessage]:
        """Like `letters`, for waiting events."""
        where, parameters = self._chosen(selection, "topic", "last_failed_at")
        select = self._sql("SELECT {columns} FROM {message_failures}", columns=sql.SQL(self._WAITING))
        for row in self._stream(connection, select, where, parameters, 1000):
            yield FailedMessage(*row)

    def waiting_whole(
        self, connection: Connection, selection: Selection
    ) -> Iterator[tuple[FailedMessage, list[bytes]]]:
        """Like `letters_whole`, for waiting events."""
        where, parameters = self._chosen(selection, "topic", "last_failed_at")
        select = self._sql("SELECT {columns}, fields FROM {message_failures}", columns=sql.SQL(self._WAITING))
        for *row, fields in self._stream(connection, select, where, parameters, 10):
            yield FailedMessage(*row), fields

    def _select_letters(self, more: LiteralString) -> sql.Composed:
        columns = sql.SQL(self._LETTER).format(topic=sql.SQL(self._TOPIC))
        return self._sql("SELECT {columns}{more} FROM {dead_letters}", columns=columns, more=sql.SQL(more))

    def _where_letters(self, selection: Selection) -> tuple[sql.Composed, Parameters]:
        return self._chosen(selection, self._TOPIC, "created_at")

    @staticmethod
    def _stream(
        connection: Connection, select: sql.Composed, where: sql.Composed, parameters: Parameters, size: int
    ) -> Iterator[tuple[Any, ...]]:
        with connection.cursor(name="aside", binary=True) as cursor:
            cursor.itersize = size
            cursor.execute(sql.SQL("{} {} ORDER BY id LIMIT %(limit)s").format(select, where), parameters)
            yield from cursor

    def numbers(self, connection: Connection, selection: Selection, by_version: bool) -> Iterator[tuple[int, bool]]:
        """Stream dead letter numbers, and whether each is first for its key. Requires a transaction.

        Args:
            by_version: Sort each key by version. Otherwise sort by number and mark none as first.
        """
        where, parameters = self._where_letters(selection)
        first, order = (
            (
                "key IS NULL OR version IS NULL OR 1 = row_number() OVER (PARTITION BY topic, key ORDER BY version, id)",
                "topic, key, version, id",
            )
            if by_version
            else ("false", "id")
        )
        with connection.cursor(name="numbers", binary=True) as cursor:
            cursor.itersize = 5000
            cursor.execute(
                self._sql(
                    "SELECT id, {first} FROM (SELECT id, {topic} AS topic, key, version FROM {dead_letters} {where} "
                    "ORDER BY id LIMIT %(limit)s) chosen ORDER BY {order}",
                    first=sql.SQL(first), topic=sql.SQL(self._TOPIC), where=where, order=sql.SQL(order),
                ),
                parameters,
            )  # fmt: skip
            yield from cursor

    def kinds(self, connection: Connection, selection: Selection, most: int) -> list[tuple[str, str | None, int]]:
        """Return up to `most` (reason, type, count) tuples of dead letters, most frequent first."""
        where, parameters = self._where_letters(selection)
        return connection.execute(
            self._sql(
                "SELECT reason, type, count(*) FROM (SELECT reason, type FROM {dead_letters} {where} ORDER BY id "
                "LIMIT %(limit)s) chosen GROUP BY reason, type ORDER BY 3 DESC, 1, 2 LIMIT %(most)s",
                where=where,
            ),
            parameters | {"most": most},
        ).fetchall()

    def held_back(self, connection: Connection, selection: Selection) -> int:
        """Count the later events of these dead letters' keys that are parked on a version gap."""
        where, parameters = self._where_letters(selection)
        row = connection.execute(
            self._sql(
                "SELECT count(*) FROM {message_failures} w WHERE consumer = %(consumer)s AND reason = 'gap' AND EXISTS ("
                "SELECT FROM (SELECT {topic} AS topic, key, version FROM {dead_letters} {where} ORDER BY id LIMIT %(limit)s) d "
                "WHERE d.topic = w.topic AND d.key = w.key AND d.version < w.version)",
                topic=sql.SQL(self._TOPIC), where=where,
            ),
            parameters,
        ).fetchone()  # fmt: skip
        assert row is not None
        return int(row[0])

    # --- one step of requeue and discard; in a transaction ---

    def be_patient(self, connection: Connection, seconds: float) -> None:
        """Set lock_timeout for the current transaction."""
        connection.execute("SELECT set_config('lock_timeout', %s, true)", (_milliseconds(seconds),))

    def hold(
        self, connection: Connection, numbers: Sequence[int], lock: bool
    ) -> list[tuple[int, uuid.UUID | None, bool]]:
        """Return (number, event ID, truncated) of existing dead letters, by number.

        With `lock`, lock the rows and skip those already locked.
        """
        query = self._sql(
            "SELECT id, event_id, cut FROM {dead_letters} WHERE consumer = %s AND id = ANY (%s) ORDER BY id {lock}",
            lock=sql.SQL("FOR UPDATE SKIP LOCKED" if lock else ""),
        )
        return connection.execute(query, (self.consumer, list(numbers))).fetchall()

    def expect(self, connection: Connection, ids: Iterable[uuid.UUID]) -> set[uuid.UUID]:
        """Recreate purged ledger rows as ``waiting``, in ID order, and return the IDs. Waits for concurrent inserts."""
        query = self._sql("""
            INSERT INTO {processed_messages} (consumer, event_id, outcome)
            SELECT %s, event_id, 'waiting' FROM unnest(%s::uuid[]) WITH ORDINALITY AS batch (event_id, n) ORDER BY n
            ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id
        """)
        return {event_id for (event_id,) in connection.execute(query, (self.consumer, _array(ids)))}

    def outcomes(self, connection: Connection, ids: Iterable[uuid.UUID], lock: bool) -> dict[uuid.UUID, str]:
        """Return ledger outcomes by primary key. With `lock`, lock the rows and skip those already locked."""
        query = self._sql(
            "SELECT event_id, outcome FROM {processed_messages} WHERE consumer = %s AND event_id = ANY (%s::uuid[]) "
            "ORDER BY event_id {lock}",
            lock=sql.SQL("FOR UPDATE SKIP LOCKED" if lock else ""),
        )
        return dict(connection.execute(query, (self.consumer, _array(ids))).fetchall())

    def requeue(self, connection: Connection, numbers: Sequence[int], past_gap: Sequence[int]) -> set[int]:
        """Move dead letters to message_failures, due now. The caller must have locked them and their ledger rows.

        Args:
            past_gap: Numbers that may skip a version gap, unless an earlier version is itself waiting. Checking this
                reads message_failures.

        Returns:
            The numbers moved. Events that are already waiting are skipped.
        """
        rows = connection.execute(
            self._sql(
                """
                WITH moved AS (
                    INSERT INTO {message_failures} (
                        consumer, stream, stream_id, topic, event_id, type, key, version, fields, reason, past_gap,
                        error_class, error, first_failed_at, last_failed_at)
                    SELECT consumer, stream, stream_id, {topic}, event_id, type, key, version, fields, 'failed',
                           id = ANY (%(past_gap)s::bigint[]) AND NOT EXISTS (
                               SELECT FROM {message_failures} w WHERE w.consumer = d.consumer AND w.topic = d.topic
                               AND w.key = d.key AND w.version < d.version),
                           error_class, error, first_failed_at, created_at
                    FROM {dead_letters} d WHERE id = ANY (%(numbers)s::bigint[])
                    ORDER BY array_position(%(numbers)s::bigint[], id)
                    ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id
                ), marked AS (
                    UPDATE {processed_messages} p SET outcome = 'waiting', processed_at = now()
                    FROM moved WHERE p.consumer = %(consumer)s AND p.event_id = moved.event_id
                )
                DELETE FROM {dead_letters} WHERE id = ANY (%(numbers)s::bigint[])
                AND (event_id IS NULL OR event_id IN (SELECT event_id FROM moved)) RETURNING id
                """,
                topic=sql.SQL(self._TOPIC),
            ),
            {"consumer": self.consumer, "numbers": list(numbers), "past_gap": list(past_gap)},
        )
        return {number for (number,) in rows}

    def discard(self, connection: Connection, numbers: Sequence[int]) -> None:
        """Delete dead letters that the caller has locked."""
        connection.execute(self._sql("DELETE FROM {dead_letters} WHERE id = ANY (%s)"), (list(numbers),))

    def forget(self, connection: Connection, ids: Iterable[uuid.UUID]) -> None:
        """Delete the ledger rows of dead-lettered events. The caller must have locked them."""
        query = self._sql(
            "DELETE FROM {processed_messages} WHERE consumer = %s AND event_id = ANY (%s::uuid[]) AND outcome = 'dead'"
        )
        connection.execute(query, (self.consumer, _array(ids)))

    # --- cancelling; in a transaction ---

    def cancel(self, connection: Connection, event_id: uuid.UUID) -> tuple[str | None, bool]:
        """Mark a job as cancelled in the ledger, and remove any scheduled retry.

        Finished jobs and running retries are not cancelled. Waits for a running first attempt. Uses the primary key and
        message_failures_event.

        Returns:
            The previous outcome (None if there was no row), and whether this call cancelled the job.
        """
        inserted = connection.execute(
            self._sql("""
            INSERT INTO {processed_messages} (consumer, event_id, outcome) VALUES (%s, %s, 'cancelled')
            ON CONFLICT (consumer, event_id) DO NOTHING
            """),
            (self.consumer, event_id),
        ).rowcount
        if inserted:
            return None, True
        waits = connection.execute(
            self._sql("""
            WITH waits AS (
                DELETE FROM {message_failures} WHERE id IN (
                    SELECT id FROM {message_failures} WHERE consumer = %(consumer)s AND event_id = %(id)s
                    FOR UPDATE SKIP LOCKED)
                RETURNING event_id
            )
            UPDATE {processed_messages} p SET outcome = 'cancelled', processed_at = now() FROM waits
            WHERE p.consumer = %(consumer)s AND p.event_id = waits.event_id AND p.outcome = 'waiting'
            """),
            {"consumer": self.consumer, "id": event_id},
        ).rowcount
        if waits:
            return "waiting", True
        return self.outcomes(connection, [event_id], lock=False).get(event_id), False

    # --- totals ---

    def sums(self, connection: Connection) -> list[tuple[str, str, int, float, float | None]]:
        """Summarize waiting events and dead letters by reason. Reads the consumer's rows in both tables.

        Each row has ``waiting`` or ``dead``, the reason, the count, the seconds since the earliest first failure (or
        dead-lettering), and the longest time overdue in seconds.
        """
        return connection.execute(
            self._sql("""
            SELECT 'waiting', reason, count(*), extract(epoch FROM clock_timestamp() - min(first_failed_at))::float8,
                   greatest(0, extract(epoch FROM clock_timestamp() - min(next_attempt_at)))::float8
            FROM {message_failures} WHERE consumer = %(consumer)s GROUP BY reason
            UNION ALL
            SELECT 'dead', reason, count(*), extract(epoch FROM clock_timestamp() - min(created_at))::float8, NULL
            FROM {dead_letters} WHERE consumer = %(consumer)s GROUP BY reason
            ORDER BY 1 DESC, 2
            """),
            {"consumer": self.consumer},
        ).fetchall()


def queues_read(connection: Connection, schema: str) -> list[tuple[str, str]]:
    """Return (consumer, topic) for each registered queue. Reads a small table with one row per consumer and topic."""
    table = sql.Identifier(schema, "consumer_retention")
    query = sql.SQL("SELECT consumer, topic FROM {} WHERE starts_with(topic, %s) ORDER BY 1, 2").format(table)
    return connection.execute(query, (QUEUE_PREFIX,)).fetchall()


def _is_text(text: str) -> bool:
    """Return whether PostgreSQL can store the text. Undecodable terminal input arrives as lone surrogates."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return "\x00" not in text
