"""SQL that workers run on ``dead_letters``.

Invariants:

* A dead letter is written together with the event's ledger row, so a failed event is never applied as well.
* An undecodable entry has no ledger row. It is deduplicated by stream and entry ID.
* The notice of a failed commit hook belongs to an applied event, whose ledger row prevents a requeue. It has no
  version, so no statement of any release takes it for an unfinished step of its key.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from consumer.ledger.encodings import escape_for
from consumer.ledger.entries import entry_id, flatten_fields, size
from consumer.ledger.retries import LeasedRetry, ScheduledRetry
from consumer.ledger.statements import (
    LOCK_TIMEOUT_SECONDS,
    PAYLOAD,
    Connection,
    ConsumerQueries,
    milliseconds,
    uuid_array,
    with_lock_timeout,
)
from outbox.envelope import Envelope
from outbox.transport import Delivery, topic_of
from outbox.transport.reports import HOOK_FAILED, LOST, LOST_APPLIED, VERSION_REUSED

#: Byte and field limits for truncating a dead letter.
TRUNCATED_BYTES = 1 << 20
_TRUNCATED_FIELDS = 512
#: Decodable events up to this size are stored in full, so that they can be requeued.
MAX_EVENT_BYTES = 256 << 20
#: The reason for a finished job that a restored database has no record of.
RESTORED = "restored"
#: The reason for a waiting event that an operator has dead-lettered.
GIVEN_UP = "given_up"
#: Reasons that stem from a recovery, an operator, the producer or a commit hook, and not from a handler.
_NOT_FAILURES = [RESTORED, LOST, LOST_APPLIED, GIVEN_UP, VERSION_REUSED, HOOK_FAILED]
#: The keys of ``message_failures.dead_letter``, which are attributes of `DeadLetter`. `WaitingActions` writes
#: them too.
_PENDING_KEYS = ("reason", "error", "attempts", "error_class", "causes", "traceback", "payload_dropped")


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A delivery to dead-letter, with its raw fields."""

    delivery: Delivery
    event: Envelope | None
    reason: str
    error: str
    attempts: int
    error_class: str | None = None
    causes: list[str] | None = None
    traceback: str | None = None
    payload_dropped: bool = False

    def parts(self) -> list[bytes]:
        """Return alternating names and values; if `cut`, only a prefix of each of the first 512 fields."""
        parts = flatten_fields(self.delivery)
        if not self.cut:
            return parts
        kept = parts[: 2 * _TRUNCATED_FIELDS]
        return [part[: TRUNCATED_BYTES // len(kept)] for part in kept]

    @property
    def version(self) -> int | None:
        """The step that it represents among its key's events."""
        if self.event is None or self.reason == HOOK_FAILED:
            return None
        return self.event.version

    @property
    def cut(self) -> bool:
        """Whether the fields are stored truncated."""
        max_bytes = MAX_EVENT_BYTES if self.event else TRUNCATED_BYTES
        return self.payload_dropped or size(self.delivery) > max_bytes


def pending_retry(letter: DeadLetter) -> ScheduledRetry:
    """Return the ``message_failures`` row that holds a dead letter until its `on_dead` callback has run."""
    delivery = letter.delivery
    if letter.cut:  # too large for the row, and a truncated payload could not be decoded
        delivery = replace(delivery, fields={**delivery.fields, b"data": b"null"})
        letter = replace(letter, payload_dropped=True)
    return ScheduledRetry(
        delivery=delivery,
        event=letter.event,
        reason="failed",
        seconds=0.0,
        attempts=letter.attempts,
        error_class=letter.error_class,
        error=letter.error,
        dead_letter=json.dumps({key: getattr(letter, key) for key in _PENDING_KEYS}),
    )


def stored_dead_letter(row: LeasedRetry, event: Envelope | None) -> DeadLetter | None:
    """Return the dead letter that `pending_retry` stored in a row, if any."""
    if row.dead_letter is None:
        return None
    stored = json.loads(row.dead_letter)
    return DeadLetter(row, event, **{key: stored[key] for key in _PENDING_KEYS})


class DeadLetters(ConsumerQueries):
    """The dead letters of one consumer."""

    def insert(
        self, connection: Connection, letters: Sequence[DeadLetter], lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS
    ) -> None:
        """Insert dead letters. An undecodable entry is stored once; a conflict waits up to `lock_timeout_seconds`."""
        statement = with_lock_timeout("""
            INSERT INTO {dead_letters} (consumer, stream, stream_id, event_id, topic, type, key, version, reason,
                                        error_class, error, fields, attempts, first_failed_at, cut, causes, traceback)
            SELECT %(consumer)s, %(stream)s, %(stream_id)s, %(event_id)s::uuid, %(topic)s, %(type)s, %(key)s,
                   %(version)s::bigint, %(reason)s, %(error_class)s, %(error)s, %(payload)s::bytea[],
                   %(attempts)s::integer, coalesce(%(first_failed_at)s::timestamptz, now()), %(cut)s,
                   %(causes)s::text[], %(traceback)s
            FROM before
            ON CONFLICT (consumer, stream, stream_id) WHERE event_id IS NULL DO NOTHING RETURNING id
        """)
        for letter in letters:
            delivery = letter.delivery
            event = letter.event
            first_failed_at = None
            if isinstance(delivery, LeasedRetry):
                first_failed_at = delivery.first_failed_at
            parameters = {
                "lock_timeout": milliseconds(lock_timeout_seconds),
                "consumer": self.consumer,
                "stream": delivery.stream,
                "stream_id": entry_id(delivery),
                "event_id": event and event.id,
                "topic": topic_of(delivery.stream),
                "type": event and event.type,
                "key": event and event.key,
                "version": letter.version,
                "reason": letter.reason,
                "error_class": letter.error_class,
                "error": letter.error,
                PAYLOAD: letter.parts(),
                "attempts": letter.attempts,
                "first_failed_at": first_failed_at,
                "cut": letter.cut,
                "causes": letter.causes,
                "traceback": letter.traceback,
            }
            self._write_payloads(connection, statement, escape_for(connection, parameters))

    def insert_notices(self, connection: Connection, notices: Sequence[DeadLetter]) -> None:
        """Insert the notices of failed commit hooks. It is idempotent. Uses the ledger's key and dead_letters_event.

        An event whose commit was lost in a failover gets no notice, because it runs again.
        """
        statement = """
            SELECT event_id FROM {processed_messages} p
            WHERE consumer = %s AND event_id = ANY (%s::uuid[]) AND outcome = 'applied' AND NOT EXISTS (
                SELECT FROM {dead_letters} d WHERE d.consumer = p.consumer AND d.event_id = p.event_id AND reason = %s)
        """
        by_id = {notice.event.id: notice for notice in notices if notice.event}
        rows = self._run(connection, statement, (self.consumer, uuid_array(by_id), HOOK_FAILED))
        missing = {event_id for (event_id,) in rows}
        self.insert(connection, [notice for event_id, notice in by_id.items() if event_id in missing])

    def count_recent(
        self, connection: Connection, seconds: float, limit: int, except_topics: Sequence[str] = ()
    ) -> Counter[str | None]:
        """Count the failures of the last `seconds` by type, up to `limit` in total. Scans dead_letters_time."""
        statement = """
            SELECT type, count(*) FROM (
                SELECT type FROM {dead_letters}
                WHERE consumer = %s AND created_at > now() - make_interval(secs => %s) AND reason <> ALL (%s)
                    AND (topic = ANY (%s::text[])) IS NOT TRUE
                LIMIT %s
            ) AS recent GROUP BY type
        """
        parameters = self.consumer, seconds, _NOT_FAILURES, list(except_topics), limit
        return Counter(dict(self._run(connection, statement, parameters).fetchall()))

    def count_by_topic(self, connection: Connection, seconds: float, topics: Sequence[str]) -> Counter[str]:
        """Like `count_recent`, for each of `topics`. A limit on the scan would let one topic hide another."""
        statement = """
            SELECT topic, count(*) FROM {dead_letters}
            WHERE consumer = %s AND created_at > now() - make_interval(secs => %s) AND reason <> ALL (%s)
                AND topic = ANY (%s::text[])
            GROUP BY topic
        """
        parameters = self.consumer, seconds, _NOT_FAILURES, list(topics)
        return Counter(dict(self._run(connection, statement, parameters).fetchall()))
