"""The result of a trace, and its description as a list of steps."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Literal

from outbox.envelope import is_queue
from outbox.extension import FailureRecord, LedgerRow
from outbox.store import DelayedCopy, OutboxRow, SealedBatch
from outbox.text.counts import format_count
from outbox.text.formatting import format_duration
from outbox.transport import JobState, queue_of
from outbox.transport.naming import outbox_of
from outbox.transport.reports import GapSummary

#: Longer delays are reported as problems.
_OVERDUE_SECONDS = 5.0

State = Literal["done", "open", "wrong", "unknown"]

#: What a parked event waits for, by its reason.
_AWAITED = {
    "no_handler": "a handler for its type",
    "gap": "earlier versions",
    "key_blocked": "earlier events of its key",
}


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
        state: ``undelivered``, ``pending`` (delivered but not acknowledged), ``acknowledged``, ``skipped`` (trimmed
            before the consumer first started) or ``unknown``.
        by: The process that has owned the pending delivery for `seconds`, after `count` deliveries.
        gap: For ``skipped``, the gap that contains the event.
    """

    name: str
    state: Literal["undelivered", "pending", "acknowledged", "skipped", "unknown"]
    by: str | None = None
    seconds: float | None = None
    count: int = 0
    gap: GapSummary | None = None


@dataclass(frozen=True, slots=True)
class Trace:
    """The state of one event in PostgreSQL and Redis.

    Attributes:
        now: Time of the lookup, by the database clock.
        schema: The outbox schema.
        event: The outbox row, or None if not found.
        payload: Set only on request.
        searched: False if the search timed out before covering the whole outbox.
        kept_since: The time before which retention may have removed events.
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
        delayed: The copy of a long-delayed job.
        outbox: The name of the outbox that was searched, if it has one.
        foreign_stream: The qualified stream from which a consumer received the event, if it is another outbox's.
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
    delayed: DelayedCopy | None = None
    outbox: str | None = None
    foreign_stream: str | None = None

    @property
    def known(self) -> bool:
        """Whether any record of the event was found."""
        return bool(self.event or self.delayed or self.job or self.ledger or self.dead or self.waiting)

    @property
    def steps(self) -> list[TraceStep]:
        """The steps in order, ending with any pending steps or problems."""
        return [*_recorded(self), *_published(self), *_consumed(self)]


def _recorded(found: Trace) -> Iterator[TraceStep]:
    event = found.event
    if copy := found.delayed:
        due = f"{copy.due_at.astimezone(UTC):%Y-%m-%d %H:%M:%S}Z"
        yield TraceStep(copy.recorded_at, "outbox", f"recorded, and kept in outbox_delayed until shortly before {due}")
        return
    if event is not None:
        yield TraceStep(
            event.recorded_at, "outbox", f"recorded at position {event.position}, {event.payload_bytes:,} bytes"
        )
        return
    if found.foreign_stream:
        source = f"outbox {name}" if (name := outbox_of(found.foreign_stream)) else "the unnamed outbox"
        yield TraceStep(None, "outbox", f"recorded in {source}", "unknown", "trace it with that outbox's DATABASE_URL")
        return
    where = f"schema {found.schema!r}" + (f" of outbox {found.outbox}" if found.outbox else "")
    if found.job:
        yield TraceStep(found.job.added_at, "queue", "added without a transaction, bypassing the outbox")
        return
    if not found.searched:
        yield TraceStep(
            None,
            "outbox",
            f"not found in {where} before the search timed out",
            "unknown",
            "increase --seconds to search older events",
        )
        return
    created = datetime.fromtimestamp((found.id.int >> 80) / 1000, UTC) if found.id.version == 7 else None
    kept = f"{found.kept_since.astimezone(UTC):%Y-%m-%d %H:%M:%S}Z" if found.kept_since else None
    is_expired = created and found.kept_since and created < found.kept_since
    if found.outbox and found.known and not is_expired:
        do = "it has expired, or another outbox recorded it: trace it with that outbox's DATABASE_URL"
        yield TraceStep(None, "outbox", f"not in {where}", "unknown", do)
        return
    if found.known or is_expired:
        yield TraceStep(
            None,
            "outbox",
            f"no longer in {where}, which retains events since {kept}" if kept else f"not in {where}, which is empty",
            "done" if found.known else "unknown",
        )
        return
    older = (
        "" if created and kept else f", or the event is older than the oldest retained event ({kept})" if kept else ""
    )
    yield TraceStep(
        None,
        "outbox",
        f"not in {where}",
        "wrong",
        f"the transaction was rolled back or has not committed yet{older}; also check the schema (--schema) and "
        "database (DATABASE_URL)",
    )


def _published(found: Trace) -> Iterator[TraceStep]:
    event, batch, place = found.event, found.batch, "queue" if found.stream and is_queue(found.stream) else "stream"
    if found.delayed and not found.job:
        do = "the relay republishes it unless it was cancelled; see `outbox status`"
        yield TraceStep(
            None, place, found.redis_error or "not in Redis", "unknown" if found.redis_error else "open", do
        )
    if event is None or found.delayed:
        return
    if not found.sealed:
        age = (found.now - event.recorded_at).total_seconds()
        if found.relays == 0:
            do = "no relay is connected: start one with `outbox relay`"
        elif found.relays is None:
            do = "check that a relay is running with `outbox status`"
        else:
            do = (
                "a relay is connected and should publish the event shortly"
                if age < _OVERDUE_SECONDS
                else "check the relay's log and run `outbox doctor`"
            )
        late = age >= _OVERDUE_SECONDS or found.relays == 0
        yield TraceStep(
            None,
            "relay",
            f"committed, recorded {format_duration(age)} ago, not sealed yet",
            "wrong" if late else "open",
            do,
        )
        return
    if batch is None:
        yield TraceStep(None, "relay", "sealed in a batch that retention has since deleted")
        return
    yield TraceStep(batch.sealed_at, "relay", f"sealed in batch {batch.seq} ({format_count(batch.events, 'event')})")
    name = f"{place} {queue_of(found.stream or '')}"
    if found.redis_error:
        yield TraceStep(
            None,
            place,
            f"{name}: {found.redis_error}",
            "unknown",
            "check that Redis is available; the relay republishes missing events",
        )
    elif found.published_batch is not None and found.published_batch >= batch.seq:
        if found.entry:
            at = datetime.fromtimestamp(int(found.entry.partition("-")[0]) / 1000, UTC)
            yield TraceStep(at, place, f"published, entry {found.entry} of {name}")
        elif place == "stream":
            yield TraceStep(None, place, f"published to {name} and since removed")
    elif all(group.state == "acknowledged" for group in found.groups) and found.groups:
        yield TraceStep(None, place, f"lost from {name} after all groups had acknowledged it")
    else:
        newest = "no batches" if found.published_batch is None else f"batches up to {found.published_batch}"
        age = (found.now - batch.sealed_at).total_seconds()
        yield TraceStep(
            None,
            place,
            f"not published yet: {name} has {newest}",
            "wrong" if found.paused or age >= _OVERDUE_SECONDS else "open",
            f"the relay has paused the {place} ({found.paused}): see `outbox status`"
            if found.paused
            else "the relay should publish the event shortly"
            if age < _OVERDUE_SECONDS
            else "check `outbox status` and the relay's log",
        )


def _consumed(found: Trace) -> Iterator[TraceStep]:
    yield from _job(found)
    published = (
        found.published_batch is not None and found.batch is not None and found.published_batch >= found.batch.seq
    )
    if published and not found.groups and not found.ledger:
        yield TraceStep(
            None,
            "consumer",
            "no consumer has subscribed yet",
            "open",
            "start one with `consumer run`; it will receive the events still in Redis",
        )
    outcomes = {row.consumer: row for row in found.ledger or ()}
    for row in sorted(outcomes.values(), key=lambda row: row.processed_at):
        if row.outcome not in ("waiting", "dead"):
            yield TraceStep(row.processed_at, "consumer", f"{row.outcome} by {row.consumer}")
    for group in found.groups:
        # A job's own state is more precise than its queue's progress.
        if (group.name not in outcomes and not (found.job or found.delayed)) or group.state == "pending":
            yield _delivery_step(found, group, group.name in outcomes)
    for failure in found.waiting or ():
        why = _AWAITED.get(failure.reason, "a retry")
        error = f": {failure.error}" if failure.error else ""
        due = failure.next_attempt_at and f"next attempt at {failure.next_attempt_at.astimezone(UTC):%H:%M:%S}Z"
        yield TraceStep(
            failure.last_failed_at,
            "consumer",
            f"waiting for {why} in consumer {failure.consumer}, {_attempts(failure)}{error}",
            "open",
            f"{due or 'no attempt is scheduled'}; see: consumer waiting {failure.consumer} --id {found.id}",
        )
    for failure in found.dead or ():
        yield TraceStep(
            failure.last_failed_at,
            "consumer",
            f"dead-lettered by {failure.consumer} as number {failure.number} ({failure.reason}), "
            f"{_attempts(failure)}: {failure.error}",
            "wrong",
            f"see: consumer dead show {failure.consumer} {failure.number}; then: consumer dead requeue "
            f"{failure.consumer} --id {failure.number}",
        )


def _attempts(failure: FailureRecord) -> str:
    return "1 attempt" if failure.attempts == 1 else f"{failure.attempts} attempts"


def _delivery_step(found: Trace, group: GroupTrace, done: bool) -> TraceStep:
    """Describe a group that has no ledger row for the event or has not acknowledged it."""
    name = group.name
    if group.state == "pending":
        what = (
            f"{'not acknowledged yet' if done else 'pending'} in group {name}: claimed by {group.by} for "
            f"{format_duration(group.seconds or 0)}, "
        )
        return TraceStep(
            None,
            "consumer",
            f"{what}delivered {group.count} times" if group.count > 1 else f"{what}delivered once",
            "open",
            "if that process has crashed, another reclaims the event within CONSUMER_CLAIM_SECONDS",
        )
    if gap := group.gap:
        state: State = "open" if gap.condition == "backfilling" else "wrong"
        return TraceStep(None, "consumer", f"not delivered to {name}: {gap.problem}", state, gap.remedy)
    if group.state == "undelivered":
        return TraceStep(
            None,
            "consumer",
            f"not yet delivered to {name}",
            "open",
            "check that the consumer is running, and its backlog in `outbox status`",
        )
    if group.state == "acknowledged":
        where = "the consumer tables are in another database or schema (CONSUMER_SCHEMA)"
        if found.ledger is not None:
            where = f"no ledger row was found: {where}, the row has expired, or the event predates the consumer"
        return TraceStep(
            None,
            "consumer",
            f"acknowledged by {name}: applied, dead-lettered or scheduled for retry",
            "done" if found.ledger is None else "unknown",
            f"{where}. With the consumer's settings, run: consumer dead list {name} --id {found.id}",
        )
    return TraceStep(
        None, "consumer", f"no acknowledgement from {name} is recorded", "unknown" if found.redis_error else "open"
    )


def _job(found: Trace) -> Iterator[TraceStep]:
    job = found.job
    if job is None:
        return
    state: State = "done" if job.status == "completed" else "wrong" if job.status == "failed" else "open"
    text = f"job of queue {job.queue}: {job.status}"
    if job.status == "running":
        text += f" on {job.by}"
    if job.status == "ready":
        text += ", waiting for a worker"
    if job.status == "delayed" and job.due_at:
        text += f" until {job.due_at.astimezone(UTC):%Y-%m-%d %H:%M:%S}Z"
    yield TraceStep(
        job.since, "queue", text, state, "" if state == "done" else f"see: consumer jobs show {job.queue} {found.id}"
    )
