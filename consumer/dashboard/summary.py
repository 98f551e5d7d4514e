"""Aggregate status for display: lanes by topic, totals, and problems by severity."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from outbox.doctor import Finding
from outbox.envelope import is_queue
from outbox.operations import GroupStatus, Status, StreamStatus
from outbox.operations.rates import BEHIND_SECONDS, StatusSnapshot, problems, unsealed
from outbox.text.formatting import format_duration
from outbox.transport.base import topic_of


@dataclass(slots=True)
class Topic:
    """A topic's status across all lanes."""

    name: str
    unsealed: int = 0
    unsealed_seconds: float | None = None
    streams: list[StreamStatus] = field(default_factory=list)
    groups: list[GroupStatus] = field(default_factory=list)

    @property
    def entries(self) -> int:
        return sum(stream.entries for stream in self.streams)

    @property
    def unpublished(self) -> int | None:
        """The number of unpublished events, or None if Redis is unavailable."""
        return self.unsealed + total if (total := add(each.unpublished for each in self.streams)) is not None else None

    @property
    def unpublished_seconds(self) -> float | None:
        return oldest([self.unsealed_seconds, *(stream.unpublished_seconds for stream in self.streams)])


def add(numbers: Iterable[int | None]) -> int | None:
    """Sum the known values. Return None if the input is non-empty and all values are None."""
    known = list(numbers)
    return None if known and all(n is None for n in known) else sum(n or 0 for n in known)


def oldest(ages: Iterable[float | None]) -> float | None:
    """Return the greatest known age."""
    return max((age for age in ages if age is not None), default=None)


def topics(status: Status) -> list[Topic]:
    """Return the topics sorted by name, excluding queues."""
    found: dict[str, Topic] = {}
    for name, (count, age) in status.unsealed.items():
        found[name] = Topic(name, count, age)
    for stream in status.streams:
        found.setdefault(topic_of(stream.stream), Topic(topic_of(stream.stream))).streams.append(stream)
    for topic in found.values():
        topic.groups = [_together(groups) for groups in _by_name(topic.streams).values()]
    return [found[name] for name in sorted(found) if not is_queue(name)]


def foremost(found: Sequence[Topic], most: int) -> list[Topic]:
    """Return up to `most` topics with the oldest backlogs, sorted by name."""

    def waits(topic: Topic) -> float:
        return oldest([topic.unpublished_seconds, *(group.unacknowledged_seconds for group in topic.groups)]) or 0

    return sorted(sorted(found, key=waits, reverse=True)[:most], key=lambda topic: topic.name)


def _by_name(streams: Iterable[StreamStatus]) -> dict[str, list[GroupStatus]]:
    found: dict[str, list[GroupStatus]] = {}
    for stream in streams:
        for group in stream.groups:
            found.setdefault(group.name, []).append(group)
    return dict(sorted(found.items()))


def _together(lanes: Sequence[GroupStatus]) -> GroupStatus:
    """Aggregate a group's status across a topic's lanes."""
    there = [group.there for group in lanes]
    return replace(
        lanes[0],
        unacknowledged=sum(group.unacknowledged for group in lanes),
        unacknowledged_seconds=oldest(group.unacknowledged_seconds for group in lanes),
        undelivered=add(group.undelivered for group in lanes),
        pending=sum(group.pending for group in lanes),
        oldest_pending_seconds=oldest(group.oldest_pending_seconds for group in lanes),
        still_seconds=min((group.still_seconds for group in lanes if group.still_seconds is not None), default=None),
        idle_seconds=min((group.idle_seconds for group in lanes if group.idle_seconds is not None), default=None),
        there=False if False in there else there[0],
        dead=add(group.dead for group in lanes),
        waiting=add(group.waiting for group in lanes),
        orphaned=add(group.orphaned for group in lanes),
    )


@dataclass(frozen=True, slots=True)
class Station:
    """A stage of the event pipeline.

    Attributes:
        name: The stage name, also its series name in the history.
        number: The stage's count, or None if unknown.
        level: The stage's health.
        rate: Events per second, or None if not yet known or not measured.
    """

    name: Literal["outbox", "batches", "streams", "consumers", "effects"]
    number: int | None
    level: Literal["ok", "warning", "error"]
    says: str
    rate: float | None = None


def stations(look: StatusSnapshot) -> list[Station]:
    """Return the pipeline stages in order."""
    found, status, rates = look.found, look.found.status, look.rates
    new, new_seconds = unsealed(found), oldest(age for _, age in status.unsealed.values())
    unpublished = add(stream.unpublished for stream in status.streams)
    paused = any(stream.paused for stream in status.streams)
    streams = [stream for stream in status.streams if not is_queue(stream.stream)]
    groups = [group for stream in streams for group in stream.groups]
    queues = found.queues or []
    # Delayed jobs do not count as backlog.
    behind = sum(group.unacknowledged for group in groups)
    behind += sum(queue.counts["ready"] + queue.counts["running"] for queue in queues)
    behind_seconds = oldest(
        [*(group.unacknowledged_seconds for group in groups), *(queue.oldest_ready_seconds for queue in queues)]
    )
    dead, waiting = (None if each is None else sum(each.values()) for each in (found.aside.dead, found.aside.waiting))
    return [
        Station(
            "outbox", new, "error" if status.relays == 0 and new else "ok",
            f"recorded, the oldest {format_duration(new_seconds or 0)} ago" if new else "all taken up",
            rates.recorded if rates else None,
        ),
        Station(
            "batches", unpublished, "error" if status.redis_error or paused else "ok",
            "not known: Redis does not answer" if unpublished is None
            else f"sealed and not published{', paused' if paused else ''}" if unpublished else "all published",
        ),
        Station(
            "streams", None if status.redis_error else sum(stream.entries for stream in streams),
            "error" if status.redis_error else "warning" if any(stream.error for stream in streams) else "ok",
            "entries in 1 stream" if len(streams) == 1 else f"entries in {len(streams)} streams",
            rates.published if rates else None,
        ),
        Station(
            "consumers", behind, "warning" if (behind_seconds or 0) > BEHIND_SECONDS else "ok",
            f"to do, the oldest {format_duration(behind_seconds or 0)} old" if behind else "all done",
            sum(rates.applied.values()) if rates else None,
        ),
        Station(
            "effects", dead, "warning" if dead else "ok",
            "dead letters: their tables are elsewhere" if dead is None
            else f"dead letters, {waiting:,} wait for another try" if waiting else "dead letters",
        ),
    ]  # fmt: skip


#: The detail page per finding code. Other findings link to the doctor page.
PAGES: Final = {
    "backlog-old": ("topics", "Topics"),
    "stream-paused": ("topics", "Topics"),
    "group-behind": ("topics", "Topics"),
    "dead-letters": ("dead.consumers", "Dead letters"),
    "jobs-orphaned": ("jobs.overview", "Jobs"),
}


def troubles(look: StatusSnapshot | None, findings: Iterable[Finding]) -> list[Finding]:
    """Merge current problems with the doctor's findings, errors first."""
    found = problems(look.found) if look else []
    known = {finding.code for finding in found}
    wrong = [each for each in findings if each.level != "ok" and each.code not in known]
    found += [each for each in wrong if each.level == "error"]
    if codes := [each.code for each in wrong if each.level == "warning"]:
        what = "the doctor has a warning" if len(codes) == 1 else f"the doctor has {len(codes)} warnings"
        found.append(Finding("doctor", "warning", what, ", ".join(dict.fromkeys(codes))))
    return sorted(found, key=lambda finding: finding.level != "error")
