"""A consumer's state and backlog. Every command and page that shows one takes it from here."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from outbox.diagnostics.judge.failures import (
    dead_noun,
    describe_failing,
    describe_pause,
    describe_paused_topics,
    failure_noun,
    in_state,
    report_age,
    total,
)
from outbox.diagnostics.models import DEFAULT_THRESHOLDS, GroupStatus, Status, Thresholds
from outbox.envelope import is_queue
from outbox.text.counts import LowerBound, format_count
from outbox.text.formatting import format_duration
from outbox.transport import topic_of
from outbox.transport.reports import ConsumerStatus, FailureSummary

State = Literal["running", "catching up", "backfilling", "paused", "failing", "absent"]

#: Backlog age that a routine restart of a relay or consumer stays below.
RESTART_SECONDS: Final = 10.0


@dataclass(frozen=True, slots=True)
class ConsumerState:
    """What a consumer is doing, across its topics or queues in one `Status`.

    Attributes:
        detail: One sentence that explains the state. It may contain an operator's text.
        workers: Running workers. Like each of the following figures, it is None if unknown.
        backlog: Events that it has not acknowledged, or jobs that are due or running.
        lag_seconds: Age of the oldest of them, not counting running jobs. 0 without a backlog.
        waiting: Events waiting for a retry, a handler or an earlier version.
        dead: Dead letters.
    """

    name: str
    state: State
    detail: str
    workers: int | None
    backlog: int | None
    lag_seconds: float | None
    waiting: int | None
    dead: int | None


@dataclass(frozen=True, slots=True)
class Backlog:
    """A consumer's unfinished work in one stream or queue.

    Attributes:
        consumer: Empty for a queue that no consumer has opened.
        seconds: See `ConsumerState.lag_seconds`.
        is_published: Whether a worker could read any of it. Otherwise it waits for the relay.
        idle_seconds: Time since a worker polled. None if the group has no members.
        still_seconds: Time since the group made progress. None if it never has.
    """

    consumer: str
    stream: str
    count: int
    seconds: float
    is_published: bool
    idle_seconds: float | None
    still_seconds: float | None


@dataclass(frozen=True, slots=True)
class Delay:
    """A published backlog that is too old, and why."""

    backlog: Backlog
    cause: Literal["absent", "unsubscribed", "stalled", "behind"]


@dataclass(frozen=True, slots=True)
class StuckEvents:
    """A consumer's events that wait in its database, and that no worker attends to. They are in no `Backlog`."""

    consumer: ConsumerStatus
    failures: list[FailureSummary]
    cause: Literal["absent", "stalled"]


def consumer_states(status: Status, thresholds: Thresholds = DEFAULT_THRESHOLDS) -> list[ConsumerState]:
    """Return the state of every consumer that has tables, a report or a group, sorted by name."""
    return [each.state() for each in _observations(status, thresholds) if each.consumer.name]


def state_without_outbox(consumer: ConsumerStatus) -> ConsumerState:
    """Return a consumer's state where its outbox cannot be read, so that its backlog is unknown."""
    dead = sum(each.count for each in consumer.failures if each.state == "dead")
    waiting = total(consumer.failures) - dead
    advice = "for its backlog, run `outbox status` with a role that can read the outbox"
    return _Observation(consumer, DEFAULT_THRESHOLDS, [], waiting, dead, unknown_backlog=advice).state()


def delays(status: Status, thresholds: Thresholds) -> list[Delay]:
    """Return the backlogs that are too old, unless a pause or a backfill explains them."""
    return [delay for each in _observations(status, thresholds) for delay in each.delays()]


def stuck_events(status: Status, thresholds: Thresholds) -> list[StuckEvents]:
    """Return the waiting events that no worker attends to, unless a pause or an old backlog already shows that."""
    return [stuck for each in _observations(status, thresholds) if (stuck := each.stuck_events())]


def backlogs(status: Status) -> list[Backlog]:
    """Return the backlog of every group. A queue's state in Redis, if known, replaces that of its stream."""
    found = {(each.stream, each.consumer): each for each in (*_stream_backlogs(status), *_queue_backlogs(status))}
    return list(found.values())


def _stream_backlogs(status: Status) -> Iterator[Backlog]:
    for stream in status.streams:
        for group in stream.groups:
            count, seconds = group.unacknowledged, group.unacknowledged_seconds or 0.0
            published = count if group.outstanding is None else group.outstanding
            # Only a queue's state in Redis tells due jobs from delayed ones.
            is_published = bool(published) and not (stream.error or is_queue(stream.stream))
            still = (group.still_seconds or 0.0) if group.acked_batch else None
            yield Backlog(group.name, stream.stream, count, seconds, is_published, group.idle_seconds, still)


def _queue_backlogs(status: Status) -> Iterator[Backlog]:
    groups: dict[str, GroupStatus] = {each.stream: group for each in status.streams for group in each.groups}
    for queue in status.queues or ():
        stream = queue.stream
        idle = groups[stream].idle_seconds if stream in groups else None
        # Only workers move due jobs to the ready lists, and requeue orphaned ones. Other delayed jobs are no backlog.
        count = queue.counts["ready"] + queue.counts["running"] + (queue.overdue_seconds > 0)
        orphaned_seconds = (idle or 0.0) if queue.orphaned else 0.0
        seconds = max(queue.oldest_ready_seconds or 0.0, queue.overdue_seconds, orphaned_seconds)
        if queue.counts["running"] > queue.orphaned:  # a long job keeps its worker from polling
            idle = 0.0
        yield Backlog(queue.group or "", stream, count, seconds, count > 0, idle, idle)


def _observations(status: Status, thresholds: Thresholds) -> Iterator[_Observation]:
    consumers = {consumer.name: consumer for consumer in status.consumers}
    by_consumer: dict[str, list[Backlog]] = {name: [] for name in consumers}
    for backlog in backlogs(status):
        by_consumer.setdefault(backlog.consumer, []).append(backlog)
    dead, waiting = failure_totals(status, lambda consumer, _: consumer)
    for name, own in sorted(by_consumer.items()):
        consumer = consumers.get(name) or ConsumerStatus(name, [])
        is_unknown = status.is_backlog_unknown(name) or any(isinstance(each.count, LowerBound) for each in own)
        yield _Observation(
            consumer,
            thresholds,
            own,
            waiting[name],
            dead[name],
            is_redis_unavailable=bool(status.redis_error),
            unknown_backlog="its backlog is unknown" if is_unknown else None,
        )


def failure_totals(status: Status, key: Callable[[str, str], str]) -> tuple[Counter[str], Counter[str]]:
    """Count dead letters and waiting events by ``key(consumer, stream)``."""
    # Summaries cover more streams, but fewer rows, than groups.
    summarized, counted = Counter[tuple[bool, str, str]](), Counter[tuple[bool, str, str]]()
    for consumer in status.consumers:
        for each in consumer.failures:
            summarized[each.state == "dead", consumer.name, each.stream] += each.count
    for stream in status.streams:
        for group in stream.groups:
            counted[True, group.name, stream.stream] = group.dead or 0
            counted[False, group.name, stream.stream] = group.waiting or 0
    dead, waiting = Counter[str](), Counter[str]()
    for (is_dead, name, source), count in (summarized | counted).items():
        (dead if is_dead else waiting)[key(name, source)] += count
    return dead, waiting


@dataclass(frozen=True, slots=True)
class _Observation:
    """Everything that is known about one consumer."""

    consumer: ConsumerStatus
    thresholds: Thresholds
    backlogs: Sequence[Backlog]
    waiting: int
    dead: int
    is_redis_unavailable: bool = False
    unknown_backlog: str | None = None  # what to say if `backlogs` may be incomplete, and are empty

    def state(self) -> ConsumerState:
        read = [each for each in self.backlogs if not self._is_unsubscribed(each)]
        count, lag = sum(each.count for each in read), max((each.seconds for each in read), default=0.0)
        if self.unknown_backlog and not self.is_redis_unavailable:  # without Redis, the outbox's count may be too high
            count = LowerBound(count)
        noun = "job" if any(is_queue(each.stream) for each in read) else "event"
        backlog = f"{format_count(count, f'unprocessed {noun}')}, oldest {format_duration(lag)}"
        state, clause = self._classify(backlog if count else self.unknown_backlog or "no backlog", lag)
        workers = (self.consumer.workers or None) if self._is_alive or self.is_redis_unavailable else 0
        if (age := report_age(self.consumer)) and not self.consumer.paused_at:  # a pause is already dated
            clause += f"; {' and '.join(self._failure_counts) or 'no failures'}{age}"
        detail = f"{clause[0].upper()}{clause[1:]}."
        is_backlog_known = bool(count) or not self.unknown_backlog
        are_failures_known = self.consumer.is_local or self.consumer.reported_seconds is not None
        return ConsumerState(
            name=self.consumer.name,
            state=state,
            detail=detail,
            workers=workers,
            backlog=count if is_backlog_known else None,
            lag_seconds=lag if is_backlog_known else None,
            waiting=self.waiting if are_failures_known else self.waiting or None,
            dead=self.dead if are_failures_known else self.dead or None,
        )

    def _classify(self, backlog: str, lag: float) -> tuple[State, str]:
        """Return the first state that applies, and the reason."""
        consumer, gaps = self.consumer, {gap.condition: gap.problem for gap in self.consumer.gaps}
        if pause := describe_pause(consumer):
            return "paused", pause
        if self.is_redis_unavailable:
            return "failing", "Redis is unavailable"
        if consumer.is_refused:
            return "failing", "one of its two databases is refused as a copy, or two services share its name"
        if not self._is_alive:
            return "absent", f"no worker is running; {backlog}"
        if pauses := describe_paused_topics(consumer):
            return "failing", "; ".join(pauses.values())
        if "needs_start" in gaps:
            return "failing", gaps["needs_start"]
        if failure := describe_failing(consumer, self.thresholds) or gaps.get("stalled") or gaps.get("expired"):
            return "failing", failure
        if lag > RESTART_SECONDS and self._has_gone_silent:
            return "failing", f"its workers have stopped responding; {backlog}"
        if any(delay.cause == "stalled" for delay in self.delays()):
            return "failing", f"a handler is slow or hanging, or its database is not responding; {backlog}"
        if self.stuck_events():
            return "failing", "a handler is slow or hanging, or its database is not responding; events are overdue"
        if "backfilling" in gaps:
            return "backfilling", gaps["backfilling"]
        is_behind = lag > min(self.thresholds.max_age_seconds, RESTART_SECONDS)
        failed = [] if report_age(consumer) else self._failure_counts  # `state` adds old counts, with their age
        return "catching up" if is_behind else "running", "; ".join([backlog, *failed])

    @property
    def _failure_counts(self) -> list[str]:
        counts = {f"waiting {failure_noun(self.consumer)}": self.waiting, dead_noun(self.consumer): self.dead}
        return [format_count(count, noun) for noun, count in counts.items() if count]

    def delays(self) -> Iterator[Delay]:
        consumer, max_age = self.consumer, self.thresholds.max_age_seconds
        if self._is_paused:
            return
        paused_topics = describe_paused_topics(consumer)
        without_start = {topic_of(gap.stream) for gap in consumer.gaps if gap.condition == "needs_start"}
        for backlog in self.backlogs:
            if topic_of(backlog.stream) in {*paused_topics, *without_start}:
                continue
            has_shut_down = backlog.idle_seconds is None and not self._is_alive
            grace = min(max_age, RESTART_SECONDS) if has_shut_down else max_age
            if not backlog.is_published or backlog.seconds <= grace:
                continue
            if self._is_unsubscribed(backlog):
                yield Delay(backlog, "unsubscribed")
            elif not self._is_alive:
                yield Delay(backlog, "absent")
            elif not self._is_progressing(backlog):
                yield Delay(backlog, "stalled")
            elif not any(gap.condition == "backfilling" and gap.stream == backlog.stream for gap in consumer.gaps):
                yield Delay(backlog, "behind")

    def stuck_events(self) -> StuckEvents | None:
        if self._is_paused or self.is_redis_unavailable:
            return None
        if any(delay.cause in ("absent", "stalled") for delay in self.delays()):
            return None
        if not self._is_alive and (abandoned := self._abandoned_events()):
            return StuckEvents(self.consumer, abandoned, "absent")
        if self._is_alive and (overdue := self._overdue_in_stall()):
            return StuckEvents(self.consumer, overdue, "stalled")
        return None

    def _abandoned_events(self) -> list[FailureSummary]:
        """Return the waiting events that have lacked a worker for longer than a restart takes."""
        max_age = self.thresholds.max_age_seconds
        has_shut_down = self.consumer.workers == 0
        abandoned = self._overdue(min(max_age, RESTART_SECONDS) if has_shut_down else max_age)
        if not self._has_reported:  # a parked event has no due time from which to measure the absence
            parked = [each for each in in_state(self.consumer, "parked") if each not in abandoned]
            abandoned += [each for each in parked if each.oldest_seconds > max_age]
        return abandoned

    def _overdue_in_stall(self) -> list[FailureSummary]:
        """Return the overdue events if the workers show no progress. Jobs are omitted, because they may take long."""
        is_progressing = any(self._is_progressing(backlog) for backlog in self.backlogs if backlog.count)
        if self._has_reported or is_progressing or self.consumer.is_refused:
            return []
        if self.consumer.reported_seconds is None:  # Redis has lost the report, or the worker may not write it
            return []
        return [each for each in self._overdue(self.thresholds.max_age_seconds) if not is_queue(each.stream)]

    def _overdue(self, seconds: float) -> list[FailureSummary]:
        return [each for each in self.consumer.failures if (each.overdue_seconds or 0.0) > seconds]

    @property
    def _is_paused(self) -> bool:
        """A pause that only a stopped worker has reported may have ended since."""
        consumer = self.consumer
        return bool(describe_pause(consumer)) and (consumer.is_running or consumer.is_local)

    @property
    def _has_reported(self) -> bool:
        """Whether a worker has recently written a report, which it does between handler calls."""
        reported = self.consumer.reported_seconds
        return reported is not None and reported <= max(self.thresholds.max_age_seconds, RESTART_SECONDS)

    @property
    def _is_alive(self) -> bool:
        """Whether a worker is running. Polls alone do not tell: it does not poll in a pause, backfill or handler."""
        consumer = self.consumer
        has_polled = consumer.workers is None and any(map(self._is_polled, self.backlogs))
        return consumer.is_running or consumer.is_refused or has_polled

    @property
    def _has_gone_silent(self) -> bool:
        """Whether every sign of life has ceased, although too recently to conclude that the consumer is absent."""
        ages = [self.consumer.reported_seconds, *(each.idle_seconds for each in self.backlogs)]
        return self.consumer.workers is None and all(age is None or age > RESTART_SECONDS for age in ages)

    def _is_polled(self, backlog: Backlog) -> bool:
        return backlog.idle_seconds is not None and backlog.idle_seconds <= self.thresholds.max_age_seconds

    def _is_unsubscribed(self, backlog: Backlog) -> bool:
        """Whether the latest workers read only other topics. In a rolling deployment, their topics may differ."""
        return self.consumer.has_left(topic_of(backlog.stream)) and not self._is_polled(backlog)

    def _is_progressing(self, backlog: Backlog) -> bool:
        """A slow consumer can take minutes to finish a batch, so a report, written between handlers, also counts."""
        max_age = self.thresholds.max_age_seconds
        has_advanced = backlog.still_seconds is not None and backlog.still_seconds <= max_age
        return has_advanced or self._has_reported
