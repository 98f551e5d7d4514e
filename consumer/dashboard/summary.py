"""Aggregate status for display: topics, queues and pipeline stages, all from one snapshot."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from outbox.diagnostics.judge.consumers import UngroupedFailures, ungrouped_failures
from outbox.diagnostics.judge.problems import problems, unpublished_seconds
from outbox.diagnostics.judge.states import ConsumerState, backlogs, consumer_states, failure_totals
from outbox.diagnostics.models import (
    GroupStatus,
    Overview,
    QueueBacklog,
    QueueStatus,
    RecordedTableStatus,
    Status,
    StreamStatus,
)
from outbox.diagnostics.rates import StatusSnapshot
from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.store.status import DelayedCount
from outbox.text.counts import LowerBound, format_count
from outbox.text.formatting import format_duration
from outbox.transport import topic_of
from outbox.transport.copies import CopySummary


@dataclass(slots=True)
class Topic:
    """A topic's status across all lanes.

    Attributes:
        groups: One per consumer. Its dead letters and waiting events include those of all the topic's streams.
        former_groups: The totals of each consumer that has failures but no group.
        table: The table that records its changes on this topic.
        delayed: Its delayed events, or None if they are unknown.
    """

    name: str
    unsealed: int = 0
    unsealed_seconds: float | None = None
    streams: list[StreamStatus] = field(default_factory=list)
    groups: list[GroupStatus] = field(default_factory=list)
    former_groups: list[UngroupedFailures] = field(default_factory=list)
    subscribers: list[str] = field(default_factory=list)  # of a topic without events, except former groups
    has_outbox: bool = True  # see `Status.has_outbox`
    table: RecordedTableStatus | None = None
    delayed: DelayedCount | None = None
    copies: list[tuple[str, CopySummary]] = field(default_factory=list)  # with their consumers

    def copies_using(self, column: str) -> list[tuple[str, CopySummary]]:
        """Return the copies that use one of `RecordedTableStatus.columns`."""
        *_, field_name = column.rpartition(" AS ")
        return [(name, copy) for name, copy in self.copies if field_name in copy.fields]

    @property
    def entries(self) -> int | None:
        """The number of stream entries, or None if a stream cannot be inspected."""
        return None if any(stream.error for stream in self.streams) else sum(stream.entries for stream in self.streams)

    @property
    def unpublished(self) -> int | None:
        """The number of unpublished events, or None if Redis is unavailable or only other outboxes publish it."""
        sealed = sum_known(stream.unpublished for stream in self.streams)
        return None if sealed is None or not self.has_outbox else self.unsealed + sealed

    @property
    def unpublished_seconds(self) -> float | None:
        return oldest([self.unsealed_seconds, *(stream.unpublished_seconds for stream in self.streams)])


def sum_known(numbers: Iterable[int | None]) -> int | None:
    """Sum the known values. Return None if the input is non-empty and all values are None."""
    values = list(numbers)
    return None if values and all(n is None for n in values) else sum(n or 0 for n in values)


def oldest(ages: Iterable[float | None]) -> float | None:
    """Return the greatest known age."""
    return max((age for age in ages if age is not None), default=None)


def topics(found: Overview) -> list[Topic]:
    """Return the topics sorted by name, excluding queues."""
    status = found.status
    by_name: dict[str, Topic] = {}
    for name, (count, age) in status.unsealed.items():
        by_name[name] = Topic(name, count, age)
    for stream in status.streams:
        by_name.setdefault(topic_of(stream.stream), Topic(topic_of(stream.stream))).streams.append(stream)
    for name in {*status.unknown_topics} | (_expected_topics(status) - by_name.keys()):
        by_name[name] = Topic(name, subscribers=[each.name for each in status.consumers if name in each.topics])
    for table in status.recorded_tables:
        by_name.setdefault(table.topic, Topic(table.topic)).table = table
    ungrouped = _ungrouped_by_topic(found)
    for topic in by_name.values():
        topic.has_outbox = status.has_outbox
        if status.delayed_events is not None:
            topic.delayed = status.delayed_events.get(topic.name, DelayedCount(0))
        for consumer in status.consumers:
            topic.copies += [(consumer.name, copy) for copy in consumer.copies if copy.topic == topic.name]
        by_consumer = ungrouped.get(topic.name, {})
        for name, lanes in _groups_by_name(topic.streams).items():
            group = _merge_lanes(lanes)
            if more := by_consumer.pop(name, None):
                group = replace(group, dead=(group.dead or 0) + more.dead, waiting=(group.waiting or 0) + more.waiting)
            topic.groups.append(group)
        topic.former_groups = [by_consumer[name] for name in sorted(by_consumer)]
        topic.subscribers = [name for name in topic.subscribers if name not in by_consumer]
    return [by_name[name] for name in sorted(by_name) if not is_queue(name)]


def _expected_topics(status: Status) -> set[str]:
    """Return the topics that this database records or reads. A recorded table's has no stream until its first event."""
    names = {table.topic for table in status.recorded_tables}
    names.update(status.delayed_events or ())
    if not status.redis_error:
        names.update(topic for each in status.consumers if each.is_local for topic in each.topics)
    return names


def queues(status: Status) -> list[QueueStatus]:
    """Return the queues sorted by name. A snapshot has no priorities, due times or finished jobs."""
    dead, waiting = failure_totals(status, lambda _, stream: topic_of(stream))
    streams = {each.stream: each for each in status.streams if not each.is_foreign}
    known = {each.name for each in status.consumers}
    rows = []
    for queue in _merge_outboxes(status.queues or ()):
        topic = QUEUE_PREFIX + queue.queue
        stream = streams.get(topic)
        consumer = queue.group or (stream.groups[0].name if stream and stream.groups else None)
        is_counted = consumer is None or consumer in known
        rows.append(
            QueueStatus(
                queue.queue,
                consumer,
                whole=stream is None or stream.published_batch is not None,
                ready={"any": queue.counts["ready"]},
                oldest_ready_seconds=queue.oldest_ready_seconds,
                delayed=queue.counts["delayed"],
                next_due=None,
                running=queue.counts["running"],
                orphaned=queue.orphaned,
                waiting=waiting[topic] if is_counted else None,
                dead=dead[topic] if is_counted else None,
                kept={},
            )
        )
    return rows


def _merge_outboxes(parts: Iterable[QueueBacklog]) -> list[QueueBacklog]:
    """Add up each queue's jobs from several outboxes. The result is sorted by name."""
    merged: dict[str, QueueBacklog] = {}
    for part in parts:
        if other := merged.get(part.queue):
            merged[part.queue] = replace(
                other,
                group=other.group or part.group,
                counts={status: count + part.counts.get(status, 0) for status, count in other.counts.items()},
                orphaned=other.orphaned + part.orphaned,
                oldest_ready_seconds=oldest([other.oldest_ready_seconds, part.oldest_ready_seconds]),
            )
        else:
            merged[part.queue] = part
    return [merged[name] for name in sorted(merged)]


def states(snapshot: StatusSnapshot | None) -> dict[str, ConsumerState]:
    """Return the consumers' states by name."""
    return {each.name: each for each in consumer_states(snapshot.found.status)} if snapshot else {}


def most_delayed(candidates: Sequence[Topic], limit: int) -> list[Topic]:
    """Return up to `limit` topics with the oldest backlogs, sorted by name."""

    def backlog_age(topic: Topic) -> float:
        return oldest([topic.unpublished_seconds, *(group.unacknowledged_seconds for group in topic.groups)]) or 0

    return sorted(sorted(candidates, key=backlog_age, reverse=True)[:limit], key=lambda topic: topic.name)


def _ungrouped_by_topic(found: Overview) -> dict[str, dict[str, UngroupedFailures]]:
    """Sum the failures that no group counts, by topic and consumer."""
    totals: dict[str, dict[str, UngroupedFailures]] = {}
    for each in ungrouped_failures(found):
        topic = topic_of(each.stream)
        by_consumer = totals.setdefault(topic, {})
        total = by_consumer.get(each.consumer, UngroupedFailures(topic, each.consumer, 0, 0))
        by_consumer[each.consumer] = replace(total, dead=total.dead + each.dead, waiting=total.waiting + each.waiting)
    return totals


def _groups_by_name(streams: Iterable[StreamStatus]) -> dict[str, list[GroupStatus]]:
    by_name: dict[str, list[GroupStatus]] = {}
    for stream in streams:
        for group in stream.groups:
            by_name.setdefault(group.name, []).append(group)
    return dict(sorted(by_name.items()))


def _merge_lanes(lanes: Sequence[GroupStatus]) -> GroupStatus:
    """Aggregate a group's status across a topic's lanes."""
    existence = [group.there for group in lanes]
    return replace(
        lanes[0],
        unacknowledged=sum(group.unacknowledged for group in lanes),
        unacknowledged_seconds=oldest(group.unacknowledged_seconds for group in lanes),
        undelivered=sum_known(group.undelivered for group in lanes),
        pending=sum(group.pending for group in lanes),
        oldest_pending_seconds=oldest(group.oldest_pending_seconds for group in lanes),
        still_seconds=min((group.still_seconds for group in lanes if group.still_seconds is not None), default=None),
        idle_seconds=min((group.idle_seconds for group in lanes if group.idle_seconds is not None), default=None),
        there=False if False in existence else existence[0],
        dead=sum_known(group.dead for group in lanes),
        waiting=sum_known(group.waiting for group in lanes),
        orphaned=sum_known(group.orphaned for group in lanes),
    )


@dataclass(frozen=True, slots=True)
class Stage:
    """A stage of the event pipeline.

    Attributes:
        name: The stage name, also its series name in the history.
        count: The stage's count, or None if unknown.
        rate: Events per second, or None if not yet known or not measured.
        level: The level of the stage's worst problem.
    """

    name: Literal["unpublished", "streams", "consumers", "failures"]
    count: int | None
    caption: str
    rate: float | None = None
    level: Literal["ok", "warning", "error"] = "ok"


#: The problems that color each stage.
_STAGE_PROBLEMS: Final = {
    "unpublished": ("stale-relay", "relay-missing", "backlog-old", "delayed-overdue", "stream-paused"),
    "streams": ("redis-unavailable", "redis-data-lost", "stream-unusable"),
    "consumers": ("consumer-absent", "consumer-stalled", "consumer-paused", "operator-pause", "group-behind"),
    "failures": (
        "consumer-failing",
        "consumer-retrying",
        "dead-letters",
        "events-lost",
        "events-parked",
        "hook-failed",
        "version-reused",
    ),
}


def stages(snapshot: StatusSnapshot) -> list[Stage]:
    """Return the pipeline stages in order."""
    overview, rates, current = snapshot.found, snapshot.rates, problems(snapshot.found)

    def with_level(stage: Stage) -> Stage:
        levels = {each.level for each in current if each.code in _STAGE_PROBLEMS[stage.name]}
        return replace(stage, level="error" if "error" in levels else "warning" if levels else "ok")

    return [
        with_level(_unpublished_stage(overview.status, rates.recorded if rates else None)),
        with_level(_streams_stage(overview.status, rates.published if rates else None)),
        with_level(_consumers_stage(overview.status, rates.applied_by() if rates else None)),
        with_level(_failures_stage(overview)),
    ]


def _unpublished_stage(status: Status, rate: float | None) -> Stage:
    if not status.has_outbox:
        return Stage("unpublished", None, "unknown: in the producers' databases")
    caption = f"in the outbox, oldest {format_duration(unpublished_seconds(status))}"
    if status.redis_error:
        caption = "or more: Redis is unavailable"
    elif any(stream.paused for stream in status.streams):
        caption = "in the outbox, publishing is paused"
    elif not status.unpublished:
        caption = "no backlog"
    if (delayed := status.delayed_total) and delayed.events:
        caption += f" · {delayed.events:,} delayed"
    return Stage("unpublished", status.unpublished, caption, rate)


def _streams_stage(status: Status, rate: float | None) -> Stage:
    streams = [stream for stream in status.streams if not is_queue(stream.stream)]
    if status.redis_error:
        return Stage("streams", None, "unknown: Redis is unavailable", rate)
    count = sum(stream.entries for stream in streams)
    return Stage("streams", count, f"entries in {format_count(len(streams), 'stream')}", rate)


def _consumers_stage(status: Status, rate: float | None) -> Stage:
    # Only a queue's state in Redis tells due jobs from delayed ones.
    found = [each for each in backlogs(status) if status.queues is not None or not is_queue(each.stream)]
    count, jobs = sum(each.count for each in found), sum(each.count for each in found if is_queue(each.stream))
    age = format_duration(oldest(each.seconds for each in found) or 0)
    caption = f"{_list_counts({'event': count - jobs, 'job': jobs})}, oldest {age}"
    if status.redis_error and not count:
        return Stage("consumers", None, "unknown: Redis is unavailable", rate)
    counts = [each.backlog for each in consumer_states(status)]
    if not status.redis_error and any(each is None or isinstance(each, LowerBound) for each in counts):
        if not count:
            return Stage("consumers", None, "unknown: Redis lacks a stream, or it cannot be read", rate)
        count = LowerBound(count)
    return Stage("consumers", count, caption if count else "no backlog", rate)


def _failures_stage(overview: Overview) -> Stage:
    if overview.failures.dead is None and not overview.status.consumers:
        return Stage("failures", None, "unknown: no access to the consumer tables")
    dead, waiting = failure_totals(overview.status, lambda _, stream: "job" if is_queue(stream) else "event")
    counts = {f"waiting {noun}": waiting[noun] for noun in ("event", "job")}
    counts |= {"dead letter": dead["event"], "dead-lettered job": dead["job"]}
    if not any(counts.values()) and any(each.dead is None for each in consumer_states(overview.status)):
        return Stage("failures", None, "unknown: a consumer has not reported")
    return Stage("failures", sum(counts.values()), _list_counts(counts) or "no failures")


def _list_counts(counts: dict[str, int]) -> str:
    return ", ".join(format_count(count, noun) for noun, count in counts.items() if count)
