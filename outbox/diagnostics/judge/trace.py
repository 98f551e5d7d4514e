"""Judge how far an event has come, from its rows in PostgreSQL, its state in Redis and the status."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from outbox.diagnostics.facts import DeliveryFacts, OutcomeFacts, TraceFacts
from outbox.diagnostics.judge.reported_outcomes import reported_outcome
from outbox.diagnostics.judge.states import ConsumerState
from outbox.diagnostics.judge.trace_report import DeliveryState, GroupTrace, Trace
from outbox.diagnostics.models import Status
from outbox.envelope import is_queue
from outbox.transport import topic_of


def judge_trace(
    stored: Trace, delivery: DeliveryFacts, facts: TraceFacts, status: Status, states: Sequence[ConsumerState]
) -> Trace:
    """Complete a trace that has only the event's rows."""
    # A later source is more precise, and replaces what an earlier one says about a group.
    sources = _stored_groups(stored, facts), _groups_in_redis(delivery), _skipping_groups(stored, delivery, status)
    groups = {group.name: group for source in sources for group in source}
    in_redis = [each.group for each in delivery.standings]
    names = [*in_redis, *sorted(groups.keys() - in_redis)]
    event = stored.event
    ignoring = {each.name for each in status.consumers if event and each.ignores(event.topic, event.type)}
    pause = facts.pauses.get(stored.stream or "")
    return replace(
        stored,
        published_batch=delivery.published_batch,
        paused=pause.reason if pause else None,
        entry=delivery.entry,
        stream_searched=delivery.stream_searched,
        groups=[replace(groups[name], is_ignored=name in ignoring) for name in names],
        job=delivery.job,
        redis_error=str(delivery.error) if delivery.error else None,
        consumers=[state for state in states if state.name in groups or state.name in stored.recorded_by],
        unreadable=[name for name in names if name not in facts.readable and name not in stored.recorded_by],
        database_errors=list(facts.database_errors),
        versions=list(facts.versions),
        is_foreign=_is_foreign(stored, status),
    )


def _stored_groups(trace: Trace, facts: TraceFacts) -> Iterator[GroupTrace]:
    """A deleted batch counts as acknowledged, because retention keeps every batch that a group needs."""
    for name, acked in facts.groups.get(trace.stream or "", {}).items():
        is_acknowledged = trace.sealed and (not trace.batch or acked >= trace.batch.seq)
        yield GroupTrace(name, "acknowledged" if is_acknowledged else "unknown")


def _groups_in_redis(delivery: DeliveryFacts) -> Iterator[GroupTrace]:
    for each in delivery.standings:
        state: DeliveryState = "acknowledged" if each.delivered else "undelivered"
        yield GroupTrace(each.group, "pending" if each.by else state, each.by, each.seconds, each.count)


def _skipping_groups(trace: Trace, delivery: DeliveryFacts, status: Status) -> Iterator[GroupTrace]:
    """Yield the consumers that first started after the event was trimmed. Their progress includes it."""
    if not trace.sealed or delivery.entry:
        return
    for consumer in status.consumers:
        for gap in () if consumer.name in trace.recorded_by else consumer.gaps:
            if gap.stream == trace.stream and gap.through and (not trace.batch or trace.batch.seq <= gap.through):
                yield GroupTrace(consumer.name, "skipped", gap=gap)


def _is_foreign(trace: Trace, status: Status) -> bool | None:
    """Decide whether another outbox recorded an event that only consumers know. A ledger row has no topic."""
    if trace.event or trace.delayed or not trace.recorded_by:
        return None
    if trace.foreign_stream or not trace.has_outbox:
        return True
    if trace.stream:
        topics = {topic_of(trace.stream)}
    else:
        topics = {topic for each in status.consumers if each.name in trace.recorded_by for topic in each.topics}
    own = {topic_of(each.stream) for each in status.streams if not each.is_foreign}
    foreign = {topic_of(each.stream) for each in status.streams if each.is_foreign}
    if topics & foreign and not topics & own:
        return True
    if topics and topics <= own - foreign and not trace.outbox:  # a named outbox may have retired peers
        return False
    return None


def with_reported_outcomes(trace: Trace, facts: OutcomeFacts) -> Trace:
    """Add what the consumers whose databases were not read have reported."""
    if trace.event is None or trace.stream is None or is_queue(trace.stream) or not trace.sealed:
        return trace
    stopped = {each.name for each in trace.consumers if each.workers == 0}
    groups = []
    for group in trace.groups:
        reported = None
        if group.name in trace.unreadable:
            is_stopped = group.name in stopped
            reported = reported_outcome(facts, group.name, trace.event, trace.stream, trace.batch, is_stopped)
        groups.append(replace(group, reported=reported))
    return replace(trace, groups=groups)
