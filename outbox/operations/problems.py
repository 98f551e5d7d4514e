"""The current problems, shared by `outbox status`, `outbox top` and the dashboard. The doctor checks configuration.

A check is a function of an `Overview` that queries no server. Level ``error`` means that events are delayed or may be
lost, and fails `outbox status --check`; anything else is a ``warning``. To add a problem, collect its facts in
`Status`, add a check to `_CHECKS`, and list its code in docs/operations/monitoring.md.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from outbox.doctor import TRANSACTION_SECONDS, Finding, error, split_remedy, warning
from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.operations.models import GroupStatus, Overview, StreamStatus
from outbox.store.moves import NOT_ADOPTED
from outbox.text.counts import format_count
from outbox.text.formatting import format_duration
from outbox.text.spelling import closest_name
from outbox.transport import queue_of, topic_of
from outbox.transport.reports import (
    CURRENT_REPORT_SECONDS,
    LOST,
    LOST_APPLIED,
    SUMMARY_KEYS,
    SUMMARY_ROWS,
    ConsumerStatus,
    FailureSummary,
    GapSummary,
)

#: Backlog age that a routine restart of a relay or consumer stays below.
_RESTART_SECONDS: Final = 10.0
#: Error classes named per problem.
_MAX_CAUSES: Final = 3


@dataclass(frozen=True, slots=True)
class Thresholds:
    """When a backlog or failures become a problem.

    Attributes:
        max_age_seconds: How long an event may wait or keep failing.
        max_failing: The number of failing events at which a consumer counts as failing, regardless of their age.
    """

    max_age_seconds: float = 60.0
    max_failing: int = 10


DEFAULT_THRESHOLDS: Final = Thresholds()


def problems(found: Overview, thresholds: Thresholds = DEFAULT_THRESHOLDS) -> list[Finding]:
    """Return current problems and their remedies: errors first, then in the order of `_CHECKS`."""
    findings = [finding for check in _CHECKS for finding in check(found, thresholds)]
    return sorted(findings, key=lambda finding: finding.level != "error")


def consumer_problems(consumer: ConsumerStatus, thresholds: Thresholds = DEFAULT_THRESHOLDS) -> Iterator[Finding]:
    """Report a consumer's pause, failing events, dead letters, parked events, gaps and absent outboxes."""
    name, noun = consumer.name, "job" if any(is_queue(each.stream) for each in consumer.failures) else "event"
    failures = [each for each in consumer.failures if each.cause not in (LOST, LOST_APPLIED)]
    retrying, parked, dead = (
        [each for each in failures if each.state == state] for state in ("retrying", "parked", "dead")
    )
    show_waiting = f"To see the errors, run `consumer waiting {name}`."
    show_dead = f"To see the errors, run `consumer dead list {name}`."
    if consumer.refused_seconds is not None and consumer.refused_seconds <= CURRENT_REPORT_SECONDS:
        yield error(
            "database-copy",
            f"consumer {name} runs with two databases, and one of them is refused as a copy",
            "Run consumer doctor with production's database to see which. Stop the consumers of the copy, and give it "
            "its own REDIS_URL or OUTBOX_KEY_PREFIX.",
        )
    if consumer.paused_at:
        yield operator_pause(name, consumer.paused_at)
    if retrying:
        what = _describe(retrying, noun, " awaiting retry")
        is_overdue = _oldest(retrying) > thresholds.max_age_seconds and not consumer.paused_at
        if _total(retrying) >= thresholds.max_failing or is_overdue:
            yield error(
                "consumer-failing", f"consumer {name} is failing with {_causes(retrying)}: {what}", show_waiting
            )
        else:
            yield warning("consumer-retrying", f"consumer {name} failed with {_causes(retrying)}: {what}", show_waiting)
    if dead:
        what = _describe(dead, "dead letter")
        if sum(each.recent for each in dead) >= thresholds.max_failing:
            yield error("dead-letters", f"consumer {name} is failing with {_causes(dead)}: {what}", show_dead)
        else:
            yield warning("dead-letters", f"consumer {name} has {what}: {_causes(dead)}", show_dead)
    if _is_paused(consumer):
        limit = "CONSUMER_MAX_WAITING" if consumer.paused == "waiting" else "CONSUMER_DEAD_LETTER_LIMIT"
        do = "Fix the cause of the failures" + ("." if consumer.paused == "waiting" else ", then requeue the events.")
        yield error("consumer-paused", f"consumer {name} is paused: it has reached {limit}", do)
    if parked and _oldest(parked) > thresholds.max_age_seconds:
        yield warning(
            "events-parked",
            f"consumer {name} has {_describe(parked, f'parked {noun}')}: {_causes(parked)}",
            "They wait for a handler (no_handler), an earlier version (gap), or earlier events of their key, which may "
            f"be slow, retrying or dead-lettered (key_blocked). Run `consumer waiting {name}`.",
        )
    yield from _lost_events(consumer)
    yield from map(gap_problem, consumer.gaps)
    if consumer.is_current:
        for absent in consumer.absent_outboxes or ():
            yield warning("outbox-absent", absent.problem(name), absent.remedy)


def _lost_events(consumer: ConsumerStatus) -> Iterator[Finding]:
    name, cause = consumer.name, "that the outbox's database lost in a failover or restore"
    if applied := [each for each in consumer.failures if each.cause == LOST_APPLIED]:
        keys = sorted({key for each in applied for key in each.keys})
        named = ", ".join(map(repr, keys[:SUMMARY_KEYS])) + (", …" if len(keys) >= SUMMARY_KEYS else "")
        yield error(
            "events-lost",
            f"consumer {name} has applied {format_count(_total(applied), 'event')} {cause}"
            + (f"; keys: {named}" if keys else ""),
            f"Run `consumer reconcile --repair`, and list them with `consumer dead list {name} --reason "
            f"{LOST_APPLIED}`. Undo their effects or repeat the changes in the producer, then discard them.",
        )
    if unapplied := [each for each in consumer.failures if each.cause == LOST]:
        yield warning(
            "events-lost",
            f"consumer {name} has dead-lettered {format_count(_total(unapplied), 'event')} {cause}",
            f"List them with `consumer dead list {name} --reason {LOST}`. Repeat the changes in the producer if they "
            "are needed, then discard them.",
        )


def operator_pause(consumer: str, paused_at: str) -> Finding:
    """Report an operator's pause. It is only a warning, because it is deliberate."""
    return warning(
        "operator-pause",
        f"consumer {consumer} is paused by an operator since {paused_at}",
        f"Its events wait until you run `consumer resume {consumer}`.",
    )


def gap_problem(gap: GapSummary) -> Finding:
    """Report a range of events that a consumer's database may lack."""
    if gap.condition in ("stalled", "expired"):
        return error("consumer-gap", gap.problem, gap.remedy)
    return warning("consumer-gap", gap.problem, gap.remedy)


def unknown_topic(consumer: str, topic: str, existing: Iterable[str], verb: str) -> Finding:
    """Report a subscription to a topic without events, and suggest the most similar of the `existing` topics."""
    return warning(
        "topic-unknown",
        f"consumer {consumer} reads {_source(topic)}, on which nothing was ever {verb}",
        f"{_suggestion(topic, existing)}If the name is wrong, correct it and restart the consumer. If its producer "
        "has not started yet, no action is needed. If the consumer is decommissioned, run "
        f"`outbox drop-group {consumer}`, then `consumer forget {consumer}` once it has been stopped for an hour.",
    )


def _suggestion(topic: str, candidates: Iterable[str]) -> str:
    """Return a sentence that names the most similar topic or queue, or an empty string."""
    names = (queue_of(each) for each in candidates if is_queue(each) == is_queue(topic) and each != topic)
    similar = closest_name(queue_of(topic), names)
    return f"Did you mean {similar}? " if similar else ""


def _subscribed_topics(found: Overview) -> set[str]:
    subscribed = {topic for consumer in found.status.consumers for topic in consumer.topics}
    subscribed.update(found.status.outdated_consumers)
    return subscribed | {topic_of(stream.stream) for stream in found.status.streams if stream.groups}


def _total(failures: Sequence[FailureSummary]) -> int:
    return sum(each.count for each in failures)


def _oldest(failures: Sequence[FailureSummary]) -> float:
    return max(each.oldest_seconds for each in failures)


def _describe(failures: Sequence[FailureSummary], noun: str, state: str = "") -> str:
    count = ("at least " if _total(failures) >= SUMMARY_ROWS else "") + format_count(_total(failures), noun)
    return f"{count}{state}, oldest {format_duration(_oldest(failures))}"


def _causes(failures: Sequence[FailureSummary]) -> str:
    """Name the most frequent causes, with their counts if there are several."""
    counts = Counter[str]()
    for each in failures:
        counts[each.cause] += each.count
    if len(counts) == 1:
        return failures[0].cause
    named = ", ".join(f"{cause} ({count:,})" for cause, count in counts.most_common(_MAX_CAUSES))
    return named + (f" and {len(counts) - _MAX_CAUSES} more" if len(counts) > _MAX_CAUSES else "")


def _reported_within(consumer: ConsumerStatus, seconds: float) -> bool:
    return consumer.reported_seconds is not None and consumer.reported_seconds <= seconds


def _is_paused(consumer: ConsumerStatus) -> bool:
    return consumer.paused is not None and consumer.is_current


def _source(stream: str) -> str:
    return f"queue {queue_of(stream)}" if is_queue(stream) else f"topic {topic_of(stream)}"


def _redis(found: Overview, _: Thresholds) -> Iterator[Finding]:
    if found.status.redis_error:
        yield error(
            "redis-unavailable",
            f"Redis is unavailable: {found.status.redis_error.removeprefix('Redis: ').rstrip('.')}",
            "Events remain in the outbox. Check that Redis is running and REDIS_URL is correct.",
        )


def _failures(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    for consumer in sorted(found.status.consumers, key=lambda consumer: -_total(consumer.failures)):
        yield from consumer_problems(consumer, thresholds)


def _outdated(found: Overview, _: Thresholds) -> Iterator[Finding]:
    for topic, names in found.status.outdated_consumers.items():
        for name in names:
            yield error(
                "consumer-outdated",
                f"consumer {name} does not read {_source(topic)} from outbox {found.status.outbox}: its version does "
                "not support named outboxes",
                "Upgrade the consumer.",
            )


def _is_outdated(found: Overview, stream: str, consumer: str) -> bool:
    """Return whether ``consumer-outdated`` explains a consumer's absence. An unowned queue's consumer is empty."""
    names = found.status.outdated_consumers.get(topic_of(stream), ())
    return consumer in names if consumer else bool(names)


def _relay(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    status = found.status
    ages = [age for _, age in status.unsealed.values()]
    ages += [stream.unpublished_seconds or 0 for stream in status.streams if stream.unpublished and not stream.paused]
    age = max(ages, default=0.0)
    backlog = f"{format_count(status.unpublished, 'unpublished event')}, oldest {format_duration(age)}"
    if status.stale:
        yield error("stale-relay", *split_remedy(status.stale))
    elif status.moved:
        yield error("relay-missing", *split_remedy(NOT_ADOPTED))
    elif status.relays == 0 and status.unpublished:
        yield error("relay-missing", f"no relay is connected: {backlog}", "Start one: outbox relay")
    elif status.relays == 0:
        yield warning("relay-missing", "no relay is connected", "Start one: outbox relay")
    elif age > thresholds.max_age_seconds and not status.redis_error:
        yield error(
            "backlog-old", f"publishing is behind: {backlog}", "Check that a relay is running, and read its log."
        )
    elif age > _RESTART_SECONDS and not status.redis_error:
        yield warning("backlog-old", f"publishing is behind: {backlog}", "Check the relay's log.")


def _streams(found: Overview, _: Thresholds) -> Iterator[Finding]:
    remedies = {
        "length": "A consumer is slow or stopped. Start it or, if it is decommissioned, run: outbox drop-group NAME",
        "memory": "Redis is low on memory. Free memory or raise maxmemory.",
    }
    for stream in found.status.streams:
        if stream.paused:
            yield error(
                "stream-paused",
                f"publishing to stream {stream.stream} has been paused for "
                f"{format_duration(stream.paused_seconds or 0)} by the {stream.paused} limit",
                remedies.get(stream.paused, ""),
            )
        if stream.error and stream.error != found.status.redis_error:
            what = f"stream {stream.stream} cannot be used: {stream.error}"
            yield error("stream-unusable", *split_remedy(what, "Run: outbox doctor"))


@dataclass(frozen=True, slots=True)
class _Backlog:
    """Published work that a consumer has not finished.

    Attributes:
        idle_seconds: Time since a worker last contacted Redis. None if the group has no workers.
        progressing: Whether there is evidence that a worker is processing it.
    """

    consumer: str
    stream: str
    count: int
    seconds: float
    idle_seconds: float | None
    progressing: bool


def _stream_backlogs(found: Overview, max_age: float) -> Iterator[_Backlog]:
    # A slow consumer can take minutes to finish a batch, so a recent report also counts as progress.
    reporting = {
        (consumer.name, topic)
        for consumer in found.status.consumers
        if _reported_within(consumer, max(max_age, _RESTART_SECONDS))
        for topic in consumer.topics
    }
    for stream in found.status.streams:
        for group in () if is_queue(stream.stream) or stream.error else stream.groups:
            # Prefer Redis: `unacknowledged` is only as current as the relay's last inspection.
            count = group.unacknowledged if group.undelivered is None else group.undelivered + group.pending
            advanced = group.acked_batch > 0 and (group.still_seconds or 0) <= max_age
            progressing = advanced or (group.name, topic_of(stream.stream)) in reporting
            age = group.unacknowledged_seconds or 0
            yield _Backlog(group.name, stream.stream, count, age, group.idle_seconds, progressing)


def _queue_backlogs(found: Overview, max_age: float) -> Iterator[_Backlog]:
    groups: dict[str, GroupStatus] = {each.stream: group for each in found.status.streams for group in each.groups}
    for queue in found.queues or ():
        stream = QUEUE_PREFIX + queue.queue
        idle = groups[stream].idle_seconds if stream in groups else None
        # Only workers move due jobs to the ready lists, and requeue orphaned ones. Other delayed jobs are no backlog.
        overdue = (datetime.now(UTC) - queue.next_due).total_seconds() if queue.next_due else 0.0
        count = queue.counts["ready"] + queue.orphaned + (overdue > 0)
        age = max(queue.oldest_ready_seconds or 0, overdue, (idle or 0) if queue.orphaned else 0)
        running = queue.counts["running"] > queue.orphaned  # a long job keeps its worker from polling
        progressing = running or (idle is not None and idle <= max_age)
        yield _Backlog(queue.group or "", stream, count, age, 0.0 if running else idle, progressing)


def _backlogs(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    max_age = thresholds.max_age_seconds
    paused = {consumer.name for consumer in found.status.consumers if _is_paused(consumer) or consumer.paused_at}
    for backlog in (*_stream_backlogs(found, max_age), *_queue_backlogs(found, max_age)):
        name, idle = backlog.consumer, backlog.idle_seconds
        grace = min(max_age, _RESTART_SECONDS) if idle is None else max_age
        if not backlog.count or backlog.seconds <= grace or name in paused or _is_outdated(found, backlog.stream, name):
            continue
        queue = is_queue(backlog.stream)
        what = (
            f"{format_count(backlog.count, 'unprocessed job' if queue else 'unprocessed event')} in "
            f"{_source(backlog.stream) if queue else f'stream {backlog.stream}'}, "
            f"oldest {format_duration(backlog.seconds)}"
        )
        start = f"Start it or, if it is decommissioned, run: outbox drop-group {name}"
        if not name:
            do = _suggestion(backlog.stream, _subscribed_topics(found)) + _unowned_remedy(backlog.stream)
            yield error("consumer-absent", f"no consumer is running: {what}", do)
        elif idle is None:
            yield error("consumer-absent", f"consumer {name} is not running: {what}", start)
        elif backlog.progressing:
            do = "Check the consumer's log, and add processes if needed."
            yield warning("group-behind", f"consumer {name} is behind: {what}", do)
        elif idle > max_age:
            yield error("consumer-absent", f"consumer {name} was last seen {format_duration(idle)} ago: {what}", start)
        else:
            do = "Check its log and /livez for a hanging handler or an unavailable database."
            yield error("consumer-stalled", f"consumer {name} is stalled: {what}", do)


def _groups(found: Overview, _: Thresholds) -> Iterator[Finding]:
    for stream in found.status.streams:
        for group in stream.groups:
            if group.there is False and not _is_outdated(found, stream.stream, group.name):
                yield warning(
                    "group-missing",
                    f"group {group.name} of stream {stream.stream} is missing from Redis",
                    "Start the consumer to recreate the group. If it is decommissioned, run: outbox drop-group "
                    f"{group.name}",
                )
    for queue in found.queues or ():
        if queue.orphaned:
            yield warning(
                "jobs-orphaned",
                f"queue {queue.queue} has {format_count(queue.orphaned, 'orphaned job')} with an expired or lost claim",
                "Check that a worker is running. It reclaims orphaned jobs automatically.",
            )


def _cleanup(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    retention = found.status.retention_seconds or math.inf
    for stream in found.status.streams:
        for cause, do in _cleanup_delays(stream, retention, thresholds.max_age_seconds):
            yield warning("cleanup-delayed", f"cleanup of {_source(stream.stream)} waits for {cause}", do)


def _cleanup_delays(stream: StreamStatus, retention: float, max_age: float) -> Iterator[tuple[str, str]]:
    """Yield each reason that a stream's events outlast their retention, and its remedy."""
    if (age := stream.unpublished_seconds or 0) > retention:
        cause = f"unpublished events of stream {stream.stream}, oldest {format_duration(age)}"
        yield cause, "Check that a relay is running, and that the stream is neither paused nor unusable."
    if (age := stream.oldest_seconds or 0) > retention:
        yield f"jobs without a consumer, oldest {format_duration(age)}", _unowned_remedy(stream.stream)
    for group in stream.groups:
        drop = f"If it is decommissioned, run `outbox drop-group {group.name}`."
        # A shorter wait is routine: a worker checks for missing events whenever it cannot rule out a restore.
        if (age := group.backfill_seconds or 0) > max_age:
            yield (
                f"the backfill of consumer {group.name}, pending for {format_duration(age)}",
                f"To cancel the backfill, run `consumer gaps dismiss {group.name} --stream {stream.stream} --pending`. "
                f"Otherwise keep the consumer running until it finishes. {drop}",
            )
        if (age := group.unacknowledged_seconds or 0) > retention:
            cause = f"consumer {group.name} to acknowledge stream {stream.stream}, oldest {format_duration(age)}"
            yield cause, f"Start the consumer, or let it catch up. {drop}"


def _unowned_remedy(stream: str) -> str:
    queue = queue_of(stream)
    return (
        f"Start a consumer of this queue, or remove its jobs with `consumer jobs list {queue}` and "
        f"`consumer jobs cancel {queue} ID`."
    )


def _unknown_topics(found: Overview, _: Thresholds) -> Iterator[Finding]:
    status = found.status
    recorded = {*status.unsealed, *(topic_of(stream.stream) for stream in status.streams)}
    for consumer in status.consumers:
        for topic in consumer.topics:
            if topic in status.unknown_topics:
                yield unknown_topic(consumer.name, topic, recorded - {*consumer.topics}, "recorded")


def _unread_topics(found: Overview, _: Thresholds) -> Iterator[Finding]:
    subscribed = _subscribed_topics(found)
    # A queue without a consumer is reported as consumer-absent.
    streams = [each for each in found.status.streams if not each.error and not is_queue(each.stream)]
    published = {topic_of(each.stream) for each in streams if each.entries}
    for topic in sorted(published - subscribed):
        yield warning(
            "topic-unread",
            f"topic {topic} has events but no consumer",
            f"{_suggestion(topic, subscribed)}Check the topic name in the producer, or start a consumer.",
        )


def _transactions(found: Overview, _: Thresholds) -> Iterator[Finding]:
    if found.oldest_transaction_seconds > TRANSACTION_SECONDS:
        yield warning(
            "oldest-transaction",
            f"a transaction has been open for {format_duration(found.oldest_transaction_seconds)}",
            "To identify it, run `outbox doctor`.",
        )


#: In display order within a level: causes come before their symptoms.
_CHECKS: Final[Sequence[Callable[[Overview, Thresholds], Iterator[Finding]]]] = (
    _redis,
    _failures,
    _relay,
    _outdated,
    _backlogs,
    _streams,
    _groups,
    _cleanup,
    _unknown_topics,
    _unread_topics,
    _transactions,
)
