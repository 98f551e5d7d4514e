"""SQL for ``message_failures``: scheduled retries and parked events.

Invariants:

* An event waiting for a retry, a handler or an earlier version has a ``message_failures`` row and a ``waiting`` ledger
  row, written atomically; Redis is then no longer needed. The transaction that resolves it locks the former row, which
  other workers skip, and changes both.
* A worker resolves a row only while the row carries its lease token.
"""

from __future__ import annotations

import uuid
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import groupby
from typing import Any

import msgspec

from consumer.ledger.encodings import escape_for
from consumer.ledger.entries import entry_id, flatten_fields, priority, size
from consumer.ledger.schedule_runs import CONFIRM_RUNS, RUNS
from consumer.ledger.statements import (
    LOCK_TIMEOUT_SECONDS,
    PAYLOAD,
    Connection,
    ConsumerQueries,
    milliseconds,
    with_lock_timeout,
)
from outbox.envelope import Envelope
from outbox.transport import Delivery, topic_of

#: Approximate limit on the uncompressed size of the events in one lease. At least one event is leased.
LEASED_BYTES = 16 << 20
#: Limit on the size of the events in one statement. Each connection copies them several times to send it.
PARKED_BYTES = 256 << 10
#: The ``error_class`` of an event that its handler postponed.
POSTPONED = "RetryLater"
#: The ``error_class`` of an event that is parked as ``no_handler`` until a worker can read its payload.
UNREADABLE = "PayloadMismatch"
#: Interval at which a worker that rejected such a payload checks that the workers which may read it still run.
_RECHECK_SECONDS = 20.0
#: Bounds the cost of counting the retries, because the number of postponed events has no limit.
_UNCOUNTED_ROWS = 100_000
_NO_LEASE = uuid.UUID(int=0)
#: The priority that each of 16 consecutive leased events prefers, as in queue_claim.lua: 1 is high, 2 normal and 3 low.
#: If it has no due event, the nearest priority is taken.
_ROTATION = (1, 2, 1, 1, 1, 2, 1, 1, 1, 2, 1, 1, 1, 2, 1, 3)
#: The time at which a `ScheduledRetry` is due.
_DUE_AT = """coalesce(
    to_timestamp(floor((date_part('epoch', clock_timestamp()) + %(seconds)s) / %(step)s::float8) * %(step)s::float8),
    clock_timestamp() + make_interval(secs => %(seconds)s))"""


@dataclass(slots=True)
class LeasedRetry(Delivery):
    """An event leased from ``message_failures``. It is no longer pending in Redis.

    Attributes:
        id: The row ID.
        lease: The token that distinguishes this lease from other workers' leases.
        reason: ``failed`` (a retry), ``no_handler``, ``no_order``, ``gap`` (earlier versions are missing),
            ``key_blocked`` or ``scheduled`` (a periodic job's first attempt).
        attempts: Failures that count towards the retry limit.
        tries: All failures.
        starts: Starts since the last recorded outcome, including this one.
        expired: Its parking deadline has passed.
        past_gap: An operator lets it be applied although earlier versions are missing or, under `Order.LATEST`,
            although its version was reused.
        first_failed_at: When it first failed or was parked.
        dead_letter: Set if the event is dead and only awaits the `on_dead` callback.
        lease_seconds: The duration for which it was leased.
        read_ahead_of: Its topic and key, if its row stays parked until the preceding event of that key is finished.
        previous_lease: The token of an expired lease that this one has replaced, if `starts` is above 1.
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
    dead_letter: str | None = None
    lease_seconds: float = 0.0
    read_ahead_of: tuple[str, str] | None = None
    previous_lease: uuid.UUID | None = None


@dataclass(frozen=True, slots=True)
class ScheduledRetry:
    """An event to schedule for retry or to park.

    Attributes:
        delivery: The original delivery.
        event: The decoded event; None for a requeued entry that is still undecodable.
        reason: See `LeasedRetry`.
        seconds: The retry delay or, for a parked event, the time until it is dead-lettered. None for no deadline.
        attempts, tries, starts: The new counter values.
        error_class, error, causes, traceback: The handler's exception. For a parked event, `error` may hold advice.
            With `UNREADABLE`, each of the `causes` is a `rejection`.
        dead_letter: See `LeasedRetry`.
        step_seconds: If set, the time of the retry is rounded down to a multiple of this.
    """

    delivery: Delivery
    event: Envelope | None
    reason: str
    seconds: float | None
    attempts: int = 0
    tries: int = 0
    starts: int = 0
    error_class: str | None = None
    error: str | None = None
    causes: list[str] | None = None
    traceback: str | None = None
    dead_letter: str | None = None
    step_seconds: float | None = None


class Retries(ConsumerQueries):
    """The scheduled retries and parked events of one consumer.

    An instance remembers its place in the rotation of priorities, so a worker must lease through the same one.
    """

    def __init__(self, consumer: str, schema: str = "public") -> None:
        super().__init__(consumer, schema)
        self._rotation = deque(_ROTATION)

    def lease(
        self,
        connection: Connection,
        seconds: float,
        limit: int,
        suspects: bool = True,
        token: uuid.UUID | None = None,
        except_topics: Sequence[str] = (),
    ) -> tuple[list[LeasedRetry], float | None]:
        """Lease up to `limit` due events for `seconds`, or fewer if they are large.

        Priorities rotate as in a queue; within one, the longest due event comes first. Scans message_failures_lease,
        skips locked rows, and locks up to `limit` rows of each priority. A schedule's runs are leased one at a time;
        see `consumer.ledger.schedule_runs`.

        Args:
            connection: In autocommit mode.
            suspects: Include events that were started without a recorded outcome. They come first, one per lease.
            token: Add the events to this lease instead of a new one.
            except_topics: Paused topics. The scans pass over their rows.

        Returns:
            The events in the order to run them, and the seconds until the next one is due (None if there is none).
        """
        of_topics = "AND topic <> ALL (%(except_topics)s::text[])" if except_topics else ""
        statement = f"""
            WITH RECURSIVE runs AS MATERIALIZED ({RUNS}), due AS MATERIALIZED (
                SELECT rank, ARRAY(
                    SELECT id FROM {{message_failures}}
                    WHERE consumer COLLATE "C" = %(consumer)s AND (starts > 0)::integer = %(suspect)s
                        AND priority = name AND next_attempt_at <= now() {of_topics}
                        AND id NOT IN (SELECT id FROM runs WHERE NOT is_first)
                    -- Hiding the limit makes the planner prefer the index order, even if it expects few rows.
                    ORDER BY next_attempt_at, id LIMIT (SELECT %(limit)s) FOR UPDATE SKIP LOCKED) AS ids
                FROM (VALUES (1, 'high'), (2, 'normal'), (3, 'low')) AS priorities (rank, name)
            ), chosen (n, id, taken, bytes) AS (
                -- One row per step, so that only the leased rows are decompressed to learn their size.
                -- `taken` counts the chosen rows of each rank.
                SELECT 0, NULL::bigint, ARRAY[0, 0, 0], 0::bigint
                UNION ALL
                SELECT n + 1, head.id, taken[:rank - 1] || (taken[rank] + 1) || taken[rank + 1:], bytes + (
                    SELECT coalesce(sum(octet_length(part)), 0) FROM {{message_failures}}, unnest(fields) AS part
                    WHERE id = head.id)
                FROM chosen, LATERAL (
                    SELECT rank, ids[taken[rank] + 1] AS id FROM due WHERE taken[rank] < cardinality(ids)
                    ORDER BY abs(rank - (%(rotation)s::integer[])[n %% %(period)s + 1]), rank LIMIT 1) AS head
                WHERE n < %(limit)s AND bytes < %(bytes)s
            ), leased AS (
                UPDATE {{message_failures}}
                SET lease = %(token)s, starts = starts + 1, due_set_at = clock_timestamp(),
                    next_attempt_at = clock_timestamp() + make_interval(secs => %(seconds)s)
                WHERE id = ANY (ARRAY(SELECT id FROM chosen)) RETURNING *
            )
            SELECT stream, stream_id, fields, id, reason, attempts, tries, starts,
                   coalesce(give_up_at <= clock_timestamp(), false), past_gap, first_failed_at, dead_letter,
                   -- The subquery sees the row as it was before the update.
                   CASE WHEN starts > 1 THEN (SELECT lease FROM {{message_failures}} WHERE id = leased.id) END,
                   id IN (SELECT id FROM runs)
            FROM leased JOIN chosen USING (id) ORDER BY n
        """  # noqa: S608 - only a constant fragment is interpolated
        token = token or uuid.uuid4()
        values = {
            "consumer": self.consumer,
            "rotation": list(self._rotation),
            "period": len(self._rotation),
            "bytes": LEASED_BYTES,
            "except_topics": list(except_topics),
            "token": token,
            "seconds": seconds,
        }
        searches = [{"suspect": 0, "limit": limit}]
        if suspects:
            searches.insert(0, {"suspect": 1, "limit": 1})
        for search in searches:
            rows = self._run(connection, statement, values | search, binary=True).fetchall()
            if rows:
                self._rotation.rotate(-len(rows))
                leased = []
                run_ids = []
                for *columns, previous_lease, is_run in rows:
                    retry = leased_from_row(columns, token, seconds)
                    leased.append(replace(retry, previous_lease=previous_lease))
                    if is_run:
                        run_ids.append(retry.id)
                return self._confirm_runs(connection, leased, run_ids), 0.0
        next_due = f"""
            SELECT extract(epoch FROM min(next_attempt_at) - now())::float8 FROM {{message_failures}}
            WHERE consumer = %(consumer)s {of_topics} AND id NOT IN (SELECT id FROM ({RUNS}) AS runs WHERE NOT is_first)
        """  # noqa: S608 - only a constant fragment is interpolated
        [(due_seconds,)] = self._run(connection, next_due, values)
        return [], due_seconds

    def _confirm_runs(self, connection: Connection, leased: list[LeasedRetry], run_ids: list[int]) -> list[LeasedRetry]:
        """Release the runs whose schedules have another run in progress, and return the rest of `leased`."""
        if not run_ids:
            return leased
        confirmed = self._run(connection, CONFIRM_RUNS, {"consumer": self.consumer, "ids": run_ids})
        refused = set(run_ids) - {row_id for (row_id,) in confirmed}
        self.release(connection, [each for each in leased if each.id in refused])
        return [each for each in leased if each.id not in refused]

    def leased_by(self, connection: Connection, token: uuid.UUID) -> list[LeasedRetry]:
        """Return a lease's unfinished events. Scans the future entries of message_failures_due."""
        statement = """
            SELECT stream, stream_id, fields, id, reason, attempts, tries, starts,
                   coalesce(give_up_at <= clock_timestamp(), false), past_gap, first_failed_at, dead_letter
            FROM {message_failures} WHERE consumer = %s AND next_attempt_at > now() AND lease = %s ORDER BY id
        """
        rows = self._run(connection, statement, (self.consumer, token), binary=True)
        return [leased_from_row(row, token) for row in rows]

    def lock(
        self, connection: Connection, leased: Sequence[LeasedRetry], lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS
    ) -> set[int]:
        """Lock the rows that still belong to this lease and return their IDs. Uses the primary key."""
        statement = with_lock_timeout("""
            SELECT f.id FROM before, {message_failures} f WHERE f.id = ANY (%(ids)s::bigint[]) AND lease = %(lease)s
            ORDER BY f.id FOR UPDATE OF f
        """)
        parameters = {
            "ids": [row.id for row in leased],
            "lease": leased[0].lease,
            "lock_timeout": milliseconds(lock_timeout_seconds),
        }
        return {row_id for (row_id,) in self._run(connection, statement, parameters) if row_id}

    def schedule(self, connection: Connection, retries: Sequence[ScheduledRetry]) -> None:
        """Insert or update the message_failures rows of events whose ledger rows this transaction has written.

        An event that is parked again for the same reason keeps its deadline, unless that had passed.
        """
        insert = f"""
            INSERT INTO {{message_failures}} (
                consumer, stream, stream_id, topic, event_id, type, key, version, fields,
                reason, next_attempt_at, give_up_at, attempts, tries, starts, error_class, error, causes, traceback,
                dead_letter, priority)
            SELECT %(consumer)s, %(stream)s, %(receipt)s, %(topic)s, %(event_id)s::uuid, %(type)s, %(key)s,
                   %(version)s::bigint, %(payload)s::bytea[], %(reason)s, {_DUE_AT},
                   CASE WHEN %(reason)s <> 'failed' THEN clock_timestamp() + make_interval(secs => %(seconds)s) END,
                   %(attempts)s::integer, %(tries)s::integer, %(starts)s::integer, %(error_class)s, %(error)s,
                   %(causes)s::text[], %(traceback)s, %(dead_letter)s, %(priority)s
            ON CONFLICT (consumer, event_id) DO NOTHING
        """
        update = f"""
            UPDATE {{message_failures}} f SET
                next_attempt_at = CASE
                    WHEN %(reason)s = 'failed' OR reason <> %(reason)s OR %(expired)s THEN {_DUE_AT}
                    ELSE give_up_at END,
                due_set_at = clock_timestamp(),
                give_up_at = CASE
                    WHEN %(reason)s = 'failed' THEN NULL
                    WHEN reason <> %(reason)s OR %(expired)s THEN clock_timestamp() + make_interval(secs => %(seconds)s)
                    ELSE give_up_at END,
                reason = %(reason)s, lease = NULL, attempts = %(attempts)s, tries = %(tries)s, starts = %(starts)s,
                event_id = coalesce(f.event_id, (SELECT %(event_id)s::uuid WHERE NOT EXISTS (
                    SELECT FROM {{message_failures}} WHERE consumer = f.consumer AND event_id = %(event_id)s::uuid))),
                type = %(type)s, key = %(key)s, version = %(version)s, dead_letter = %(dead_letter)s,
                priority = %(priority)s,  -- the stored row may lack it
                error_class = coalesce(%(error_class)s, error_class), error = coalesce(%(error)s, error),
                causes = coalesce(%(causes)s::text[], causes), traceback = coalesce(%(traceback)s, traceback),
                last_failed_at = CASE WHEN %(error)s::text IS NULL THEN last_failed_at ELSE clock_timestamp() END
            WHERE id = %(id)s
        """  # noqa: S608 - only a constant fragment is interpolated
        for retry in retries:
            delivery = retry.delivery
            event = retry.event
            values = {
                "consumer": self.consumer,
                "stream": delivery.stream,
                "receipt": entry_id(delivery),
                "topic": topic_of(delivery.stream),
                "event_id": event and event.id,
                "type": event and event.type,
                "key": event and event.key,
                "version": event and event.version,
                "reason": retry.reason,
                "seconds": retry.seconds,
                "step": retry.step_seconds,
                "attempts": retry.attempts,
                "tries": retry.tries,
                "starts": retry.starts,
                "error_class": retry.error_class,
                "error": retry.error,
                "causes": retry.causes,
                "traceback": retry.traceback,
                "dead_letter": retry.dead_letter,
                "priority": priority(delivery),
            }
            values = escape_for(connection, values)
            if isinstance(delivery, LeasedRetry):
                self._run(connection, update, values | {"id": delivery.id, "expired": delivery.expired})
            else:
                self._write_payloads(connection, insert, values | {PAYLOAD: flatten_fields(delivery)})

    def park(self, connection: Connection, deliveries: Sequence[Delivery]) -> None:
        """Like `schedule`, in one statement per `PARKED_BYTES`, for new events of one key that join its backlog."""
        statement = """
            INSERT INTO {message_failures} (
                consumer, topic, key, reason, next_attempt_at, stream, stream_id, event_id, type, version, fields)
            SELECT %(consumer)s, %(topic)s, %(key)s, 'key_blocked', NULL, stream, receipt, id, type, version,
                   ARRAY(SELECT decode(part, 'base64') FROM unnest(fields) WITH ORDINALITY AS f (part, n) ORDER BY n)
            FROM json_to_recordset(%(payload)s::json)
                AS parked (stream text, receipt text, id uuid, type text, version bigint, fields text[])
            ON CONFLICT (consumer, event_id) DO NOTHING
        """
        first = deliveries[0].event()
        key = escape_for(connection, first.key)
        for page in _pages(deliveries):
            parked = escape_for(connection, [_parked_row(delivery) for delivery in page])
            rows = msgspec.json.encode(parked).decode()
            parameters = {"consumer": self.consumer, "topic": first.topic, "key": key, PAYLOAD: rows}
            self._write_payloads(connection, statement, parameters)

    def delete(self, connection: Connection, leased: Sequence[LeasedRetry]) -> None:
        """Delete the locked message_failures rows of finished or dead-lettered events."""
        statement = "DELETE FROM {message_failures} WHERE id = ANY (%s::bigint[])"
        self._run(connection, statement, ([row.id for row in leased],))

    def release(self, connection: Connection, leased: Sequence[LeasedRetry]) -> None:
        """Release leased events that were not started. Locks only their rows, and skips locked ones.

        An event that was only read ahead stays parked, and loses the token so that no lease is passed to it.
        """
        statement = """
            UPDATE {message_failures} SET lease = NULL, due_set_at = clock_timestamp(),
                starts = CASE WHEN next_attempt_at IS NULL THEN starts ELSE greatest(starts - 1, 0) END,
                next_attempt_at = CASE WHEN next_attempt_at IS NOT NULL THEN clock_timestamp() END
            WHERE id = ANY (ARRAY(
                SELECT id FROM {message_failures} WHERE id = ANY (%s::bigint[]) AND lease = %s FOR UPDATE SKIP LOCKED))
        """
        for lease, rows in groupby(leased, key=lambda row: row.lease):
            self._run(connection, statement, ([row.id for row in rows], lease))

    def reset(self, connection: Connection, leased: LeasedRetry, lease: uuid.UUID | None, starts: int) -> None:
        """Make a leased event that was not started due, with this token and count. Uses the primary key."""
        statement = """
            UPDATE {message_failures}
            SET lease = %s, starts = %s, next_attempt_at = clock_timestamp(), due_set_at = clock_timestamp()
            WHERE id = %s AND lease = %s
        """
        self._run(connection, statement, (lease, starts, leased.id, leased.lease))

    def renew(self, connection: Connection, leased: Sequence[LeasedRetry], seconds: float) -> None:
        """Extend the leases to at least `seconds` from now. Skips locked rows, which no other worker can lease."""
        statement = """
            UPDATE {message_failures}
            SET next_attempt_at = greatest(next_attempt_at, clock_timestamp() + make_interval(secs => %s)),
                due_set_at = greatest(due_set_at, clock_timestamp())
            WHERE id = ANY (ARRAY(
                SELECT id FROM {message_failures}
                WHERE id = ANY (%s::bigint[]) AND lease = %s
                    AND coalesce(next_attempt_at, 'infinity') < 'infinity'  -- IS NOT NULL could scan another index
                FOR UPDATE SKIP LOCKED))
        """
        for lease, rows in groupby(leased, key=lambda row: row.lease):
            self._run(connection, statement, (seconds, [row.id for row in rows], lease))

    def expire(self, connection: Connection, token: uuid.UUID, except_types: Collection[str]) -> bool:
        """Make a lease's events due, and return whether any was locked. Scans message_failures_due like `leased_by`."""
        statement = """
            WITH leased AS MATERIALIZED (
                SELECT id FROM {message_failures}
                WHERE consumer = %(consumer)s AND next_attempt_at > now() AND lease = %(token)s
                    AND coalesce(type, '') <> ALL (%(types)s::text[])
            ), expired AS (
                UPDATE {message_failures} SET next_attempt_at = now(), due_set_at = now() WHERE id = ANY (ARRAY(
                    SELECT id FROM {message_failures}
                    WHERE id = ANY (ARRAY(SELECT id FROM leased)) AND lease = %(token)s FOR UPDATE SKIP LOCKED))
                RETURNING id
            )
            SELECT (SELECT count(*) FROM expired) < (SELECT count(*) FROM leased)
        """
        parameters = {"consumer": self.consumer, "token": token, "types": list(except_types)}
        [(any_locked,)] = self._run(connection, statement, parameters)
        return bool(any_locked)

    def rejections(self, connection: Connection, leased: LeasedRetry) -> list[str]:
        """Return the `rejection` of each payload type that the event did not match. Uses the primary key."""
        statement = "SELECT unnest(causes) FROM {message_failures} WHERE id = %s AND error_class = %s"
        return [cause for (cause,) in self._run(connection, statement, (leased.id, UNREADABLE))]

    def wake_types(
        self,
        connection: Connection,
        types: Sequence[str] | None,
        limit: int,
        digests: Iterable[str] = (),
        bound: Sequence[tuple[str, str]] = (),
        topics: Sequence[str] | None = None,
    ) -> int:
        """Make up to `limit` events due that were parked for a handler. Scans message_failures_type.

        Args:
            types: Only these types. None means all.
            digests: The worker's payload types. An event that one of them has rejected waits for `_RECHECK_SECONDS`.
            bound: Pairs of a topic and a type, in addition to `types`.
            topics: Only these topics. None means all.
        """
        of_topics = "" if topics is None else "AND topic = ANY (%(topics)s::text[])"
        of_types = ""
        if types is not None:
            of_types = """
                AND type = ANY (%(types)s::text[] || %(bound_types)s::text[])
                AND (type = ANY (%(types)s::text[])
                    OR (topic, type) IN (SELECT * FROM unnest(%(bound_topics)s::text[], %(bound_types)s::text[])))"""
        statement = f"""
            UPDATE {{message_failures}} SET next_attempt_at = now(), due_set_at = now() WHERE id = ANY (ARRAY(
                SELECT id FROM {{message_failures}}
                WHERE consumer = %(consumer)s AND reason = 'no_handler' {of_types} {of_topics} AND lease IS NULL
                    AND next_attempt_at > now()
                    AND ((causes && %(rejections)s::text[]) IS NOT TRUE
                        OR last_failed_at < now() - make_interval(secs => %(recheck)s))
                LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
        """  # noqa: S608 - only constant fragments are interpolated
        parameters = {
            "consumer": self.consumer,
            "topics": list(topics or ()),
            "types": list(types or ()),
            "bound_topics": [topic for topic, _ in bound],
            "bound_types": [type for _, type in bound],
            "rejections": [rejection(digest) for digest in digests],
            "recheck": _RECHECK_SECONDS,
            "limit": limit,
        }
        return self._run(connection, statement, parameters).rowcount

    def count(self, connection: Connection, limit: int, except_topics: Sequence[str] = ()) -> Counter[str | None]:
        """Count this consumer's scheduled retries by type, up to `limit` in total. Can use message_failures_failed.

        Postponed events and replaced unique calls do not count: they may wait for an event that a paused consumer would
        not read. The scan passes over at most `_UNCOUNTED_ROWS` of them, so the result is a lower bound.
        """
        statement = """
            SELECT type, count(*) FROM (
                SELECT type FROM (
                    SELECT consumer, event_id, type, error_class FROM {message_failures}
                    WHERE consumer = %(consumer)s AND reason = 'failed' AND topic <> ALL (%(except_topics)s::text[])
                    LIMIT %(rows)s) AS f
                WHERE error_class IS DISTINCT FROM %(postponed)s AND (
                    SELECT bool_or(state = 'superseded') FROM {consumer_unique_calls} c
                    WHERE c.consumer = f.consumer AND job_id = f.event_id) IS NOT TRUE
                LIMIT %(limit)s
            ) AS scheduled GROUP BY type
        """
        values = {
            "consumer": self.consumer,
            "rows": limit + _UNCOUNTED_ROWS,
            "postponed": POSTPONED,
            "limit": limit,
            "except_topics": list(except_topics),
        }
        return Counter(dict(self._run(connection, statement, values).fetchall()))

    def count_by_topic(self, connection: Connection, topics: Sequence[str]) -> Counter[str]:
        """Like `count`, for each of `topics`. A limit on the scan would let one topic hide another."""
        statement = """
            SELECT topic, count(*) FROM {message_failures}
            WHERE consumer = %s AND reason = 'failed' AND topic = ANY (%s::text[]) AND error_class IS DISTINCT FROM %s
            GROUP BY topic
        """
        return Counter(dict(self._run(connection, statement, (self.consumer, list(topics), POSTPONED)).fetchall()))


def rejection(digest: str) -> str:
    """Return the element of ``causes`` which records that a payload did not match the type with this digest."""
    return f"rejected by payload type {digest}"


def _pages(deliveries: Sequence[Delivery]) -> Iterator[list[Delivery]]:
    """Yield consecutive deliveries of up to `PARKED_BYTES` in total. A larger delivery is alone."""
    page: list[Delivery] = []
    total = 0
    for delivery in deliveries:
        total += size(delivery)
        if page and total > PARKED_BYTES:
            yield page
            page = []
            total = size(delivery)
        page.append(delivery)
    yield page


def _parked_row(delivery: Delivery) -> dict[str, object]:
    event = delivery.event()
    return {
        "stream": delivery.stream,
        "receipt": entry_id(delivery),
        "id": event.id,
        "type": event.type,
        "version": event.version,
        "fields": flatten_fields(delivery),  # msgspec encodes bytes as base64
    }


def leased_from_row(row: Sequence[Any], token: uuid.UUID, seconds: float = 0.0) -> LeasedRetry:
    """Convert the columns that `Retries.lease` selects."""
    stream, receipt, parts, row_id, reason, attempts, tries, starts, expired, past_gap, failed_at, dead_letter = row
    fields = dict(zip(parts[::2], parts[1::2], strict=False))  # tolerate a manually edited, odd-length array
    return LeasedRetry(
        stream=stream,
        receipt=receipt,
        fields=fields,
        count=tries + starts,
        id=row_id,
        lease=token,
        reason=reason,
        attempts=attempts,
        tries=tries,
        starts=starts,
        expired=expired,
        past_gap=past_gap,
        first_failed_at=failed_at,
        dead_letter=dead_letter,
        lease_seconds=seconds,
    )
