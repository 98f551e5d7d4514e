"""Aggregate status for display: lanes by topic, totals, and problems by severity."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from outbox.doctor import Finding
from outbox.envelope import is_queue
from outbox.operations import GroupStatus, Overview, Status, StreamStatus
from outbox.operations.problems import DEFAULT_THRESHOLDS, problems
from outbox.operations.rates import StatusSnapshot, unsealed
from outbox.operations.states import ConsumerState, backlogs, consumer_states
from outbox.text.formatting import format_duration
from outbox.transport import topic_of


@dataclass(slots=True)
class Topic:
    """A topic's status across all lanes."""

    name: str
    unsealed: int = 0
    unsealed_seconds: float | None = None
    streams: list[StreamStatus] = field(default_factory=list)
    groups: list[GroupStatus] = field(default_factory=list)
    subscribers: list[str] = field(default_factory=list)  # only for a topic on which nothing was ever recorded

    @property
    def entries(self) -> int | None:
        """The number of stream entries, or None if a stream cannot be inspected."""
        return None if any(stream.error for stream in self.streams) else sum(stream.entries for stream in self.streams)

    @property
    def unpublished(self) -> int | None:
        """The number of unpublished events, or None if Redis is unavailable."""
        sealed = sum_known(stream.unpublished for stream in self.streams)
        return None if sealed is None else self.unsealed + sealed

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


def topics(status: Status) -> list[Topic]:
    """Return the topics sorted by name, excluding queues."""
    by_name: dict[str, Topic] = {}
    for name, (count, age) in status.unsealed.items():
        by_name[name] = Topic(name, count, age)
    for stream in status.streams:
        by_name.setdefault(topic_of(stream.stream), Topic(topic_of(stream.stream))).streams.append(stream)
    for name in status.unknown_topics:
        by_name[name] = Topic(name, subscribers=[each.name for each in status.consumers if name in each.topics])
    for topic in by_name.values():
        topic.groups = [_merge_lanes(groups) for groups in _groups_by_name(topic.streams).values()]
    return [by_name[name] for name in sorted(by_name) if not is_queue(name)]


def states(snapshot: StatusSnapshot | None) -> dict[str, ConsumerState]:
    """Return the consumers' states by name."""
    return {each.name: each for each in consumer_states(snapshot.found.status)} if snapshot else {}


def most_delayed(candidates: Sequence[Topic], limit: int) -> list[Topic]:
    """Return up to `limit` topics with the oldest backlogs, sorted by name."""

    def backlog_age(topic: Topic) -> float:
        return oldest([topic.unpublished_seconds, *(group.unacknowledged_seconds for group in topic.groups)]) or 0

    return sorted(sorted(candidates, key=backlog_age, reverse=True)[:limit], key=lambda topic: topic.name)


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
        level: The stage's health.
        rate: Events per second, or None if not yet known or not measured.
    """

    name: Literal["outbox", "unpublished", "streams", "consumers", "failures"]
    count: int | None
    level: Literal["ok", "warning", "error"]
    caption: str
    rate: float | None = None


def stages(snapshot: StatusSnapshot) -> list[Stage]:
    """Return the pipeline stages in order."""
    overview, rates = snapshot.found, snapshot.rates
    return [
        _outbox_stage(overview, rates.recorded if rates else None),
        _unpublished_stage(overview.status),
        _streams_stage(overview.status, rates.published if rates else None),
        _consumers_stage(overview.status, sum(rates.applied.values()) if rates else None),
        _failures_stage(overview),
    ]


def _outbox_stage(overview: Overview, rate: float | None) -> Stage:
    count, age = unsealed(overview), oldest(age for _, age in overview.status.unsealed.values())
    caption = f"awaiting a relay, oldest {format_duration(age or 0)}" if count else "no backlog"
    return Stage("outbox", count, "error" if overview.status.relays == 0 and count else "ok", caption, rate)


def _unpublished_stage(status: Status) -> Stage:
    count = sum_known(stream.unpublished for stream in status.streams)
    paused = any(stream.paused for stream in status.streams)
    if count is None:
        caption = "unknown: Redis is unavailable"
    elif count:
        caption = "awaiting Redis, paused" if paused else "awaiting Redis"
    else:
        caption = "none awaiting Redis"
    return Stage("unpublished", count, "error" if status.redis_error or paused else "ok", caption)


def _streams_stage(status: Status, rate: float | None) -> Stage:
    streams = [stream for stream in status.streams if not is_queue(stream.stream)]
    caption = "entries in 1 stream" if len(streams) == 1 else f"entries in {len(streams)} streams"
    if status.redis_error:
        return Stage("streams", None, "error", caption, rate)
    count = sum(stream.entries for stream in streams)
    return Stage("streams", count, "warning" if any(stream.error for stream in streams) else "ok", caption, rate)


def _consumers_stage(status: Status, rate: float | None) -> Stage:
    found = backlogs(status)
    count, age = sum(each.count for each in found), oldest(each.seconds for each in found) or 0
    caption = f"in backlog, oldest {format_duration(age)}" if count else "no backlog"
    return Stage("consumers", count, "warning" if age > DEFAULT_THRESHOLDS.max_age_seconds else "ok", caption, rate)


def _failures_stage(overview: Overview) -> Stage:
    if overview.failures.dead is None and not overview.status.consumers:
        return Stage("failures", None, "ok", "unknown: no access to the consumer tables")
    consumers = consumer_states(overview.status)
    waiting, dead = sum(each.waiting for each in consumers), sum(each.dead for each in consumers)
    if not (waiting or dead):
        return Stage("failures", 0, "ok", "no retries or dead letters")
    return Stage("failures", waiting + dead, "warning", f"{waiting:,} waiting, {dead:,} dead")


_CONSUMERS: Final = ("consumers.overview", "Consumers")
#: The detail page per finding code. None if the overview has the details. Other findings link to the doctor page.
DETAIL_PAGES: Final = {
    "backlog-old": ("topics", "Topics"),
    "stream-paused": ("topics", "Topics"),
    "topic-unknown": None,
    "topic-unread": None,
    "group-behind": _CONSUMERS,
    "consumer-absent": _CONSUMERS,
    "consumer-outdated": None,
    "outbox-absent": None,
    "consumer-stalled": _CONSUMERS,
    "consumer-failing": _CONSUMERS,
    "consumer-retrying": _CONSUMERS,
    "consumer-paused": _CONSUMERS,
    "operator-pause": _CONSUMERS,
    "events-parked": _CONSUMERS,
    "dead-letters": ("dead.consumers", "Dead letters"),
    "jobs-orphaned": ("jobs.overview", "Jobs"),
}


def merge_problems(snapshot: StatusSnapshot | None, findings: Iterable[Finding]) -> list[Finding]:
    """Merge current problems with the doctor's findings, errors first.

    A finding with the code of a current problem is omitted. The doctor's warnings are combined into one entry.
    """
    merged = problems(snapshot.found) if snapshot else []
    reported = {finding.code for finding in merged}
    additional = [finding for finding in findings if finding.code not in reported]
    merged += [finding for finding in additional if finding.level == "error"]
    if codes := [finding.code for finding in additional if finding.level == "warning"]:
        message = "doctor reports 1 warning" if len(codes) == 1 else f"doctor reports {len(codes)} warnings"
        merged.append(Finding("doctor", "warning", message, "Checks: " + ", ".join(dict.fromkeys(codes))))
    return sorted(merged, key=lambda finding: finding.level != "error")
