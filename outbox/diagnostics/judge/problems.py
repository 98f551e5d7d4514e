"""The current problems, shared by `outbox status`, `outbox top` and the dashboard. The doctor checks configuration.

A check is a function of an `Overview`, which has the status and its facts. A problem is an ``error``, which fails
`outbox status --check`, whenever data is known to be wrong or work to be stuck, and nothing is repairing it.
CONTRIBUTING.md says how to add a problem. One that the doctor also reports is decided in `verdicts`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from outbox.defaults import TRANSACTION_SECONDS
from outbox.diagnostics.findings import Finding, error, warning
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.diagnostics.judge.failures import database_note, describe, failure_noun, report_age, total
from outbox.diagnostics.judge.losses import loss_problems
from outbox.diagnostics.judge.schedules import schedule_problems
from outbox.diagnostics.judge.states import RESTART_SECONDS, Backlog, Delay, consumer_states, delays, stuck_events
from outbox.diagnostics.judge.stream_problems import stream_problems
from outbox.diagnostics.judge.tables import table_problems
from outbox.diagnostics.judge.verdicts import (
    group_missing,
    relay_problem,
    suggest_topic,
    unread_topics,
)
from outbox.diagnostics.models import DEFAULT_THRESHOLDS as DEFAULT_THRESHOLDS
from outbox.diagnostics.models import Overview, Status, StreamStatus
from outbox.diagnostics.models import Thresholds as Thresholds
from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.text.counts import format_count
from outbox.text.formatting import format_duration
from outbox.transport import queue_of, topic_of
from outbox.transport.readers import readers_by_topic
from outbox.transport.reports import ConsumerStatus

#: Problem codes, most harmful first. ``CODE:warning`` ranks a code's warnings separately from its errors.
BY_HARM: Final = (
    # Publishing has stopped, which affects every consumer. Causes come before their symptoms.
    *("redis-unavailable", "stale-relay", "relay-missing", "stream-unusable", "backlog-old", "delayed-overdue"),
    # Data may be lost. "doctor" stands for the codes that only the doctor reports.
    *("events-lost", "redis-data-lost", "table-unrecorded", "copy-unsynced", "database-copy", "consumer-gap", "doctor"),
    # A consumer has stopped, which can fill its stream.
    *("outbox-refused", "consumer-absent", "consumer-stalled", "consumer-paused"),
    *("schedule-overdue", "schedule-blocked", "schedule-ahead", "operator-pause", "stream-paused"),
    # Failures.
    *("consumer-failing", "dead-letters", "hook-failed", "version-reused", "events-parked"),
    *("schedule-blocked:warning", "consumer-retrying"),
    # Delays.
    *("backlog-old:warning", "delayed-overdue:warning"),
    *("group-missing", "jobs-orphaned", "consumer-gap:warning", "group-behind"),
    *("schedule-overdue:warning", "version-reused:warning", "events-parked:warning", "copy-unsynced:warning"),
    # Advice.
    "name-shared",
    *("topic-unknown", "topic-unread", "outbox-absent", "oldest-transaction", "cleanup-delayed", "doctor:warning"),
)
_START_REMEDY: Final = "Start it, or check that it can reach its database."
_STALL_REMEDY: Final = "Check its log and /livez for a hanging handler or an unavailable database."
#: How long a call may run beside a backlog of that age before it counts as hanging, unless its timeout is longer.
_HANGING_SECONDS: Final = 3600


def problems(found: Overview, thresholds: Thresholds = DEFAULT_THRESHOLDS) -> list[Finding]:
    """Return current problems and their remedies, most harmful first."""
    return sorted((finding for check in _CHECKS for finding in check(found, thresholds)), key=harm_rank)


def harm_rank(finding: Finding) -> tuple[int, bool]:
    """Return the sort key that puts the most harmful finding first."""
    code = finding.code if finding.code in BY_HARM else "doctor"
    with_level = f"{code}:{finding.level}"
    return BY_HARM.index(with_level if with_level in BY_HARM else code), finding.level != "error"


def unknown_topic(consumer: str, topic: str, existing: Iterable[str], *, has_outbox: bool) -> Finding:
    """Report a subscription to a topic without events, and suggest the most similar of the `existing` topics."""
    fact = "on which nothing was ever recorded in this outbox" if has_outbox else "of which Redis has no events"
    return warning(
        "topic-unknown",
        f"consumer {consumer} reads {_source(topic)}, {fact}",
        f"{suggest_topic(topic, existing)}If the name is wrong, correct it and restart the consumer. A producer in "
        "another database needs a relay on its own database, with the same REDIS_URL and OUTBOX_KEY_PREFIX. "
        "If the producer has not recorded an event yet, its first one ends this warning.",
    ).about(consumer, [topic])


class _GroupRemedies:
    """Chooses the form of `outbox drop-group` to suggest. Without ``--topic``, it drops all of a consumer's groups."""

    def __init__(self, status: Status, thresholds: Thresholds) -> None:
        self._streams = status.streams
        self._foreign = {each.stream for each in status.streams if each.is_foreign}
        self._has_outbox = status.has_outbox
        self._consumers = {each.name: each for each in status.consumers}
        self._absent = {each.name for each in consumer_states(status, thresholds) if each.state == "absent"}

    def needs_start(self, name: str, stream: str) -> bool:
        """Whether the stream waits for the consumer's ``start``. That gap has its own problem and remedy."""
        consumer = self._consumers.get(name) or ConsumerStatus(name, [])
        return any(gap.stream == stream and gap.condition == "needs_start" for gap in consumer.gaps)

    def remedy(self, name: str, stream: str, if_subscribed: str, after_decommissioning: str = "") -> str:
        """Return the remedy for a problem of a consumer's group, given the advice for a group that it still reads."""
        consumer = self._consumers.get(name) or ConsumerStatus(name, [])
        topic = topic_of(stream)
        where = " with the producer's database" if stream in self._foreign or not self._has_outbox else ""
        leave = f"`outbox drop-group {name} --topic {topic}`{where}"
        if consumer.has_left(topic):
            return (
                f"Subscribe the consumer to {_source(topic)} again, or leave it for good with {leave}. "
                "If a stopped service shares this name, start it instead, and rename one of them."
            )
        if name not in self._absent:
            return if_subscribed
        if consumer.reported_seconds is None and self._known_topics(consumer) - {topic}:
            return f"{if_subscribed} If it no longer reads {_source(topic)}, run {leave}."
        return f"{if_subscribed} If it is decommissioned, run `outbox drop-group {name}`{where}.{after_decommissioning}"

    def _known_topics(self, consumer: ConsumerStatus) -> set[str]:
        streams = [each.stream for each in self._streams for group in each.groups if group.name == consumer.name]
        return {*consumer.topics, *map(topic_of, streams)}


def _subscribed_topics(found: Overview) -> set[str]:
    subscribed = {topic for consumer in found.status.consumers for topic in consumer.topics}
    return subscribed | {topic_of(stream.stream) for stream in found.status.streams if stream.groups}


def _source(stream: str) -> str:
    return f"queue {queue_of(stream)}" if is_queue(stream) else f"topic {topic_of(stream)}"


def _redis(found: Overview, _: Thresholds) -> Iterator[Finding]:
    if found.status.redis_error:
        outbox = "the outbox" if found.status.has_outbox else "the producer's outbox"
        yield error(
            "redis-unavailable",
            f"Redis is unavailable: {found.status.redis_error.removeprefix('Redis: ').rstrip('.')}",
            f"Events remain in {outbox}. Check that Redis is running and REDIS_URL is correct.",
        )


def _failures(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    for consumer in sorted(found.status.consumers, key=lambda consumer: -total(consumer.failures)):
        if not _is_unrelated(found.status, consumer):
            yield from consumer_problems(consumer, thresholds)


def _stuck_events(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    for stuck in stuck_events(found.status, thresholds):
        consumer = stuck.consumer
        if _is_unrelated(found.status, consumer):
            continue
        name = consumer.name
        waiting = describe(stuck.failures, f"waiting {failure_noun(consumer)}") + report_age(consumer)
        show = f"To list what is waiting, run `consumer waiting {name}`.{database_note(consumer)}"
        if stuck.cause == "stalled":
            problem = error("consumer-stalled", f"consumer {name} is stalled: {waiting}", f"{_STALL_REMEDY} {show}")
        else:
            problem = error("consumer-absent", f"consumer {name} is not running: {waiting}", f"{_START_REMEDY} {show}")
        yield problem.about(name, [topic_of(each.stream) for each in stuck.failures])


def _is_unrelated(status: Status, consumer: ConsumerStatus) -> bool:
    return _is_remote(status, consumer) and _reads_only_unknown_topics(status, consumer)


def _is_remote(status: Status, consumer: ConsumerStatus) -> bool:
    """Return whether a consumer is known only from the Redis that it shares, and so may belong to another team."""
    return status.has_outbox and not consumer.is_local


def _reads_only_unknown_topics(status: Status, consumer: ConsumerStatus) -> bool:
    unknown = {topic for topic in status.unknown_topics if not is_queue(topic)}
    return bool(consumer.topics) and unknown.issuperset(consumer.topics)


def unpublished_seconds(status: Status) -> float:
    """Return the age of the oldest unpublished event, outside of paused streams."""
    ages = [age for _, age in status.unsealed.values()]
    ages += [stream.unpublished_seconds or 0 for stream in status.streams if stream.unpublished and not stream.paused]
    return max(ages, default=0.0)


def is_producer(status: Status) -> bool:
    """Return whether the database needs a relay. Django creates an outbox even for a service that only consumes."""
    if not status.has_outbox:
        return False
    has_events = status.batch or status.unsealed or status.delayed_events
    is_unused = not (has_events or status.relays or status.stale or status.moved)
    only_consumes = bool(status.streams) and all(stream.is_foreign for stream in status.streams)
    return not (is_unused and only_consumes)


def _relay(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    if not is_producer(found.status):
        return
    status = found.status
    age = unpublished_seconds(status)
    backlog = f"{format_count(status.unpublished, 'unpublished event')}, oldest {format_duration(age)}"
    overdue = _overdue_seconds(status)
    waiting = []
    if status.unpublished:
        waiting.append(backlog)
    if overdue:
        waiting.append(_describe_overdue(status))
    if problem := relay_problem(
        stale=status.stale,
        is_moved=status.moved,
        relays=status.relays,
        backlog="; ".join(waiting),
        is_relay_expected=True,
        may_be_restarting=max(age, overdue) <= min(thresholds.max_age_seconds, RESTART_SECONDS),
    ):
        yield problem
    elif age > thresholds.max_age_seconds and not status.redis_error:
        yield error(
            "backlog-old", f"publishing is behind: {backlog}", "Check that a relay is running, and read its log."
        )
    elif age > RESTART_SECONDS and not status.redis_error:
        yield warning("backlog-old", f"publishing is behind: {backlog}", "Check the relay's log.")


def _overdue_seconds(status: Status) -> float:
    delayed = status.delayed_total
    return delayed.overdue_seconds if delayed else 0.0


def _describe_overdue(status: Status) -> str:
    due = sum(each.due for each in (status.delayed_events or {}).values())
    return f"{format_count(due, 'delayed event')} overdue by up to {format_duration(_overdue_seconds(status))}"


def _delayed_events(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    status = found.status
    if status.relays == 0 or status.stale or status.moved or status.redis_error:  # reported as the cause
        return
    allowed = min(thresholds.max_age_seconds, RESTART_SECONDS)
    topics = sorted(topic for topic, each in (status.delayed_events or {}).items() if each.overdue_seconds > allowed)
    if not topics:
        return
    report = error if _overdue_seconds(status) > thresholds.max_age_seconds else warning
    what = f"{_describe_overdue(status)}, in {', '.join(map(_source, topics))}"
    yield report("delayed-overdue", what, _overdue_remedy(found)).about(topics=topics)


def _overdue_remedy(found: Overview) -> str:
    if lacks := found.facts.outbox.relay_lacks:
        causes = "; ".join(f"{login} lacks {', '.join(missing)}" for login, missing in lacks.items())
        return f"The relay's login {causes}. Grant that, or reapply the output of `outbox roles`."
    if found.status.relays is None:
        return "Check that a relay is running, read its log, and run `outbox doctor` with its role."
    return "Unless the number is falling, look for delayed_events_refused in the relay's log."


def _backlogs(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    remedies = _GroupRemedies(found.status, thresholds)
    for delay in delays(found.status, thresholds):
        name = delay.backlog.consumer
        problem = _delay_problem(found, delay, remedies, thresholds)
        yield problem.about(name or None, [topic_of(delay.backlog.stream)])


def _delay_problem(found: Overview, delay: Delay, remedies: _GroupRemedies, thresholds: Thresholds) -> Finding:
    backlog = delay.backlog
    name, stream, idle, queue = backlog.consumer, backlog.stream, backlog.idle_seconds, is_queue(backlog.stream)
    what = (
        f"{format_count(backlog.count, 'unprocessed job' if queue else 'unprocessed event')} in "
        f"{_source(stream) if queue else f'stream {stream}'}, oldest {format_duration(backlog.seconds)}"
    )
    if not name:
        do = suggest_topic(stream, _subscribed_topics(found)) + _unowned_remedy(stream)
        return error("consumer-absent", f"no consumer is running: {what}", do)
    if delay.cause == "behind":
        return _behind_problem(found, backlog, what, thresholds)
    if delay.cause == "stalled":
        return error("consumer-stalled", f"consumer {name} is stalled: {what}", _STALL_REMEDY)
    do = remedies.remedy(name, stream, _START_REMEDY)
    if delay.cause == "unsubscribed":
        return error("consumer-absent", f"consumer {name} no longer reads {_source(stream)}: {what}", do)
    seen = "is not running" if idle is None else f"was last seen {format_duration(idle)} ago"
    return error("consumer-absent", f"consumer {name} {seen}: {what}", do)


def _behind_problem(found: Overview, backlog: Backlog, what: str, thresholds: Thresholds) -> Finding:
    """A worker reports and renews its claims while a call hangs, so only the call's duration shows the stall."""
    name = backlog.consumer
    allowed = max(_HANGING_SECONDS, thresholds.max_age_seconds)
    workers = [each for each in found.facts.redis.reports.workers if each.consumer == name]
    for worker in workers:
        for call in worker.calls:
            if backlog.seconds > allowed and call.seconds > max(allowed, call.timeout_seconds or 0):
                running = f"{call.type} {call.id} has been running for {format_duration(call.seconds)}"
                do = (
                    f"Set timeout_seconds to the longest time that {call.type} may take. "
                    f"If the call hangs, restart the worker {worker.process}, and the call runs again."
                )
                return error("consumer-stalled", f"consumer {name} is stalled: {what}; {running}", do)
    do = "Check the consumer's log, and add processes if needed."
    return warning("group-behind", f"consumer {name} is behind: {what}", do)


def _groups(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    remedies = _GroupRemedies(found.status, thresholds)
    for stream in found.status.streams:
        for group in stream.groups:
            if group.there is False:
                do = remedies.remedy(group.name, stream.stream, "A running worker recreates the group.")
                yield group_missing(group.name, stream.stream, do)
    for queue in found.status.queues or ():
        if queue.orphaned:
            yield warning(
                "jobs-orphaned",
                f"queue {queue.queue} has {format_count(queue.orphaned, 'orphaned job')} with an expired or lost claim",
                "Check that a worker is running. It reclaims orphaned jobs automatically.",
            ).about(queue.group, [QUEUE_PREFIX + queue.queue])


def _cleanup(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    retention = found.status.retention_seconds or math.inf
    remedies = _GroupRemedies(found.status, thresholds)
    for stream in found.status.streams:
        if stream.is_foreign:  # its outbox has its own retention
            continue
        for cause, do in _cleanup_delays(stream, retention, thresholds.max_age_seconds, remedies):
            what = f"cleanup of {_source(stream.stream)} waits for {cause}"
            yield warning("cleanup-delayed", what, do).about(topics=[topic_of(stream.stream)])


def _cleanup_delays(
    stream: StreamStatus, retention: float, max_age: float, remedies: _GroupRemedies
) -> Iterator[tuple[str, str]]:
    """Yield each reason that a stream's events outlast their retention, and its remedy."""
    expires_unread = stream.paused and not stream.groups and not is_queue(stream.stream)
    if (age := stream.unpublished_seconds or 0) > retention and not expires_unread:
        cause = f"unpublished events of stream {stream.stream}, oldest {format_duration(age)}"
        yield cause, "Check that a relay is running, and that the stream is neither paused nor unusable."
    if (age := stream.oldest_seconds or 0) > retention:
        yield f"jobs without a consumer, oldest {format_duration(age)}", _unowned_remedy(stream.stream)
    for group in stream.groups:
        # A shorter wait is routine: a worker checks for missing events whenever it cannot rule out a restore.
        age = group.backfill_seconds or 0
        if age > max_age and not remedies.needs_start(group.name, stream.stream):
            cause = f"the backfill of consumer {group.name}, pending for {format_duration(age)}"
            do = (
                f"To cancel the backfill, run `consumer gaps dismiss {group.name} --stream {stream.stream} --pending`. "
                "Otherwise keep the consumer running until it finishes."
            )
            yield cause, remedies.remedy(group.name, stream.stream, do)
        if (age := group.unacknowledged_seconds or 0) > retention:
            cause = f"consumer {group.name} to acknowledge stream {stream.stream}, oldest {format_duration(age)}"
            yield cause, remedies.remedy(group.name, stream.stream, "Start the consumer, or let it catch up.")


def _unowned_remedy(stream: str) -> str:
    queue = queue_of(stream)
    return (
        f"Start a consumer of this queue, or remove its jobs with `consumer jobs list {queue}` and "
        f"`consumer jobs cancel {queue} ID`."
    )


def _unknown_topics(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    status = found.status
    remedies = _GroupRemedies(status, thresholds)
    recorded = {*status.unsealed, *(topic_of(stream.stream) for stream in status.streams)}
    recorded |= found.facts.outbox.recorded_topics
    recorded.update(status.delayed_events or ())
    foreign = {topic_of(stream.stream) for stream in status.streams if stream.is_foreign}
    for consumer in status.consumers:
        if consumer.schedules:  # ticks bypass the outbox
            continue
        existing = recorded - {*consumer.topics}
        for topic in sorted({*consumer.topics} & {*status.unknown_topics}):
            finding = unknown_topic(consumer.name, topic, existing, has_outbox=status.has_outbox)
            if not _is_remote(status, consumer):
                forget = f" Then run `consumer forget {consumer.name}` once it has been stopped for an hour."
                yield replace(finding, do=remedies.remedy(consumer.name, topic, finding.do, forget))
            elif suggestion := suggest_topic(topic, existing - foreign):  # otherwise it waits for another producer
                yield replace(finding, do=f"{suggestion}If so, tell the team that runs the consumer.")


def _unread_topics(found: Overview, _: Thresholds) -> Iterator[Finding]:
    # A queue without a consumer is reported as consumer-absent.
    streams = [each for each in found.status.streams if not each.error and not is_queue(each.stream)]
    published = {topic_of(each.stream) for each in streams if each.entries}
    return unread_topics(published, _subscribed_topics(found))


def _unrecorded_tables(found: Overview, _: Thresholds) -> Iterator[Finding]:
    status = found.status
    groups = [(stream.stream, group.name) for stream in status.streams for group in stream.groups]
    readers = readers_by_topic(groups, status.consumers)
    return table_problems(found.facts.outbox.tables, _subscribed_topics(found), readers)


def _transactions(found: Overview, _: Thresholds) -> Iterator[Finding]:
    if found.status.has_outbox and found.oldest_transaction_seconds > TRANSACTION_SECONDS:
        yield warning(
            "oldest-transaction",
            f"a transaction has been open for {format_duration(found.oldest_transaction_seconds)}",
            "To identify it, run `outbox doctor`.",
        )


_CHECKS: Final[Sequence[Callable[[Overview, Thresholds], Iterator[Finding]]]] = (
    _redis,
    loss_problems,
    _failures,
    _relay,
    _delayed_events,
    _backlogs,
    _stuck_events,
    schedule_problems,
    stream_problems,
    _groups,
    _cleanup,
    _unknown_topics,
    _unread_topics,
    _unrecorded_tables,
    _transactions,
)
