"""The status of job queues. A queue that Redis has lost may have more jobs, so its counts are lower bounds."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from outbox.diagnostics.facts import Counts, Facts
from outbox.diagnostics.judge.consumers import Failures, reported_counts
from outbox.diagnostics.models import QueueBacklog, QueueStatus
from outbox.envelope import QUEUE_PREFIX
from outbox.text.counts import LowerBound
from outbox.transport import QueueState

_UNFINISHED = ("ready", "delayed", "running", "waiting")


def queue_backlog(state: QueueState, now: float, *, is_whole: bool) -> QueueBacklog:
    overdue = max(0.0, now - state.next_due.timestamp()) if state.next_due else 0.0
    counts = _bounded(state.counts, is_whole)
    return QueueBacklog(state.queue, state.group, counts, state.orphaned, state.oldest_ready_seconds, overdue)


def queue_backlogs(facts: Facts) -> Iterator[QueueBacklog]:
    """Yield the unfinished jobs of the queues in the outbox's namespace, except those known to be another team's."""
    lost = {each.head.stream for each in facts.redis.streams if each.published is None}
    own = facts.outbox.topics.union(*(each.topics for each in facts.ledger.consumers.values()))
    for state in facts.redis.queues or ():
        topic = QUEUE_PREFIX + state.queue
        if topic not in own and facts.redis.published.get(topic):
            continue
        busy = [worker for worker in facts.redis.reports.workers if worker.running and topic in worker.topics]
        current = state
        if state.group is None and busy:  # Redis has lost the queue, and its workers reopen it only after their calls
            running = sum(call.topic == topic for worker in busy for call in worker.calls)
            current = replace(state, group=busy[0].consumer, counts={**state.counts, "running": running})
        yield queue_backlog(current, facts.now, is_whole=topic not in lost)


def queue_status(state: QueueState, consumer: str | None, failures: Failures, *, is_whole: bool) -> QueueStatus:
    """Return a queue's status, given its owner. The tables may also have failures of its earlier owners."""
    stream = QUEUE_PREFIX + state.queue
    counts = _bounded(state.counts, is_whole)
    dead = _total(failures.dead, stream)
    waiting = _total(failures.waiting, stream)
    owner = failures.consumers.get(consumer or "")
    if owner and not owner.is_local and owner.reported_seconds is not None:
        dead, waiting = reported_counts(owner, stream)
    elif consumer and not (owner and owner.is_local):  # that this database has no rows of it says nothing
        dead = dead or None
        waiting = waiting or None
    return QueueStatus(
        queue=state.queue,
        consumer=consumer,
        whole=is_whole,
        ready=_bounded(state.ready, is_whole),
        oldest_ready_seconds=state.oldest_ready_seconds,
        delayed=counts.get("delayed", 0),
        next_due=state.next_due,
        running=counts.get("running", 0),
        orphaned=state.orphaned,
        waiting=waiting,
        dead=dead,
        kept={status: count for status, count in counts.items() if status not in _UNFINISHED},
    )


def _bounded(counts: Mapping[str, int], is_whole: bool) -> dict[str, int]:
    return {key: count if is_whole else LowerBound(count) for key, count in counts.items()}


def _total(counts: Counts | None, stream: str) -> int | None:
    """Sum a stream's counts across consumers."""
    if counts is None:
        return None
    return sum(count for (source, _), count in counts.items() if source == stream)
