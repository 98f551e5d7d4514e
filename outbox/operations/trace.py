"""Trace one event through the outbox, batch, stream or queue, groups and consumer tables. Read-only.

The outbox has no index on IDs, because it would slow writers. A UUIDv7 contains its creation time and positions follow
time, so only about a minute of the outbox is scanned. For other IDs, or if that scan fails, the outbox is searched
backwards from the newest event for a limited time.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Final, Literal

import psycopg

from outbox.envelope import is_queue
from outbox.errors import TransportError
from outbox.operations import opened
from outbox.postgres import schema as schemas
from outbox.settings import RelaySettings
from outbox.store import Connection, FailureRecord, LedgerRow, OutboxRow, SealedBatch, Store, reading
from outbox.text.formatting import format_duration
from outbox.transport import Marker, Router
from outbox.transport.base import JobState, queue_of, stream_of, topic_of

#: Search range around the timestamp of a UUIDv7, which comes from the producer's clock.
_BEFORE, _AFTER = timedelta(seconds=10), timedelta(seconds=60)
#: Positions scanned between deadline checks.
_PAGE = 100_000
#: Maximum events listed for a topic or key.
MOST: Final = 20
#: Response timeouts.
_REDIS_SECONDS, _DATABASE_SECONDS = 1.0, 10.0
#: Longer delays are reported as problems.
_SOON_SECONDS = 5.0

State = Literal["done", "open", "wrong", "unknown"]


@dataclass(frozen=True, slots=True)
class TraceStep:
    """One line of a trace.

    Attributes:
        at: Time of the step, or None if it is unknown or has not happened.
        place: ``outbox``, ``relay``, ``stream``, ``queue`` or ``consumer``.
        text: Description, which may contain untrusted names.
        state: ``done``, ``open`` (still expected), ``wrong`` (needs intervention) or ``unknown``.
        do: Suggested action or next step, if any.
    """

    at: datetime | None
    place: str
    text: str
    state: State = "done"
    do: str = ""


@dataclass(frozen=True, slots=True)
class GroupTrace:
    """A consumer group's delivery state for the event.

    Attributes:
        state: ``undelivered``, ``pending`` (delivered but not acknowledged), ``acknowledged`` or ``unknown``.
        by: The process that has held the pending delivery for `seconds`, after `count` deliveries.
    """

    name: str
    state: Literal["undelivered", "pending", "acknowledged", "unknown"]
    by: str | None = None
    seconds: float | None = None
    count: int = 0


@dataclass(frozen=True, slots=True)
class Trace:
    """The state of one event in PostgreSQL and Redis.

    Attributes:
        now: Time of the lookup, by the database clock.
        schema: The outbox schema.
        event: The outbox row, or None if not found.
        payload: Set only on request.
        searched: False if the search timed out before covering the whole outbox.
        kept_since: Recording time of the oldest retained event.
        sealed: Whether the event belongs to a batch.
        batch: That batch, unless retention has deleted it.
        relays: Number of connected relays. None behind a pooler, or if not queried.
        stream: The destination stream.
        published_batch: The stream's newest batch. None if it has none or Redis is unavailable.
        paused: The stream's pause reason.
        entry: The stream entry ID, or None if not found.
        groups: The stream's consumer groups.
        job: For a queue, the job's state in Redis, without its fields or result.
        ledger, dead, waiting: Rows of the consumer tables. None if those are in another database or schema.
        redis_error: The error from a failed Redis request.
    """

    id: uuid.UUID
    now: datetime
    schema: str
    event: OutboxRow | None = None
    payload: bytes | None = None
    searched: bool = True
    kept_since: datetime | None = None
    sealed: bool = False
    batch: SealedBatch | None = None
    relays: int | None = None
    stream: str | None = None
    published_batch: int | None = None
    paused: str | None = None
    entry: str | None = None
    groups: list[GroupTrace] = field(default_factory=list)
    job: JobState | None = None
    ledger: list[LedgerRow] | None = None
    dead: list[FailureRecord] | None = None
    waiting: list[FailureRecord] | None = None
    redis_error: str | None = None

    @property
    def known(self) -> bool:
        """Whether any record of the event was found."""
        return bool(self.event or self.job or self.ledger or self.dead or self.waiting)

    @property
    def steps(self) -> list[TraceStep]:
        """The steps in order, ending with any pending steps or problems."""
        return [*_recorded(self), *_published(self), *_consumed(self)]


def trace(
    settings: RelaySettings, event_id: uuid.UUID, consumer_schema: str = "public", *, payload: bool = False,
    search_seconds: float = 10.0,
) -> Trace:  # fmt: skip
    """Trace one event. Read-only.

    Args:
        consumer_schema: Schema of the consumer tables, if they are in the same database.
        payload: Include `Trace.payload`.
        search_seconds: Time limit for scanning the outbox when the ID's timestamp does not locate the event.

    Raises:
        SchemaError: The tables are missing or at an incompatible revision.
        psycopg.Error: PostgreSQL is unavailable. Redis errors are returned in `Trace.redis_error`.
    """
    with opened(settings, _REDIS_SECONDS, _DATABASE_SECONDS) as (store, connection, transport):
        event, searched = _find(store, connection, event_id, search_seconds)
        with schemas.answering(connection, _DATABASE_SECONDS):
            found = Trace(
                event_id, store.now(connection), store.schema, event, searched=searched,
                payload=store.payload(connection, event.position) if event and payload else None,
                kept_since=store.kept_since(connection),
                dead=store.letters_of(connection, consumer_schema, event_id),
                waiting=store.waiting_of(connection, consumer_schema, event_id),
            )  # fmt: skip
            if event:
                sealed, batch = store.sealed_in(connection, event)
                relays = None if sealed else store.relays(connection)
                found = replace(
                    found, sealed=sealed, batch=batch, relays=relays, stream=_stream(store, connection, settings, event)
                )
            elif aside := next(iter([*(found.dead or ()), *(found.waiting or ())]), None):
                found = replace(found, stream=aside.stream)
            declared = {group.name: group.acked for group in store.groups(connection) if group.stream == found.stream}
            pause = store.pauses(connection).get(found.stream or "")
            found = replace(
                found, ledger=store.ledger_rows(connection, consumer_schema, event_id, declared),
                paused=pause.reason if pause else None,
            )  # fmt: skip
        try:
            return _in_redis(transport, found, declared)
        except TransportError as error:
            return replace(found, groups=_by_batches(found, declared), redis_error=str(error))


@dataclass(frozen=True, slots=True)
class Newest:
    """Up to `MOST` events of a topic or key, newest first.

    Attributes:
        searched: False if the search timed out. The outbox has no index on keys.
    """

    events: list[OutboxRow] = field(default_factory=list)
    searched: bool = True


def newest_events(
    settings: RelaySettings, topic: str | None, key: str | None, *, search_seconds: float = 10.0
) -> Newest:
    """Return the newest events of a topic, a key or both.

    Raises:
        SchemaError: The tables are missing or at an incompatible revision.
        psycopg.Error: PostgreSQL is unavailable.
    """
    found: list[OutboxRow] = []
    deadline = time.monotonic() + search_seconds
    with opened(settings, _REDIS_SECONDS, _DATABASE_SECONDS) as (store, connection, _):
        try:
            with reading(connection, max(search_seconds, 1.0)):
                for last in _from_the_newest(store, connection, deadline):
                    found += store.newest_events(connection, topic, key, last - _PAGE, last, MOST - len(found))
                    if len(found) == MOST:
                        break
        except _TIME_IS_UP:
            return Newest(found, searched=False)
    return Newest(found)


def _find(store: Store, connection: Connection, event_id: uuid.UUID, seconds: float) -> tuple[OutboxRow | None, bool]:
    """Return the event's row, if any, and whether the search finished in time."""
    deadline = time.monotonic() + seconds
    try:
        with reading(connection, max(seconds, 1.0)):
            if event_id.version == 7:
                made = datetime.fromtimestamp((event_id.int >> 80) / 1000, UTC)
                first = store.position_at(connection, made - _BEFORE)
                if row := store.find(connection, event_id, first - 1, store.position_at(connection, made + _AFTER)):
                    return row, True
            for last in _from_the_newest(store, connection, deadline):
                if row := store.find(connection, event_id, last - _PAGE, last):
                    return row, True
    except _TIME_IS_UP:
        return None, False
    return None, True


_TIME_IS_UP: Final = (TimeoutError, psycopg.errors.QueryCanceled)


def _from_the_newest(store: Store, connection: Connection, deadline: float) -> Iterator[int]:
    """Yield the last position of each outbox page, newest first.

    Raises:
        TimeoutError: The deadline passed with pages remaining.
    """
    lowest, last = store.positions(connection)
    while last >= lowest and last > 0:
        if time.monotonic() > deadline:
            raise TimeoutError
        yield last
        last -= _PAGE


def _stream(store: Store, connection: Connection, settings: RelaySettings, event: OutboxRow) -> str:
    """Return the event's stream, using the newest batch's lane count: local settings may differ from the relay's."""
    heads = [head for head in store.heads(connection) if topic_of(head.stream) == event.topic]
    newest = max(heads, key=lambda head: head.seq, default=None)
    return stream_of(event.topic, event.key, newest.lanes if newest else settings.lanes.get(event.topic, 1))


def _in_redis(transport: Router, found: Trace, declared: dict[str, int]) -> Trace:
    """Add the event's state in Redis to the trace.

    Raises:
        TransportError: Redis is unavailable or the stream cannot be used.
    """
    stream = found.stream
    if stream is None:  # a job added without a transaction bypasses the outbox
        for state in transport.lists.queues():
            if job := transport.lists.job(state.queue, found.id):
                return replace(found, job=_without_payload(job))
        return found
    marker = transport.markers([stream])[stream]
    if isinstance(marker, TransportError):
        raise marker
    found = replace(found, published_batch=marker.seq if isinstance(marker, Marker) else None)
    if is_queue(stream):
        job = transport.lists.job(queue_of(stream), found.id)
        return replace(found, job=job and _without_payload(job), groups=_by_batches(found, declared))
    if found.batch is None or marker is None:
        return replace(found, groups=_by_batches(found, declared))
    entry, _ = transport.streams.find(stream, found.id, found.batch.seq, found.batch.sealed_at)
    if entry is None:
        return replace(found, groups=_by_batches(found, declared))
    groups = [
        GroupTrace(
            one.group, "pending" if one.by else "acknowledged" if one.delivered else "undelivered", one.by, one.seconds, one.count
        )
        for one in transport.streams.standings(stream, entry)
    ]  # fmt: skip
    return replace(found, entry=entry, groups=groups)


def _without_payload(job: JobState) -> JobState:
    return replace(job, fields={}, result=None)


def _by_batches(found: Trace, declared: dict[str, int]) -> list[GroupTrace]:
    """Derive group states from stored progress, for an event without a stream entry.

    A deleted batch counts as acknowledged, because retention keeps every batch that a group needs.
    """
    return [
        GroupTrace(
            name, "acknowledged" if found.sealed and (not found.batch or acked >= found.batch.seq) else "unknown"
        )
        for name, acked in sorted(declared.items())
    ]


# --- trace steps -----------------------------------------------------------------------------------------------------


def _recorded(found: Trace) -> Iterator[TraceStep]:
    event = found.event
    if event is not None:
        yield TraceStep(
            event.recorded_at, "outbox", f"recorded at position {event.position}, {event.payload_bytes:,} bytes"
        )
        return
    where = f"schema {found.schema!r}"
    if found.job:
        yield TraceStep(found.job.added_at, "queue", "added without a transaction: it is in no outbox")
        return
    if not found.searched:
        yield TraceStep(
            None, "outbox", f"not found in the newest part of {where}; there was no time to search the rest", "unknown",
            "search for longer: --seconds",
        )  # fmt: skip
        return
    made = datetime.fromtimestamp((found.id.int >> 80) / 1000, UTC) if found.id.version == 7 else None
    kept = f"{found.kept_since.astimezone(UTC):%Y-%m-%d %H:%M:%S}Z" if found.kept_since else None
    if found.known or (made and found.kept_since and made < found.kept_since):
        yield TraceStep(
            None, "outbox", f"not in {where} any more: it keeps events since {kept}" if kept else f"not in {where}, which is empty",
            "done" if found.known else "unknown",
        )  # fmt: skip
        return
    older = "" if made and kept else f", or is older than all that is kept (since {kept})" if kept else ""
    yield TraceStep(
        None, "outbox", f"not in {where}", "wrong",
        f"its transaction was rolled back, or has not committed yet{older}; or it was recorded in another schema (--schema) or "
        "database (DATABASE_URL)",
    )  # fmt: skip


def _published(found: Trace) -> Iterator[TraceStep]:
    event, batch, place = found.event, found.batch, "queue" if found.stream and is_queue(found.stream) else "stream"
    if event is None:
        return
    if not found.sealed:
        age = (found.now - event.recorded_at).total_seconds()
        if found.relays == 0:
            do = "no relay is connected: start one with `outbox relay`"
        elif found.relays is None:
            do = "is a relay running? See `outbox status`"
        else:
            do = (
                "a relay is connected, and takes it in a moment"
                if age < _SOON_SECONDS
                else "see the relay's log, and `outbox doctor`"
            )
        late = age >= _SOON_SECONDS or found.relays == 0
        yield TraceStep(
            None,
            "relay",
            f"committed, recorded {format_duration(age)} ago, not sealed yet",
            "wrong" if late else "open",
            do,
        )
        return
    if batch is None:
        yield TraceStep(None, "relay", "sealed so long ago that its batch is forgotten")
        return
    yield TraceStep(batch.sealed_at, "relay", f"sealed as one of {batch.events:,} events of batch {batch.seq}")
    name = f"{place} {queue_of(found.stream or '')}"
    if found.redis_error:
        yield TraceStep(
            None,
            place,
            f"{name}: {found.redis_error}",
            "unknown",
            "see that Redis answers; the relay publishes what is missing",
        )
    elif found.published_batch is not None and found.published_batch >= batch.seq:
        if found.entry:
            at = datetime.fromtimestamp(int(found.entry.partition("-")[0]) / 1000, UTC)
            yield TraceStep(at, place, f"published, entry {found.entry} of {name}")
        elif place == "stream":
            yield TraceStep(None, place, f"published to {name}, which does not hold it any more")
    elif all(group.state == "acknowledged" for group in found.groups) and found.groups:
        yield TraceStep(None, place, f"{name} has lost it, after all groups had acknowledged it")
    else:
        newest = "nothing" if found.published_batch is None else f"batches up to {found.published_batch}"
        age = (found.now - batch.sealed_at).total_seconds()
        yield TraceStep(
            None, place, f"not published yet: {name} has {newest}",
            "wrong" if found.paused or age >= _SOON_SECONDS else "open",
            f"the relay has paused the {place} ({found.paused}): see `outbox status`" if found.paused
            else "the relay publishes it in a moment" if age < _SOON_SECONDS
            else "is a relay running? See `outbox status` and the relay's log",
        )  # fmt: skip


def _consumed(found: Trace) -> Iterator[TraceStep]:
    yield from _job(found)
    published = (
        found.published_batch is not None and found.batch is not None and found.published_batch >= found.batch.seq
    )
    if published and not found.groups and not found.ledger:
        yield TraceStep(
            None,
            "consumer",
            "no consumer reads it yet",
            "open",
            "start one with `consumer run`: it gets all that is kept",
        )
    ended = {row.consumer: row for row in found.ledger or ()}
    for row in sorted(ended.values(), key=lambda row: row.processed_at):
        if row.outcome not in ("waiting", "dead"):
            yield TraceStep(row.processed_at, "consumer", f"{row.outcome} by {row.consumer}")
    for group in found.groups:
        # A job's own state is more precise than its queue's progress.
        if (group.name not in ended and not found.job) or group.state == "pending":
            yield _standing(found, group, group.name in ended)
    for aside in found.waiting or ():
        why = {"no_handler": "a handler of its type", "gap": "the versions before it"}.get(aside.reason, "another try")
        error = f": {aside.error}" if aside.error else ""
        due = aside.next_attempt_at and f"next look at {aside.next_attempt_at.astimezone(UTC):%H:%M:%S}Z"
        yield TraceStep(
            aside.last_failed_at, "consumer", f"waits at {aside.consumer} for {why}, {_attempts(aside)}{error}", "open",
            f"{due}; see: consumer waiting {aside.consumer} --id {found.id}",
        )  # fmt: skip
    for aside in found.dead or ():
        yield TraceStep(
            aside.last_failed_at, "consumer",
            f"put aside by {aside.consumer} as dead letter {aside.number} ({aside.reason}), {_attempts(aside)}: {aside.error}",
            "wrong",
            f"see: consumer dead show {aside.consumer} {aside.number}; then: consumer dead requeue {aside.consumer} --id {aside.number}",
        )  # fmt: skip


def _attempts(aside: FailureRecord) -> str:
    return "1 attempt" if aside.attempts == 1 else f"{aside.attempts} attempts"


def _standing(found: Trace, group: GroupTrace, done: bool) -> TraceStep:
    """Describe a group that has no ledger row for the event or has not acknowledged it."""
    name = group.name
    if group.state == "pending":
        what = f"{'not acknowledged yet' if done else 'pending'} by {name}: at {group.by} for {format_duration(group.seconds or 0)}, "
        return TraceStep(
            None, "consumer", f"{what}delivered {group.count} times" if group.count > 1 else f"{what}delivered once", "open",
            "if that process is gone, another one takes over within CONSUMER_CLAIM_SECONDS",
        )  # fmt: skip
    if group.state == "undelivered":
        return TraceStep(
            None, "consumer", f"not read yet by {name}", "open", "is it running, and how far is it? See `outbox status`"
        )
    if group.state == "acknowledged":
        where = "its tables are in another database or schema (CONSUMER_SCHEMA)"
        if found.ledger is not None:
            where = f"its ledger here has no row: {where}, or it has forgotten the event"
        return TraceStep(
            None, "consumer", f"acknowledged by {name}: applied, put aside, or to be tried again",
            "done" if found.ledger is None else "unknown",
            f"{where}. There: consumer dead list {name} --id {found.id}",
        )  # fmt: skip
    return TraceStep(
        None, "consumer", f"not known to be acknowledged by {name}", "unknown" if found.redis_error else "open"
    )


def _job(found: Trace) -> Iterator[TraceStep]:
    job = found.job
    if job is None:
        return
    state: State = "done" if job.status == "completed" else "wrong" if job.status == "failed" else "open"
    text = f"job of queue {job.queue}: {job.status}"
    if job.status == "running":
        text += f" at {job.by}"
    if job.status == "ready":
        text += ", waits for a worker"
    if job.status == "delayed" and job.due_at:
        text += f" until {job.due_at.astimezone(UTC):%Y-%m-%d %H:%M:%S}Z"
    yield TraceStep(
        job.since, "queue", text, state, "" if state == "done" else f"see: consumer jobs show {job.queue} {found.id}"
    )
