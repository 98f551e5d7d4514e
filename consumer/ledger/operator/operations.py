"""SQL for operator queries on dead letters and waiting events.

Invariant: these queries take no row locks. Statements that change rows are in `consumer.ledger.operator.actions` and
`consumer.ledger.operator.waiting_actions`.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import uuid
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Literal, LiteralString, NamedTuple, cast

from consumer.ledger.operator.actions import TOPIC, OperatorActions
from consumer.ledger.operator.selection import (
    ERROR,
    IS_BLOCKED,
    PLACE,
    BlockedKey,
    ErrorGroup,
    FailedMessage,
    Parameters,
    Selection,
    where_clause,
)
from consumer.ledger.operator.stored_context import CONTEXT_FIELDS, read_context
from consumer.ledger.operator.waiting_actions import WaitingActions
from consumer.ledger.session import read_only_snapshot
from consumer.ledger.statements import Connection, ConsumerQueries, qualify, uuid_array
from outbox.envelope import QUEUE_PREFIX
from outbox.text.counts import LowerBound

#: A replaced unique call keeps its row only for monitoring; see `consumer.ledger.admission`. Only a job can be
#: replaced, so an event's row needs no lookup in the ledger.
_IS_NOT_REPLACED: LiteralString = """(NOT starts_with(topic, 'queue/') OR (
    SELECT outcome FROM {processed_messages} p
    WHERE p.consumer = message_failures.consumer AND p.event_id = message_failures.event_id
) IS DISTINCT FROM 'stale')"""
#: Parked events that `Operations.blocked_keys` reads.
_COUNTED_ROWS = 200_000
_DEAD_COLUMNS = f"""
    id, event_id, {TOPIC} AS topic, type, key, version, reason, error_class, error, attempts, first_failed_at,
    created_at, stream, stream_id, cut, NULL::timestamptz, NULL::timestamptz, causes
"""
_WAITING_COLUMNS = """
    id, event_id, topic, type, key, version, reason, error_class, error, attempts, first_failed_at, last_failed_at,
    stream, stream_id, false, next_attempt_at, give_up_at, causes
"""


class _Source(NamedTuple):
    """The SQL that differs between dead letters and waiting events. `columns` are those of `FailedMessage`."""

    table: str
    columns: str
    topic: LiteralString
    failed_at: LiteralString


_DEAD = _Source(table="{dead_letters}", columns=_DEAD_COLUMNS, topic=TOPIC, failed_at="created_at")
_WAITING = _Source(table="{message_failures}", columns=_WAITING_COLUMNS, topic="topic", failed_at="last_failed_at")


class _ParkedKey(NamedTuple):
    """A `BlockedKey` whose blocker is known only by its event ID (`Order.KEY`) or its version (`Order.NEXT`)."""

    topic: str
    key: str
    behind: int
    is_lower_bound: bool
    lowest: int
    event_id: uuid.UUID | None
    version: int | None


class Operations(ConsumerQueries):
    """Operator queries on one consumer's dead letters and waiting events.

    Attributes:
        actions: The statements that requeue, discard and cancel.
        waiting_actions: The statements that retry and give up.
    """

    def __init__(self, consumer: str, schema: str = "public") -> None:
        super().__init__(consumer, schema)
        self.actions = OperatorActions(consumer, schema)
        self.waiting_actions = WaitingActions(consumer, schema)

    def now(self, connection: Connection) -> datetime:
        """Return the database's current time."""
        [row] = connection.execute("SELECT clock_timestamp()", binary=True)
        return cast(datetime, row[0])

    def registered_consumers(self, connection: Connection) -> list[str]:
        """Return the registered consumers. Reads a small table with one row per consumer and topic."""
        statement = "SELECT DISTINCT consumer FROM {consumer_retention} ORDER BY consumer"
        return [consumer for (consumer,) in self._run(connection, statement)]

    def reads_queues(self, connection: Connection) -> bool:
        """Return whether the consumer is registered for queues, and so has jobs instead of events."""
        statement = "SELECT FROM {consumer_retention} WHERE consumer = %s AND starts_with(topic, %s) LIMIT 1"
        return self._run(connection, statement, (self.consumer, QUEUE_PREFIX)).fetchone() is not None

    def dead_letters(self, connection: Connection, selection: Selection) -> Iterator[FailedMessage]:
        """Stream dead letters by number. Requires a transaction. Scans dead_letters_pkey or sorts index matches."""
        columns = f"{_DEAD_COLUMNS}, {CONTEXT_FIELDS}"
        for row in self._stream(connection, columns, *self._rows(selection, waiting=False), 1000):
            yield _dead_letter(row)

    def dead_letters_with_fields(
        self, connection: Connection, selection: Selection
    ) -> Iterator[tuple[FailedMessage, list[bytes]]]:
        """Like `dead_letters`, with alternating raw field names and values. Fetches are small: rows may be large."""
        columns = f"{_DEAD_COLUMNS}, traceback, {CONTEXT_FIELDS}, fields"
        for *row, fields in self._stream(connection, columns, *self._rows(selection, waiting=False), 10):
            yield _dead_letter(row), fields

    def waiting(self, connection: Connection, selection: Selection) -> Iterator[FailedMessage]:
        """Like `dead_letters`, for waiting events."""
        for row in self._stream(connection, _WAITING_COLUMNS, *self._rows(selection, waiting=True), 1000):
            yield FailedMessage(*row)

    def waiting_with_fields(
        self, connection: Connection, selection: Selection
    ) -> Iterator[tuple[FailedMessage, list[bytes]]]:
        """Like `dead_letters_with_fields`, for waiting events."""
        columns = f"{_WAITING_COLUMNS}, traceback, fields"
        for *row, fields in self._stream(connection, columns, *self._rows(selection, waiting=True), 10):
            yield FailedMessage(*row), fields

    def _rows(self, selection: Selection, *, waiting: bool, for_action: bool = False) -> tuple[str, Parameters]:
        """Return the clauses from FROM to LIMIT that yield the selected rows, and their parameters."""
        source = _WAITING if waiting else _DEAD
        where, parameters = where_clause(self.consumer, selection, source.topic, source.failed_at)
        if waiting and for_action and not (selection.numbers or selection.events):
            where += f" AND {_IS_NOT_REPLACED}"
        clauses = f"FROM {source.table} {where}"
        if selection.limit is not None:
            clauses += " ORDER BY id LIMIT %(limit)s"
        return clauses, parameters

    def _stream(
        self, connection: Connection, columns: str, rows: str, parameters: Parameters, fetch_rows: int
    ) -> Iterator[tuple[Any, ...]]:
        statement = f"SELECT * FROM (SELECT {columns} {rows}) selected ORDER BY id"
        yield from self._iterate(connection, "failed_messages", statement, parameters, fetch_rows)

    def numbers(
        self, connection: Connection, selection: Selection, by_version: bool, *, waiting: bool = False
    ) -> Iterator[tuple[int, bool]]:
        """Stream row numbers, and whether each is first for its key. Requires a transaction.

        Args:
            by_version: Sort each key by version. Otherwise sort by number and mark none as first.
            waiting: Select waiting events instead of dead letters.
        """
        rows, parameters = self._rows(selection, waiting=waiting, for_action=True)
        if by_version:
            is_first = (
                "key IS NULL OR version IS NULL OR 1 = row_number() OVER (PARTITION BY topic, key ORDER BY version, id)"
            )
            order = "topic, key, version, id"
        else:
            is_first = "false"
            order = "id"
        # A cursor is planned for its first rows. Without OFFSET, it can scan the primary key to avoid the sort.
        statement = f"""
            SELECT id, {is_first} FROM (SELECT id, {TOPIC} AS topic, key, version {rows} OFFSET 0) selected
            ORDER BY {order}
        """
        yield from self._iterate(connection, "numbers", statement, parameters)

    def kinds(
        self, connection: Connection, selection: Selection, max_kinds: int, *, waiting: bool = False
    ) -> list[tuple[str, str | None, int]]:
        """Return up to `max_kinds` (reason, type, count) tuples of the rows of `numbers`, most frequent first."""
        rows, parameters = self._rows(selection, waiting=waiting, for_action=True)
        statement = f"""
            SELECT reason, type, count(*) FROM (SELECT reason, type {rows}) selected
            GROUP BY reason, type ORDER BY 3 DESC, 1, 2 LIMIT %(max_kinds)s
        """
        return self._run(connection, statement, parameters | {"max_kinds": max_kinds}).fetchall()

    def error_groups(self, connection: Connection, selection: Selection, *, waiting: bool = False) -> list[ErrorGroup]:
        """Group dead letters or waiting events by error class and place, largest group first. Reads every match."""
        rows, parameters = self._rows(selection, waiting=waiting)
        source = _WAITING if waiting else _DEAD
        # The inner grouping lets PLACE run once per distinct ending, instead of once per row.
        statement = f"""
            SELECT {ERROR}, {PLACE}, sum(members)::bigint, min(error), max(failed_at), max(newest) FROM (
                SELECT reason, error_class, count(*) AS members, min(error COLLATE "C") AS error,
                       max(failed_at) AS failed_at, max(id) AS newest
                FROM (SELECT id, reason, error_class, error, {source.failed_at} AS failed_at {rows}) AS selected
                GROUP BY reason, error_class, split_part(selected.error, ' (', -1)
            ) AS endings GROUP BY 1, 2 ORDER BY 3 DESC, 1, 2
        """
        with connection.transaction():
            # The planner expects one group per distinct message, and would sort the messages on disk.
            connection.execute("SELECT set_config('enable_sort', 'off', true), set_config('jit', 'off', true)")
            return [ErrorGroup(*row) for row in self._run(connection, statement, parameters, binary=True)]

    def blocked_keys(self, connection: Connection, limit: int, after: Sequence[int | str] = ()) -> list[BlockedKey]:
        """Return up to `limit` keys that have parked events, those with the most first.

        Counts at most `_COUNTED_ROWS` parked events. Omits a key whose next event only waits for a worker.

        Args:
            connection: In autocommit mode.
            after: The count, topic and name of the key to continue from, which need not be blocked any more.
        """
        follows = "(-behind, topic, key) > (-%(behind)s::bigint, %(topic)s, %(key)s)" if after else "true"
        statement = f"""
            SELECT topic, key, behind, is_cut, lowest[2], head.event_id, missing.version FROM (
                SELECT topic, key, reason, count(*) AS behind, min(ARRAY[version, id]) AS lowest,
                       sum(count(*)) OVER () >= %(rows)s AS is_cut FROM (
                    SELECT id, topic, key, reason, version FROM {{message_failures}}
                    WHERE consumer = %(consumer)s AND {IS_BLOCKED} LIMIT %(rows)s
                ) AS events GROUP BY topic, key, reason ORDER BY 4 DESC, 1, 2
            ) AS parked LEFT JOIN LATERAL (
                SELECT event_id FROM {{consumer_key_backlog}} b
                WHERE parked.reason = 'key_blocked' AND consumer = %(consumer)s
                    AND b.topic = parked.topic AND b.key = parked.key
                ORDER BY position LIMIT 1
            ) AS head ON true LEFT JOIN LATERAL (
                SELECT coalesce(max(version), 0) + 1 AS version FROM {{entity_versions}} v
                WHERE consumer = %(consumer)s AND v.topic = parked.topic AND type = '' AND v.key = parked.key
            ) AS missing ON parked.reason = 'gap'
            WHERE {follows} AND (missing.version < lowest[1]
                OR (SELECT reason <> 'key_blocked' FROM {{message_failures}}
                    WHERE consumer = %(consumer)s AND event_id = head.event_id)
                OR (SELECT true FROM {{dead_letters}}
                    WHERE consumer = %(consumer)s AND event_id = head.event_id LIMIT 1))
            ORDER BY behind DESC, topic, key LIMIT %(limit)s
        """
        parameters = {"consumer": self.consumer, "rows": _COUNTED_ROWS, "limit": limit}
        parameters.update(zip(("behind", "topic", "key"), after, strict=False))
        with read_only_snapshot(connection):
            keys = [_ParkedKey(*row) for row in self._run(connection, statement, parameters)]
            waiting = self._blockers(connection, keys, _WAITING)
            dead = self._blockers(connection, keys, _DEAD)
        return [_blocked_key(parked, waiting, dead) for parked in keys]

    def _blockers(
        self, connection: Connection, keys: Sequence[_ParkedKey], source: _Source
    ) -> dict[object, FailedMessage]:
        """Return the rows that may block `keys`, both by event ID and by (topic, key, version)."""
        select = f"""
            SELECT {source.columns} FROM {source.table}
            WHERE consumer = %(consumer)s AND reason NOT IN ('lost', 'lost_applied')
        """
        statement = f"""
            {select} AND event_id = ANY (%(events)s::uuid[]) UNION ALL
            {select} AND key = ANY (%(keys)s::text[])
                AND (key, version) IN (SELECT * FROM unnest(%(keys)s::text[], %(versions)s::bigint[]))
        """
        parameters = {
            "consumer": self.consumer,
            "events": uuid_array(parked.event_id for parked in keys if parked.event_id),
            "keys": [parked.key for parked in keys if parked.version],
            "versions": [parked.version for parked in keys if parked.version],
        }
        rows = [FailedMessage(*row) for row in self._run(connection, statement, parameters, binary=True)]
        return {name: row for row in rows for name in (row.event_id, (row.topic, row.key, row.version))}

    def count_blocked(self, connection: Connection, selection: Selection) -> int:
        """Count the later events of these dead letters' keys that are parked on a version gap."""
        rows, parameters = self._rows(selection, waiting=False)
        statement = f"""
            SELECT count(*) FROM {{message_failures}} w WHERE consumer = %(consumer)s AND reason = 'gap' AND EXISTS (
                SELECT FROM (SELECT {TOPIC} AS topic, key, version {rows}) d
                WHERE d.topic = w.topic AND d.key = w.key AND d.version < w.version)
        """
        [(count,)] = self._run(connection, statement, parameters)
        return int(count)

    def totals(self, connection: Connection) -> list[tuple[str, str, int, float, float | None]]:
        """Summarize waiting events and dead letters by reason. Reads the consumer's rows in both tables.

        Each row has ``waiting`` or ``dead``, the reason, the count, the seconds since the earliest first failure (or
        dead-lettering), and the longest time overdue in seconds.
        """
        statement = """
            SELECT 'waiting', reason, count(*), extract(epoch FROM clock_timestamp() - min(first_failed_at))::float8,
                   greatest(0, extract(epoch FROM clock_timestamp() - min(next_attempt_at)))::float8
            FROM {message_failures} WHERE consumer = %(consumer)s GROUP BY reason
            UNION ALL
            SELECT 'dead', reason, count(*), extract(epoch FROM clock_timestamp() - min(created_at))::float8, NULL
            FROM {dead_letters} WHERE consumer = %(consumer)s GROUP BY reason
            ORDER BY 1 DESC, 2
        """
        return self._run(connection, statement, {"consumer": self.consumer}).fetchall()


def _dead_letter(row: Sequence[Any]) -> FailedMessage:
    """Convert a row whose last column is `CONTEXT_FIELDS`."""
    *columns, context_fields = row
    return replace(FailedMessage(*columns), context=read_context(context_fields))


def _blocked_key(
    parked: _ParkedKey, waiting: dict[object, FailedMessage], dead: dict[object, FailedMessage]
) -> BlockedKey:
    """Find a key's blocker among the results of `Operations._blockers`."""
    awaited = parked.event_id or (parked.topic, parked.key, parked.version)
    state: Literal["waiting", "dead", "missing"]
    if awaited in waiting:
        state = "waiting"
    elif awaited in dead:
        state = "dead"
    else:
        state = "missing"
    behind = parked.behind
    if parked.is_lower_bound:
        behind = LowerBound(behind)
    return BlockedKey(
        topic=parked.topic,
        key=parked.key,
        behind=behind,
        version=parked.version,
        state=state,
        blocker=waiting.get(awaited) or dead.get(awaited),
        lowest=parked.lowest,
    )


def registered_queues(connection: Connection, schema: str) -> list[tuple[str, str]]:
    """Return (consumer, topic) for each registered queue, least recently active first. Reads a small table."""
    statement = "SELECT consumer, topic FROM {consumer_retention} WHERE starts_with(topic, %s) ORDER BY seen_at, 1, 2"
    return connection.execute(qualify(schema, statement), (QUEUE_PREFIX,)).fetchall()
