"""The result of a trace, and its description as a list of steps."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Literal

from outbox.diagnostics.judge.failures import describe_job_status, describe_reason
from outbox.diagnostics.judge.reported_outcomes import ReportedOutcome, describe_decided, describe_undecided
from outbox.diagnostics.judge.states import ConsumerState
from outbox.envelope import is_queue
from outbox.errors import PayloadMismatch
from outbox.extension import FailureRecord, KeyVersion, LedgerRow, PastFailure, ReplacedCall
from outbox.store import DelayedCopy, OutboxRow, SealedBatch
from outbox.text.counts import format_count
from outbox.text.formatting import format_duration
from outbox.transport import JobState, queue_of
from outbox.transport.naming import outbox_of
from outbox.transport.reports import HOOK_FAILED, GapSummary

#: Longer delays are reported as problems.
_OVERDUE_SECONDS = 5.0
_START_RELAY = "no relay is connected: start one with `outbox relay`"

State = Literal["done", "open", "wrong", "unknown", "past"]
DeliveryState = Literal["undelivered", "pending", "acknowledged", "skipped", "unknown"]

#: Consumer states in which an event makes no progress without intervention.
_STUCK = ("paused", "absent", "failing")


@dataclass(frozen=True, slots=True)
class TraceStep:
    """One line of a trace.

    Attributes:
        at: Time of the step, or None if it is unknown or has not happened.
        place: ``outbox``, ``relay``, ``stream``, ``queue`` or ``consumer``.
        text: Description, which may contain untrusted names.
        state: ``done``, ``open`` (still expected), ``wrong`` (needs intervention), ``unknown`` or ``past`` (a failure
            whose dead letter is gone).
        do: Suggested action or next step, if any. Commands that show the step's subject start with ``see:``.
        consumer: The consumer that the step concerns.
        dead_letter: The number of that consumer's dead letter.
        blocked_by: The earlier event behind which this one is parked.
        superseded_by: For a skipped event, the event that set the consumer's current version.
    """

    at: datetime | None
    place: str
    text: str
    state: State = "done"
    do: str = ""
    consumer: str | None = None
    dead_letter: int | None = None
    blocked_by: uuid.UUID | None = None
    superseded_by: uuid.UUID | None = None


@dataclass(frozen=True, slots=True)
class GroupTrace:
    """A consumer group's delivery state for the event.

    Attributes:
        state: ``undelivered``, ``pending`` (delivered but not acknowledged), ``acknowledged``, ``skipped`` (trimmed
            before the consumer first started) or ``unknown``.
        by: The process that has owned the pending delivery for `seconds`, after `count` deliveries.
        gap: For ``skipped``, the gap that contains the event.
        reported: What the consumer's report says, if its database was not read.
        is_ignored: Whether the consumer's last report says that it ignores the event's type.
    """

    name: str
    state: DeliveryState
    by: str | None = None
    seconds: float | None = None
    count: int = 0
    gap: GapSummary | None = None
    reported: ReportedOutcome | None = None
    is_ignored: bool = False


@dataclass(frozen=True, slots=True)
class Trace:
    """The state of one event in PostgreSQL and Redis.

    Attributes:
        now: Time of the lookup, by the database clock.
        schema: The outbox schema.
        event: The outbox row, or None if not found.
        payload: Set only on request.
        searched: False if the search ended before covering the whole outbox.
        kept_since: The time before which retention may have removed events.
        sealed: Whether the event belongs to a batch.
        batch: That batch, unless retention has deleted it.
        relays: Number of connected relays. None behind a pooler, or if not queried.
        stream: The destination stream.
        published_batch: The stream's newest batch. None if it has none or Redis is unavailable.
        paused: The stream's pause reason.
        entry: The stream entry ID, or None if not found.
        stream_searched: False if the search for the entry timed out.
        groups: The stream's consumer groups.
        job: For a queue, the job's state in Redis, without its fields or result.
        ledger, dead, waiting, history, replaced: Rows of the consumer tables. None if no database has readable ones.
        redis_error: The error from a failed Redis request.
        delayed: A delayed event that still waits, or the copy of a long-delayed job.
        outbox: The name of the outbox that was searched, if it has one.
        foreign_stream: The qualified stream from which a consumer received the event, if it is another outbox's.
        consumers: The current states of the event's consumers.
        unreadable: The groups whose consumer tables are in none of the databases that were read.
        database_errors: The reasons why consumer databases or ``outbox_delayed`` were not read.
        versions: The consumers' current versions of the event's key.
        has_outbox: False if the database has only consumer tables.
        is_foreign: For an event that is not in this outbox, whether another outbox recorded it. None if unknown.
    """

    id: uuid.UUID
    now: datetime
    schema: str
    event: OutboxRow | None = None
    payload: bytes | None = field(default=None, repr=False)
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
    history: list[PastFailure] | None = None
    consumers: list[ConsumerState] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)
    database_errors: list[str] = field(default_factory=list)
    versions: list[KeyVersion] = field(default_factory=list)
    has_outbox: bool = True
    is_foreign: bool | None = None
    replaced: list[ReplacedCall] | None = None
    stream_searched: bool = True

    @property
    def failure(self) -> FailureRecord | None:
        """One of the event's dead letters or waiting rows."""
        return next(iter([*(self.dead or ()), *(self.waiting or ())]), None)

    @property
    def subject(self) -> OutboxRow | DelayedCopy | FailureRecord | None:
        """The row that has the event's topic, type, key and version."""
        return self.event or self.delayed or self.failure

    @property
    def job_copy(self) -> DelayedCopy | None:
        """The copy of a long-delayed job, which, unlike a delayed event, is also in Redis."""
        return self.delayed if self.delayed and is_queue(self.delayed.topic) else None

    @property
    def noun(self) -> str:
        """``job`` if it is known to belong to a queue, and otherwise ``event``."""
        topic = self.subject.topic if self.subject else self.stream
        return "job" if self.job or is_queue(topic or "") else "event"

    @property
    def recorded_by(self) -> set[str]:
        """The consumers whose tables have a row for the event."""
        return {row.consumer for rows in (self.ledger, self.dead, self.waiting, self.history) for row in rows or ()}

    @property
    def consumer_names(self) -> set[str]:
        """The consumers that have received the event, or that read its stream or queue."""
        return self.recorded_by | {group.name for group in self.groups}

    @property
    def known(self) -> bool:
        """Whether any record of the event was found."""
        return bool(self.event or self.delayed or self.job or self.recorded_by)

    @property
    def steps(self) -> list[TraceStep]:
        """The steps in order, ending with any pending steps or problems."""
        return [*_recorded(self), *_published(self), *_consumed(self)]

    @property
    def outcomes(self) -> list[TraceStep]:
        """The steps by consumer, preceded by those that explain why the event is not in the outbox or not published."""
        before = [step for step in (*_recorded(self), *_published(self)) if step.state != "done" or not self.event]
        return [*before, *sorted(_consumed(self), key=lambda step: step.consumer or "")] or self.steps[-1:]


def creation_time(event_id: uuid.UUID) -> datetime | None:
    """Return the timestamp of a UUIDv7. None for other IDs, including hashes that only resemble one."""
    seconds = (event_id.int >> 80) / 1000
    is_plausible = event_id.version == 7 and seconds < datetime(9999, 1, 1, tzinfo=UTC).timestamp()
    return datetime.fromtimestamp(seconds, UTC) if is_plausible else None


def _format_time(instant: datetime) -> str:
    return f"{instant.astimezone(UTC):%Y-%m-%d %H:%M:%S}Z"


def _recorded(found: Trace) -> Iterator[TraceStep]:
    if copy := found.job_copy:
        text = f"recorded, and kept in outbox_delayed until shortly before {_format_time(copy.due_at)}"
        yield TraceStep(copy.recorded_at, "outbox", text)
    elif event := found.event:
        text = f"recorded at position {event.position}, {event.payload_bytes:,} bytes"
        yield TraceStep(event.recorded_at, "outbox", text)
    elif delayed := found.delayed:
        yield TraceStep(delayed.recorded_at, "outbox", f"recorded as a delayed event, {delayed.payload_bytes:,} bytes")
    elif found.is_foreign:
        do = "its producer can trace it with that outbox's DATABASE_URL"
        yield TraceStep(None, "outbox", f"recorded in {_other_outbox(found)}", "unknown", do)
    elif not found.job:
        yield _absence_step(found)
    elif found.has_outbox:
        yield TraceStep(found.job.added_at, "queue", "enqueued directly to Redis, bypassing the outbox")


def _other_outbox(found: Trace) -> str:
    if name := outbox_of(found.foreign_stream or ""):
        return f"outbox {name}"
    if found.foreign_stream and found.outbox:
        return "the unnamed outbox"
    return "another database's outbox"


def _absence_step(found: Trace) -> TraceStep:
    """Describe an event that was not found in the outbox. Only an event of its own topics can have expired from it."""
    if not found.has_outbox:
        do = (
            "it may not have been delivered yet (see `outbox status`), its type may be ignored, its ledger row may "
            "have expired, or the ID may be wrong; its producer can trace it"
        )
        return TraceStep(None, "consumer", "no consumer of this database has a record of it", "unknown", do)
    where = f"schema {found.schema!r}" + (f" of outbox {found.outbox}" if found.outbox else "")
    if not found.searched:
        do = "see: outbox trace with a larger --seconds"
        return TraceStep(
            None, "outbox", f"older than the {found.noun}s searched in {where}, or not in it", "unknown", do
        )
    created = creation_time(found.id)
    kept = _format_time(found.kept_since) if found.kept_since else None
    if found.is_foreign is False:
        text = (
            f"no longer in {where}, which retains {found.noun}s since {kept}"
            if kept
            else f"not in {where}, which is empty"
        )
        return TraceStep(None, "outbox", text)
    may_be_older = found.kept_since and not (created and created >= found.kept_since)
    if found.known:
        other = f"it predates the oldest retained {found.noun} ({kept})" if may_be_older else "a restore has removed it"
        return TraceStep(None, "outbox", f"not in {where}", "unknown", f"either another outbox recorded it, or {other}")
    # The outbox keeps nothing of an uncommitted transaction, so no cause can be confirmed.
    older = f", it may predate the oldest retained {found.noun} ({kept})" if may_be_older else ""
    do = (
        f"its transaction may not have committed{older}, another outbox may have recorded it, or the ID, schema "
        "(--schema) or database (DATABASE_URL) may be wrong"
    )
    return TraceStep(None, "outbox", f"not in {where}", "unknown", do)


def _published(found: Trace) -> Iterator[TraceStep]:
    place = "queue" if found.stream and is_queue(found.stream) else "stream"
    if found.delayed and not found.job_copy:
        yield _delayed_step(found, found.delayed)
    if found.job_copy and not found.job:
        state: State = "unknown" if found.redis_error else "open"
        do = "the relay republishes it unless it was cancelled; see `outbox status`"
        yield TraceStep(None, place, found.redis_error or "not in Redis", state, do)
    if found.event is None or found.job_copy:
        return
    if not found.sealed:
        yield _unsealed_step(found, found.event)
        return
    batch = found.batch
    if batch is None:
        yield TraceStep(None, "relay", "picked up by the relay; retention has since deleted the details")
        return
    yield TraceStep(batch.sealed_at, "relay", "picked up by the relay")
    name = f"{place} {queue_of(found.stream or '')}"
    if found.redis_error:
        do = f"check that Redis is available; the relay republishes missing {found.noun}s"
        yield TraceStep(None, place, f"{name}: {found.redis_error}", "unknown", do)
    elif _is_published(found):
        if found.entry:
            at = datetime.fromtimestamp(int(found.entry.partition("-")[0]) / 1000, UTC)
            yield TraceStep(at, place, f"published, entry {found.entry} of {name}")
        elif not found.stream_searched:
            yield TraceStep(None, place, f"published to {name}, where the search for its entry timed out", "unknown")
        elif place == "stream":
            yield TraceStep(None, place, f"published to {name} and since removed")
    elif all(group.state == "acknowledged" for group in found.groups) and found.groups:
        yield TraceStep(None, place, f"lost from {name} after all groups had acknowledged it")
    else:
        text = f"not published yet to {name}"
        if found.paused:
            do = f"the relay has paused the {place} ({found.paused}): see `outbox status`"
            yield TraceStep(None, place, text, "wrong", do)
        elif (found.now - batch.sealed_at).total_seconds() < _OVERDUE_SECONDS:
            yield TraceStep(None, place, text, "open", f"the relay should publish the {found.noun} shortly")
        else:
            yield TraceStep(None, place, text, "wrong", "check `outbox status` and the relay's log")


def _delayed_step(found: Trace, delayed: DelayedCopy) -> TraceStep:
    due = _format_time(delayed.due_at)
    if delayed.late_seconds < 0:
        return TraceStep(None, "relay", f"waiting until it is due at {due}", "open")
    if delayed.late_seconds < _OVERDUE_SECONDS:
        text = f"due since {due}, not published yet"
        state: State = "open"
    else:
        text = f"overdue by {format_duration(delayed.late_seconds)}: it was due at {due}, and is not published yet"
        state = "wrong"
    if found.relays == 0:
        return TraceStep(None, "relay", text, "wrong", _START_RELAY)
    if state == "open":
        return TraceStep(None, "relay", text, state, "the relay should publish the event shortly")
    return TraceStep(None, "relay", text, state, "check `outbox status` and the relay's log")


def _unsealed_step(found: Trace, event: OutboxRow) -> TraceStep:
    age = (found.now - event.recorded_at).total_seconds()
    text = f"committed, recorded {format_duration(age)} ago, not published yet"
    state: State = "open" if age < _OVERDUE_SECONDS else "wrong"
    if found.relays == 0:
        return TraceStep(None, "relay", text, "wrong", _START_RELAY)
    if found.relays is None:
        return TraceStep(None, "relay", text, state, "check that a relay is running with `outbox status`")
    if state == "open":
        return TraceStep(
            None, "relay", text, state, f"a relay is connected and should publish the {found.noun} shortly"
        )
    return TraceStep(None, "relay", text, state, "check the relay's log and run `outbox doctor`")


def _is_published(found: Trace) -> bool:
    return found.published_batch is not None and found.batch is not None and found.published_batch >= found.batch.seq


def _consumed(found: Trace) -> Iterator[TraceStep]:
    yield from _job(found)
    if _is_published(found) and not found.consumer_names:
        do = f"start one with `consumer run`; it will receive the {found.noun}s still in Redis"
        yield TraceStep(None, "consumer", "no consumer has subscribed yet", "open", do)
    for past in found.history or ():
        failure = _describe_failure(past.attempts, past.error or past.error_class)
        if past.reason == HOOK_FAILED:
            text = f"a commit hook of {past.consumer} failed; its notice was discarded"
            yield TraceStep(past.failed_at, "consumer", text, "past", consumer=past.consumer)
            continue
        text = f"dead-lettered by {past.consumer} ({describe_reason(past.reason)}){failure}"
        yield TraceStep(past.failed_at, "consumer", text, "past", consumer=past.consumer)
        yield TraceStep(past.acted_at, "consumer", f"{past.action} for {past.consumer}", "past", consumer=past.consumer)
    for row in sorted(found.ledger or (), key=lambda row: row.processed_at):
        yield from _ledger_steps(found, row)
    is_delayed = found.job_copy or (found.delayed and not found.event)
    for group in found.groups:
        is_recorded = group.name in found.recorded_by
        # A job's own state is more precise than its queue's progress.
        if not (is_recorded or found.job or is_delayed) or group.state == "pending":
            yield replace(_delivery_step(found, group, is_recorded), consumer=group.name)
    for waiting in found.waiting or ():
        yield _waiting_step(found, waiting)
    for dead in found.dead or ():
        failure = _describe_failure(dead.attempts, dead.error)
        text = f"dead-lettered by {dead.consumer} as number {dead.number} ({describe_reason(dead.reason)}){failure}"
        do = (
            f"see: consumer dead show {dead.consumer} {dead.number}; "
            f"then: consumer dead requeue {dead.consumer} --id {dead.number}"
        )
        if dead.reason == HOOK_FAILED:
            text = f"a commit hook of {dead.consumer} failed, which left notice number {dead.number}: {dead.error}"
            do = f"do the hook's work; then: consumer dead discard {dead.consumer} --id {dead.number}"
        yield TraceStep(dead.last_failed_at, "consumer", text, "wrong", do, dead.consumer, dead.number)


def _describe_failure(attempts: int, error: str | None) -> str:
    return (f", {format_count(attempts, 'attempt')}" if attempts else "") + (f": {error}" if error else "")


def _ledger_steps(found: Trace, row: LedgerRow) -> Iterator[TraceStep]:
    """Describe a ledger row, unless a waiting event, a dead letter or a discard explains it."""
    name = row.consumer
    if row.outcome == "dead":
        is_discarded = any(past.consumer == name and past.action == "discarded" for past in found.history or ())
        if not is_discarded and not any(dead.consumer == name for dead in found.dead or ()):
            text = f"dead-lettered by {name}; the dead letter has been discarded or has expired"
            yield TraceStep(row.processed_at, "consumer", text, "past", consumer=name)
    elif row.outcome == "cancelled":  # the consumer's ledger records it, but no worker cancels a job
        yield TraceStep(row.processed_at, "queue", "cancelled by an operator or the application")
    elif row.outcome == "stale":
        yield _stale_step(found, row)
    elif row.outcome == "applied" and any(each.name == name and each.is_ignored for each in found.groups):
        # A clone's ledger has the old consumer's rows, and some skipped events keep a row, as under Order.NEXT.
        text = f"applied or skipped by {name}, which now ignores this type"
        yield TraceStep(row.processed_at, "consumer", text, consumer=name)
    elif row.outcome != "waiting":
        yield TraceStep(row.processed_at, "consumer", f"{row.outcome} by {name}", consumer=name)


def _stale_step(found: Trace, row: LedgerRow) -> TraceStep:
    """Say why an event was skipped. Only the key's current version is stored, which may have advanced since."""
    name = row.consumer
    skipped = f"skipped as stale by {name}"
    text = f"{skipped}, which had applied this version or a later one"
    step = TraceStep(row.processed_at, "consumer", text, consumer=name)
    if found.stream and is_queue(found.stream):
        text = f"skipped by {name}: the job had expired, or another call with its unique key replaced it"
        return replace(step, text=text)
    event = found.event
    if event is None or event.version is None:
        return step
    scopes = {(name, event.topic, event.type), (name, event.topic, None)}
    versions = [each for each in found.versions if (each.consumer, each.topic, each.type) in scopes]
    current = max(versions, key=lambda each: each.version, default=None)
    if current is None or current.version < event.version:  # it has expired or was reset
        return step
    if current.event_id == event.id:
        return replace(step, text=f"{skipped}, which had already applied this event")

    state = f"the key is now at version {current.version}"
    if current.event_id:
        state += f", from event {current.event_id}"
    step = replace(step, superseded_by=current.event_id)
    if _is_reuse(event, current):
        do = f"the consumer's state may be outdated: record the key's state with a version above {current.version}"
        step = replace(step, state="wrong", do=do)
        text = f"{skipped}: version {event.version} was reused"
    if any(first <= event.version <= last for first, last in current.skipped):
        text = f"{skipped}: it arrived after an operator had skipped version {event.version}"
    return replace(step, text=f"{text}; {state}")


def _is_reuse(event: OutboxRow, current: KeyVersion) -> bool:
    """Whether a skipped event is part of a reuse that its consumer reports, and not merely late."""
    if not current.is_reused:
        return False
    if current.event_id and current.version == event.version:
        return True
    recorded_at = creation_time(event.id) or event.recorded_at
    # UUIDv7 IDs increase within a process, and so break ties.
    return (recorded_at, event.id) > (current.recorded_at, current.event_id or event.id)


def _waiting_step(found: Trace, failure: FailureRecord) -> TraceStep:
    name = failure.consumer
    if failure.reason == "no_handler" and failure.error_class == PayloadMismatch.__name__:
        text = f"parked by {name} for a worker that can read its payload"
    elif failure.reason == "no_handler":
        text = f"parked by {name} until it has a handler for the {found.noun}'s type"
    elif failure.reason == "no_order":
        text = f"parked by {name} until its handler states an order"
    elif failure.reason == "gap":
        missing = "earlier versions" if failure.awaited_version is None else f"version {failure.awaited_version}"
        text = f"parked by {name}, waiting for {missing}"
    elif failure.reason == "key_blocked":
        text = f"parked by {name} behind " + (f"event {failure.blocked_by}" if failure.blocked_by else "its key")
    elif failure.reason == "scheduled":
        text = f"scheduled by {name}, and not finished yet"
    else:
        text = f"waiting for a retry by {name}{_describe_failure(failure.attempts, failure.error)}"
        if failure.next_attempt_at:
            text += f"; next attempt at {_format_time(failure.next_attempt_at)}"
    if (consumer := _state_of(found, name)) and consumer.state in ("paused", "absent"):
        text += f"; the consumer is {consumer.state}"
    do = f"see: consumer waiting {name} --id {found.id}"
    return TraceStep(failure.last_failed_at, "consumer", text, "open", do, name, blocked_by=failure.blocked_by)


def _state_of(found: Trace, name: str) -> ConsumerState | None:
    return next((consumer for consumer in found.consumers if consumer.name == name), None)


def _awaiting_consumer(found: Trace, name: str, text: str) -> TraceStep:
    """Describe an event that waits for a consumer, with the consumer's state as the reason."""
    consumer = _state_of(found, name)
    if consumer is None:
        return TraceStep(None, "consumer", text, "unknown" if found.redis_error else "open", consumer=name)
    state: State = "wrong" if consumer.state in _STUCK else "open"
    return TraceStep(None, "consumer", f"{text}, which is {consumer.state}", state, consumer.detail, name)


def _delivery_step(found: Trace, group: GroupTrace, done: bool) -> TraceStep:
    """Describe a group that has no ledger row for the event or has not acknowledged it."""
    name = group.name
    if group.reported and (step := _reported_step(found, name, group.reported)):
        return step
    if group.state == "pending":
        progress = "not acknowledged yet" if done else "pending"
        claim = f"claimed by {group.by} for {format_duration(group.seconds or 0)}"
        times = f"{group.count} times" if group.count > 1 else "once"
        do = f"if that process has crashed, another reclaims the {found.noun} within CONSUMER_CLAIM_SECONDS"
        return TraceStep(None, "consumer", f"{progress} in group {name}: {claim}, delivered {times}", "open", do)
    if gap := group.gap:
        state: State = "open" if gap.condition == "backfilling" else "wrong"
        return TraceStep(None, "consumer", f"not delivered to {name}: {gap.problem}", state, gap.remedy)
    if found.event is None:  # without its batch, the group's progress says nothing
        return TraceStep(None, "consumer", f"no outcome was found for {name}", "unknown")
    if group.state == "undelivered" or not found.sealed:
        return _awaiting_consumer(found, name, f"not yet delivered to {name}")
    if group.state != "acknowledged":
        return _awaiting_consumer(found, name, f"no acknowledgement is recorded from {name}")
    if name in found.unreadable:
        reason = describe_undecided(group.reported) if group.reported else "its database is not available here"
        text = f"acknowledged by {name}; the outcome is unknown, because {reason}"
        return TraceStep(None, "consumer", text, "unknown", _ask(found, name, "the outcome"))
    if group.is_ignored:  # an ignored event gets no ledger row
        return TraceStep(None, "consumer", f"finished by {name}, which ignores this type")
    do = "the consumer may have ignored this type, the row may have expired, or the event may predate the consumer"
    return TraceStep(None, "consumer", f"acknowledged by {name}, whose ledger has no row for it", "unknown", do)


def _reported_step(found: Trace, name: str, outcome: ReportedOutcome) -> TraceStep | None:
    """Describe the outcome that a consumer has reported. It holds even if Redis delivers the event again."""
    text = describe_decided(outcome, name)
    if text is None:
        return None
    if outcome.state == "before_start":
        return TraceStep(None, "consumer", text, "past", f"{name} receives such events only in a replay")
    if outcome.state != "finished":
        state: State = "open" if outcome.state == "waiting" else "wrong"
        return TraceStep(None, "consumer", text, state, _ask(found, name, "the details"))
    if outcome.is_key_reused:
        do = f"{name} reports a reused version of this key, so its state may be outdated: see `outbox status`"
        return TraceStep(None, "consumer", text, "wrong", do)
    return TraceStep(None, "consumer", text)


def _ask(found: Trace, name: str, subject: str) -> str:
    return f"the database of {name} has {subject}: its team can run `outbox trace {found.id}`"


def _job(found: Trace) -> Iterator[TraceStep]:
    job = found.job
    if job is None:
        return
    state: State = "done" if job.status == "completed" else "wrong" if job.status == "failed" else "open"
    text = f"job of queue {job.queue}: {describe_job_status(job.status)}"
    if job.status == "running":
        text += f" on {job.by}"
    if job.status == "ready":
        text += ", waiting for a worker"
    if job.status == "delayed" and job.due_at:
        text += f" until {_format_time(job.due_at)}"
    do = "" if state == "done" else f"see: consumer jobs show {job.queue} {found.id}"
    yield TraceStep(job.since, "queue", text, state, do)
    if job.status == "cancelled":
        for call in found.replaced or ():
            text = f"will be skipped by {call.consumer}: another call with its unique key replaced it"
            yield TraceStep(None, "consumer", text, consumer=call.consumer)
    for group in found.groups:
        consumer = _state_of(found, group.name)
        if job.status == "ready" and consumer and consumer.state != "running":
            yield _awaiting_consumer(found, group.name, f"not yet delivered to {group.name}")
