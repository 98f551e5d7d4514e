"""SQL for ``consumer_retention``, the ledger's partitions, and the deletion of expired rows.

Invariants:

* A ledger row is retained while its event can be redelivered to any consumer registered in the schema.
* The ledger row of a waiting event is never purged, and a dead letter never expires before its ledger row.
* An event can be dead-lettered, purged from the ledger, redelivered and applied. That ledger row is retained while the
  dead letter exists, because requeuing it would otherwise apply the event again.
* The row of a cancelled job is never purged: the job may be due in years, and its copy released then.
* A kept copy is resynced after it has lost a dead letter, whether that has expired or was discarded.
* Deletions are bounded and skip locked rows.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import LiteralString

import psycopg
from psycopg import sql

from consumer.ledger.statements import (
    Connection,
    ConsumerQueries,
    execute,
    milliseconds,
    qualify,
    qualify_with_partition,
)
from consumer.schedules import Schedule
from outbox.postgres import isolation
from outbox.postgres.partitioned_table import Partition
from outbox.postgres.partitions import Partitions, covered_until
from outbox.transport.reports import HOOK_FAILED, LOST, LOST_APPLIED

#: A copy is right without the events that its source has lost, and the notice of a hook stands for no change.
_IS_CHANGE: LiteralString = f"reason NOT IN ('{LOST}', '{LOST_APPLIED}', '{HOOK_FAILED}')"
#: Whether ``history``, a row of failure_history, is a discard that no resync of ``copy``, in consumer_copies, covers.
AWAITS_RESYNC: LiteralString = f"""
    (history.consumer, history.topic) = (copy.consumer, copy.topic) AND history.acted_at > copy.begun_at
    AND action = 'discarded' AND {_IS_CHANGE}
"""
_DAY_MS = 86_400_000
#: Pages of entity_versions scanned per cleanup call (128 MiB).
_PAGES_PER_SCAN = 1 << 14
#: The largest partition from which expired rows are deleted. Scanning a larger one every minute would cost too much.
_SMALL_PARTITION_BYTES = 128 << 20
#: Unexpired rows that may move to the default partition when theirs is dropped. The ledger is locked meanwhile.
_MAX_LATE_ROWS = 10_000
#: Statement timeout for checking a partition. If it expires, the partition is retained until the next cleanup.
_CHECK_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class RetentionHolder:
    """The consumer and topic that require the longest ledger retention.

    Attributes:
        seconds: The effective retention.
        retention_seconds: The configured retention. It is shorter if the outbox still has older events.
        unseen_seconds: Time since the consumer was last active.
        since: The time since which it needs ledger rows.
    """

    consumer: str
    topic: str
    seconds: float
    retention_seconds: int
    unseen_seconds: float
    since: datetime


class Retention(ConsumerQueries):
    """The retention requirements that consumers register in ``consumer_retention``."""

    def register(
        self,
        connection: Connection,
        retention_seconds: int,
        oldest: Mapping[str, tuple[int | None, int]],
        has_on_dead: bool | None = None,
        schedules: Sequence[Schedule] = (),
        start_times: Mapping[str, int | None] | None = None,
        copied_topics: Sequence[str] = (),
    ) -> list[str]:
        """Record this consumer's retention requirements; see `needed_since`.

        A stream may hold events that the outbox has since dropped, if they were republished for a lagging group that
        caught up first. The previous bound is therefore kept for one to two margins from when this consumer, which may
        have been down, first sees it advance. Locks this consumer's rows in topic order. Uses the primary key.

        Args:
            oldest: For every subscribed topic, a lower bound (Unix time) on when redeliverable events were recorded,
                and the margin in seconds. A bound of None keeps the stored value.
            has_on_dead: Whether the consumer has that callback, which operators' commands cannot import.
            schedules: Its periodic jobs. Other schedules are marked as removed, and deleted once no release has
                advanced them for a day, unless only other workers read their queue. Their types are remembered.
            start_times: Stored with the topics that are new; see `start_times`.
            copied_topics: Those of its kept copies. Other copies miss events, so their state is deleted. A topic that
                only other workers read, as during a deployment, is exempt until they have missed five registrations.

        Returns:
            The topics that are new to this consumer.
        """
        statement = """
            WITH unsubscribed AS (
                DELETE FROM {consumer_retention} WHERE consumer = %(consumer)s AND topic <> ALL (%(topics)s::text[])
                AND seen_at < clock_timestamp() - make_interval(secs => retention_seconds)
            ), unscheduled AS (
                DELETE FROM {consumer_schedules} WHERE consumer = %(consumer)s AND type <> ALL (%(schedules)s::text[])
                AND checked_until < clock_timestamp() - interval '1 day'
                AND coalesce(topic, '') NOT IN (
                    SELECT topic FROM {consumer_retention} WHERE consumer = %(consumer)s
                    AND topic <> ALL (%(topics)s::text[]) AND seen_at > clock_timestamp() - interval '1 day')
            ), unkept AS (
                DELETE FROM {consumer_copies} WHERE consumer = %(consumer)s AND topic <> ALL (%(copied)s::text[])
                AND topic NOT IN (
                    SELECT topic FROM {consumer_retention} WHERE consumer = %(consumer)s
                    AND topic <> ALL (%(topics)s::text[]) AND seen_at > clock_timestamp() - interval '5 minutes')
            ), removed AS (
                UPDATE {consumer_schedules} SET definition = ''
                WHERE consumer = %(consumer)s AND type <> ALL (%(schedules)s::text[]) AND definition <> ''
                AND checked_until >= clock_timestamp() - interval '1 day'
            ), known (types) AS (
                SELECT coalesce(jsonb_object_agg(type, NULL::text), jsonb_build_object()) FROM (
                    SELECT type FROM {consumer_schedules} WHERE consumer = %(consumer)s
                    UNION SELECT jsonb_object_keys(schedules) FROM {consumer_retention} WHERE consumer = %(consumer)s
                ) AS found
            )
            INSERT INTO {consumer_retention} AS r
                (consumer, topic, retention_seconds, outbox_since, has_on_dead, start_time, schedules)
            SELECT %(consumer)s, topic, %(retention)s, to_timestamp(since), %(has_on_dead)s::boolean,
                   to_timestamp((%(start_times)s::jsonb ->> topic)::bigint / 1000.0),
                   (TABLE known) || coalesce(%(definitions)s::jsonb -> topic, jsonb_build_object())
            FROM unnest(%(topics)s::text[], %(since)s::bigint[]) AS found (topic, since) ORDER BY topic
            ON CONFLICT (consumer, topic) DO UPDATE SET
                retention_seconds = excluded.retention_seconds,
                has_on_dead = excluded.has_on_dead,
                schedules = r.schedules || excluded.schedules,  -- keeps the types of a concurrent registration
                seen_at = clock_timestamp(),
                (outbox_since, before_since, begun_at) = (
                    SELECT CASE WHEN elapsed THEN excluded.outbox_since
                                ELSE least(r.outbox_since, excluded.outbox_since) END,
                           CASE WHEN elapsed THEN r.outbox_since ELSE r.before_since END,
                           CASE WHEN elapsed THEN clock_timestamp() ELSE r.begun_at END
                    FROM (SELECT excluded.outbox_since IS NOT NULL
                              AND r.begun_at < clock_timestamp()
                                  - make_interval(secs => (%(margins)s::jsonb ->> r.topic)::bigint)
                    ) AS period (elapsed)
                )
            RETURNING topic, xmax = 0  -- in an updated row, xmax is the transaction that locked it
        """
        definitions: dict[str, dict[str, str]] = {}
        for schedule in schedules:
            definitions.setdefault(schedule.topic, {})[schedule.type] = str(schedule.rule)
        rows = self._run(
            connection,
            statement,
            {
                "consumer": self.consumer,
                "retention": retention_seconds,
                "has_on_dead": has_on_dead,
                "schedules": [schedule.type for schedule in schedules],
                "definitions": json.dumps(definitions, ensure_ascii=False),  # SQL_ASCII rejects escapes
                "copied": list(copied_topics),
                "start_times": json.dumps(start_times or {}),
                "topics": list(oldest),
                "since": [since for since, _ in oldest.values()],
                "margins": json.dumps({topic: margin for topic, (_, margin) in oldest.items()}),
            },
        )
        return [topic for topic, new in rows if new]

    def start_times(self, connection: Connection) -> dict[str, int]:
        """Return when the consumer first read each topic with ``start="latest"``, in Unix milliseconds."""
        starts = self.registered_starts(connection)
        return {topic: start_ms for topic, start_ms in starts.items() if start_ms is not None}

    def registered_starts(self, connection: Connection) -> dict[str, int | None]:
        """Like `start_times`, but with None for the consumer's other topics. Uses the primary key."""
        statement = """
            SELECT topic, (extract(epoch FROM start_time) * 1000)::bigint FROM {consumer_retention} WHERE consumer = %s
        """
        return dict(self._run(connection, statement, (self.consumer,)).fetchall())

    def deregister(self, connection: Connection, unseen_seconds: float) -> tuple[int, float | None]:
        """Deregister this consumer unless it was active within `unseen_seconds`. Uses the primary key.

        A clone that has never run has the old consumer's ``seen_at``, which does not count.

        Returns:
            The number of consumer_retention rows deleted and, if any remain, the seconds since it was active.
        """
        delete = """
            WITH active AS (
                SELECT FROM {consumer_retention} WHERE consumer = %(consumer)s
                AND seen_at >= clock_timestamp() - make_interval(secs => %(unseen)s)
                AND (seen_at < cloned_at) IS NOT TRUE
            ), unkept AS (
                DELETE FROM {consumer_copies} WHERE consumer = %(consumer)s AND NOT EXISTS (TABLE active)
            )
            DELETE FROM {consumer_retention} WHERE consumer = %(consumer)s AND NOT EXISTS (TABLE active)
        """
        last_active = """
            SELECT extract(epoch FROM clock_timestamp() - max(seen_at))::float8
            FROM {consumer_retention} WHERE consumer = %s
        """
        deleted = self._run(connection, delete, {"consumer": self.consumer, "unseen": unseen_seconds}).rowcount
        [(seconds,)] = self._run(connection, last_active, (self.consumer,))
        return deleted, seconds

    def needed_since(self, connection: Connection, margin_seconds: int) -> datetime:
        """Return the time before which ledger rows may be purged.

        It covers every consumer in the schema: its configured retention, and the events that its outbox has or recently
        had, plus the margin for clock skew. An inactive consumer's last requirement still applies. Reads one row per
        consumer and topic; this consumer's rows must exist.
        """
        holder = self.holder(connection, margin_seconds)
        assert holder is not None
        return holder.since

    def holder(self, connection: Connection, margin_seconds: int) -> RetentionHolder | None:
        """Return the consumer that determines `needed_since`, or None if none is registered."""
        statement = """
            SELECT consumer, topic, extract(epoch FROM clock_timestamp() - since)::float8, retention_seconds,
                   extract(epoch FROM clock_timestamp() - seen_at)::float8, since
            FROM {consumer_retention},
                 least(clock_timestamp() - make_interval(secs => retention_seconds),
                       least(outbox_since, before_since) - make_interval(secs => %(margin)s)) AS since
            ORDER BY since LIMIT 1
        """
        row = self._run(connection, statement, {"margin": margin_seconds}, binary=True).fetchone()
        if row is None:
            return None
        return RetentionHolder(*row)


class LedgerPartitions:
    """The partitions of ``processed_messages``, which all consumers in a schema share."""

    def __init__(self, schema: str) -> None:
        self.schema = schema
        self.table = Partitions(schema, "processed_messages", "event_id", _timestamp_ms, _first_id)
        self._retained: dict[str, datetime] = {}  # old partitions, with a processed_at that prevents dropping them
        self._late: dict[str, str | None] = {}  # during `drop_expired`: each partition's unexpired rows, as JSON

    def create(self, connection: Connection, days: int, ahead: int) -> int:
        """Create current and future ledger partitions of `days` days of UUIDv7 IDs, and return how many.

        See `outbox.postgres.partitions.Partitions.create`.

        Args:
            connection: In autocommit mode.
        """
        now = _now_ms(connection)
        width = days * _DAY_MS
        present = self.table.present(connection)
        low = max([now - now % width, *(partition.high for partition in present if partition.low <= now)])
        return self.table.create(connection, low, now + ahead * width, width, busy=now)

    def seconds_ahead(self, connection: Connection) -> float:
        """Return the seconds of contiguous partition coverage from now; 0 if the present is not covered."""
        now = _now_ms(connection)
        return (covered_until(self.table.present(connection), now) - now) / 1000

    def drop_expired(self, connection: Connection, before: datetime) -> str | None:
        """Drop the oldest expired managed partition, which holds rows of all consumers, and return its name.

        A partition is expired if its UUIDv7 range precedes `before`, none of its events is waiting, and few rows were
        processed later (delayed jobs have old IDs). Those rows move to the default partition. See
        `outbox.postgres.partitions.Partitions.drop_oldest`.

        The search for later rows uses processed_messages_time and reads the pages not yet summarized. After one second
        it is deferred to a later call. An excess is cached to avoid repeating the search.

        Args:
            connection: In autocommit mode.
        """
        try:
            return self.table.drop_oldest(
                connection,
                lambda partition: self._is_expired(connection, partition, before),
                lambda partition: self._reinsert_retained(connection, partition, before),
            )
        finally:
            self._late.clear()

    def _reinsert_retained(self, connection: Connection, partition: Partition, before: datetime) -> sql.Composed | None:
        """Return an INSERT of the rows that are unexpired, cancelled, or finished with a remaining dead letter.

        Scans the partition and dead_letters_event. The search needs no lock: a later change to a row sets processed_at,
        which prevents the drop.
        """
        search = """
            SELECT json_agg(p)::text FROM {processed_messages} p
            WHERE p.event_id >= %(low)s::uuid AND p.event_id < %(high)s::uuid AND processed_at < %(before)s
                AND (outcome = 'cancelled' OR outcome <> 'dead' AND (consumer, event_id) IN (
                    SELECT consumer, event_id FROM {dead_letters}
                    WHERE event_id >= %(low)s::uuid AND event_id < %(high)s::uuid))
        """
        bounds = {"low": _first_id(partition.low), "high": _first_id(partition.high), "before": before}
        [(expired,)] = execute(connection, qualify(self.schema, search), bounds)
        table = sql.Identifier(self.schema, "processed_messages")
        select = sql.SQL("SELECT * FROM json_populate_recordset(NULL::{}, {})")
        selects = [select.format(table, rows) for rows in (expired, self._late[partition.name]) if rows]
        if not selects:
            return None
        return sql.SQL("INSERT INTO {} {}").format(table, sql.SQL(" UNION ALL ").join(selects))

    def _is_expired(self, connection: Connection, partition: Partition, before: datetime) -> bool:
        """Check a partition. The second check, under the lock, also requires that the unexpired rows are unchanged."""
        if partition.high > before.timestamp() * 1000:
            return False
        if partition.name in self._retained and self._retained[partition.name] >= before:
            return False
        statement = """
            SELECT count(*), min(processed_at), json_agg(p ORDER BY consumer, event_id)::text
            FROM (SELECT * FROM {partition} WHERE processed_at >= %s LIMIT %s) p
        """
        late = qualify_with_partition(self.schema, statement, sql.Identifier(partition.schema, partition.name))
        waiting = "SELECT FROM {message_failures} WHERE event_id >= %s::uuid AND event_id < %s::uuid LIMIT 1"
        try:
            with isolation.transaction(connection):
                connection.execute(f"SET LOCAL statement_timeout = {milliseconds(_CHECK_SECONDS)}")
                connection.execute("SET LOCAL enable_seqscan = off")
                bounds = (_first_id(partition.low), _first_id(partition.high))
                if execute(connection, qualify(self.schema, waiting), bounds).fetchone() is not None:
                    return False
                [(count, oldest, rows)] = execute(connection, late, (before, _MAX_LATE_ROWS + 1), binary=True)
        except psycopg.errors.QueryCanceled:
            return False
        if count > _MAX_LATE_ROWS:
            self._retained[partition.name] = oldest
            return False
        return bool(self._late.setdefault(partition.name, rows) == rows)


class RowCleanup(ConsumerQueries):
    """Deletes the expired rows that dropping a partition does not remove."""

    def __init__(self, consumer: str, partitions: LedgerPartitions) -> None:
        super().__init__(consumer, partitions.schema)
        self._partitions = partitions.table
        self._page = 0  # the entity_versions page where cleanup resumes

    def delete_expired(self, connection: Connection, before: datetime, limit: int) -> int:
        """Delete up to `limit` each of the ledger rows, versions and failure history older than `before`.

        Covers all consumers and locks only the deleted rows. Ledger rows come from scans of the default partition (old
        or non-UUIDv7 IDs) and of small partitions, excluding waiting events, cancelled jobs and finished events that
        still have a dead letter. entity_versions can be large and has no index on age, so each call scans the next
        range of pages.

        `Order.NEXT` versions are never deleted, because the next event would see a gap. A version also remains while
        its key has dead letters or waiting events, so that an older event cannot overwrite a newer one.
        """
        steps = self._delete_processed, self._delete_versions, self._delete_history
        return sum(delete(connection, before, limit) for delete in steps)

    def _delete_history(self, connection: Connection, before: datetime, limit: int) -> int:
        statement = f"""
            DELETE FROM {{failure_history}} WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM {{failure_history}} history
                WHERE acted_at < %s AND NOT EXISTS (SELECT FROM {{consumer_copies}} copy WHERE {AWAITS_RESYNC})
                ORDER BY acted_at LIMIT %s FOR UPDATE SKIP LOCKED))
        """
        return self._run(connection, statement, (before, limit)).rowcount

    def _delete_processed(self, connection: Connection, before: datetime, limit: int) -> int:
        # A plain DELETE would find nothing in a partition that row-level security hides, instead of failing.
        statement = """
            WITH deleted AS (
                DELETE FROM {partition} WHERE {scope} AND ctid = ANY (ARRAY(
                    SELECT ctid FROM {partition} p WHERE processed_at < %s AND outcome NOT IN ('waiting', 'cancelled')
                    AND {scope}
                    AND NOT EXISTS (
                        SELECT FROM {message_failures} f WHERE f.consumer = p.consumer AND f.event_id = p.event_id)
                    AND NOT EXISTS (
                        SELECT FROM {dead_letters} d
                        WHERE d.consumer = p.consumer AND d.event_id = p.event_id AND p.outcome <> 'dead')
                    LIMIT %s FOR UPDATE SKIP LOCKED))
                RETURNING 1
            )
            SELECT count(*) FROM deleted
        """
        deleted = 0
        for table, scope in self._scopes(connection, before):
            query = qualify_with_partition(self.schema, statement.replace("{scope}", scope.as_string(None)), table)
            [(count,)] = execute(connection, query, (before, limit - deleted))
            deleted += count
        return deleted

    def _scopes(self, connection: Connection, before: datetime) -> Iterator[tuple[sql.Identifier, sql.Composable]]:
        """Yield a table and a condition for each partition to delete from. A ctid is unique only within a partition.

        Small partitions are reached through the parent, which needs no privileges on them and is unaffected by a
        concurrent drop. As in a drop, the IDs must also precede `before`.
        """
        default = self._partitions.default(connection)
        if default:
            yield default, sql.SQL("true")
        parent = sql.Identifier(self.schema, "processed_messages")
        before_ms = int(before.timestamp() * 1000)
        if_small = "SELECT found::oid FROM to_regclass(%s) AS found WHERE pg_relation_size(found) <= %s"
        scope = sql.SQL("tableoid = {} AND event_id >= {} AND event_id < {}")
        for partition in self._partitions.present(connection):
            if not partition.ours or partition.low >= before_ms:
                continue
            name = sql.Identifier(partition.schema, partition.name).as_string(connection)
            small = execute(connection, if_small, (name, _SMALL_PARTITION_BYTES)).fetchone()
            if small:
                (oid,) = small
                end_ms = min(partition.high, before_ms)
                yield parent, scope.format(oid, _first_id(partition.low), _first_id(end_ms))

    def _delete_versions(self, connection: Connection, before: datetime, limit: int) -> int:
        count_pages = "SELECT pg_relation_size(%s::regclass) / current_setting('block_size')::int"
        statement = """
            DELETE FROM {entity_versions} WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM {entity_versions} v
                WHERE updated_at < %(before)s AND (type <> '' OR version IS NULL)
                    AND ctid >= %(first)s::tid AND ctid < %(end)s::tid
                    AND NOT EXISTS (SELECT FROM {dead_letters} d WHERE d.consumer = v.consumer AND d.key = v.key)
                    AND NOT EXISTS (SELECT FROM {message_failures} f WHERE f.consumer = v.consumer AND f.key = v.key)
                LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
        """
        [(pages,)] = execute(connection, count_pages, (qualify(self.schema, "{entity_versions}"),))
        first = self._page
        if first >= pages:
            first = 0
        end = first + _PAGES_PER_SCAN
        parameters = {"before": before, "first": f"({first},0)", "end": f"({end},0)", "limit": limit}
        deleted = self._run(connection, statement, parameters).rowcount
        if deleted < limit:
            self._page = end
        return deleted

    def delete_dead_letters(self, connection: Connection, before: datetime, days: int, limit: int) -> int:
        """Delete up to `limit` of this consumer's dead letters that are older than both `days` and `before`.

        `before` ensures that none expires before its ledger row (see `Retention.needed_since`). Scans
        dead_letters_time, and skips locked rows. A kept copy of their topics is filled again, as after `refill_copy`.
        """
        statement = f"""
            WITH expired AS (
                DELETE FROM {{dead_letters}} WHERE id = ANY (ARRAY(
                    SELECT id FROM {{dead_letters}}
                    WHERE consumer = %s AND created_at < least(%s, clock_timestamp() - make_interval(days => %s))
                    ORDER BY created_at LIMIT %s FOR UPDATE SKIP LOCKED))
                RETURNING consumer, topic, reason
            ), refilled AS (
                UPDATE {{consumer_copies}} SET complete = ARRAY[]::text[]
                WHERE (consumer, topic) IN (SELECT consumer, topic FROM expired WHERE {_IS_CHANGE})
            )
            SELECT count(*) FROM expired
        """
        [(deleted,)] = self._run(connection, statement, (self.consumer, before, days, limit))
        return int(deleted)


def _now_ms(connection: Connection) -> int:
    """Milliseconds since 1970 by the database's clock."""
    [row] = execute(connection, "SELECT floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint")
    return int(row[0])


def _timestamp_ms(event_id: str) -> int:
    """Return the first 48 bits of a UUID: the UUIDv7 timestamp."""
    return uuid.UUID(event_id).int >> 80


def _first_id(milliseconds: int) -> str:
    """The smallest UUID whose first 48 bits are this instant, as in a UUIDv7 (RFC 9562, section 5.7)."""
    return str(uuid.UUID(int=milliseconds << 80))
