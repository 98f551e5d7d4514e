"""The status of consumers, from their tables if they use this database, and otherwise from their reports in Redis.

Both sources cover all outboxes and use qualified stream names (see `outbox.transport.naming`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import combinations

from outbox.diagnostics.facts import Counts, Facts, LedgerFacts, OutboxFacts, ReportFacts
from outbox.diagnostics.models import Overview
from outbox.envelope import is_queue
from outbox.text.counts import LowerBound
from outbox.transport import topic_of
from outbox.transport.naming import qualified
from outbox.transport.reports import ConsumerStatus
from outbox.transport.workers import WorkerReport


def is_own(consumer: ConsumerStatus, outbox: OutboxFacts) -> bool:
    """Return whether the status covers all that a consumer reads, and not only this outbox's streams."""
    return consumer.is_local or not outbox.exists


def merge_consumers(outbox: OutboxFacts, ledger: LedgerFacts, reports: ReportFacts) -> list[ConsumerStatus]:
    """Combine both sources, sorted by name. Tables have the current failures, and reports the current topics."""
    merged = {name: each for name, each in ledger.consumers.items() if name not in reports.leftovers}
    for name, report in _complete_reports(reports, ledger.consumers).items():
        if name in merged:
            merged[name] = replace(
                merged[name],
                topics=report.topics,
                paused=report.paused,
                paused_topics=report.paused_topics,
                reported_seconds=report.reported_seconds,
                refused_seconds=report.refused_seconds,
                refused_topics=merged[name].refused_topics or report.refused_topics,
                absent_outboxes=report.absent_outboxes,
                is_name_shared=report.is_name_shared,
                handled_types=report.handled_types,
                ignored_types=report.ignored_types,
                copies=merged[name].copies or report.copies,  # the role may be unable to read consumer_copies
            )
        elif outbox.exists or name in ledger.consumers:
            merged[name] = report
    return [merged[name] for name in sorted(merged)]


def _complete_reports(facts: ReportFacts, stored: Collection[str]) -> dict[str, ConsumerStatus]:
    """Add what only the list of workers shows."""
    reports = dict(facts.consumers)
    for worker in facts.workers:
        if worker.running and worker.consumer not in stored:  # it replaces a lost report only after its call
            reports.setdefault(worker.consumer, ConsumerStatus(worker.consumer, worker.topics))
    for name, topics in _shared_names(facts.workers).items():
        if name in reports:
            reports[name] = replace(reports[name], topics=topics, is_name_shared=True)
    return reports


def _shared_names(workers: Iterable[WorkerReport]) -> dict[str, list[str]]:
    """Return the names that run on several databases, with all their topics. A common topic causes a refusal."""
    services: dict[tuple[str, str], set[str]] = {}
    for worker in workers:
        if worker.database:
            services.setdefault((worker.consumer, worker.database), set()).update(worker.topics)
    shared: dict[str, list[str]] = {}
    for ((name, _), topics), ((other_name, _), other_topics) in combinations(services.items(), 2):
        if name == other_name and topics.isdisjoint(other_topics):
            shared[name] = sorted(topics.union(other_topics, shared.get(name, ())))
    return shared


def readers_by_topic(consumers: Iterable[ConsumerStatus], ledger: LedgerFacts) -> dict[str, list[str]]:
    """Return the consumers that read each topic or have read it."""
    readers: dict[str, list[str]] = {}
    for consumer in consumers:
        for topic in {*consumer.topics, *ledger.consumers[consumer.name].topics}:
            readers.setdefault(topic, []).append(consumer.name)
    return readers


def unknown_topics(facts: Facts, consumers: Iterable[ConsumerStatus]) -> set[str]:
    """Return the subscribed topics of which neither the outbox nor Redis has a trace."""
    if facts.redis.error:
        return set()
    subscribed = {topic for consumer in consumers for topic in consumer.topics}
    recorded = facts.outbox.recorded_topics | facts.redis.described
    return subscribed - recorded - facts.outbox.topics - facts.redis.published.keys()


def consumer_statuses(facts: Facts) -> list[ConsumerStatus]:
    """Return `Status.consumers`. One without tables here is omitted if it reads only other outboxes' topics."""
    outbox = facts.outbox
    merged = merge_consumers(outbox, facts.ledger, facts.redis.reports)
    foreign = {topic for topic, is_foreign in facts.redis.published.items() if is_foreign} - outbox.unsealed.keys()
    foreign |= facts.redis.described - outbox.topics
    foreign -= outbox.recorded_topics
    unrelated = foreign | {topic for topic in unknown_topics(facts, merged) if not is_queue(topic)}
    consumers = []
    for consumer in merged:
        if is_own(consumer, outbox):
            consumers.append(_renamed(consumer, _status_names(facts)))
        elif not foreign.issuperset(consumer.topics):
            consumers.append(_renamed(_without_topics(consumer, unrelated), outbox.namespace.localize))
    evidence = facts.redis.checkpoint_workers, facts.redis.reports.workers
    return [replace(each, workers=count_workers(each, *evidence)) for each in consumers]


def _status_names(facts: Facts) -> Callable[[str], str | None]:
    """Return the function that gives a qualified stream's name in the status, or None to omit the stream."""
    return facts.outbox.status_name if facts.with_foreign else facts.outbox.namespace.localize


def _renamed(consumer: ConsumerStatus, rename: Callable[[str], str | None]) -> ConsumerStatus:
    # A copy whose source is not described may be waiting for any outbox.
    copies = [each for each in consumer.copies if not each.is_described or rename(qualified(each.topic, each.outbox))]
    return replace(
        consumer,
        copies=copies,
        failures=[replace(each, stream=name) for each in consumer.failures if (name := rename(each.stream))],
        gaps=[replace(each, stream=name) for each in consumer.gaps if (name := rename(each.stream))],
    )


def _without_topics(report: ConsumerStatus, topics: Collection[str]) -> ConsumerStatus:
    absent = report.absent_outboxes
    return replace(
        report,
        failures=[each for each in report.failures if topic_of(each.stream) not in topics],
        gaps=[each for each in report.gaps if topic_of(each.stream) not in topics],
        reused_versions=[each for each in report.reused_versions if each.topic not in topics],
        copies=[each for each in report.copies if each.topic not in topics],
        paused_topics={topic: limit for topic, limit in report.paused_topics.items() if topic not in topics},
        refused_topics=[topic for topic in report.refused_topics if topic not in topics],
        absent_outboxes=absent and [each for each in absent if each.topic not in topics],
    )


def count_workers(
    consumer: ConsumerStatus, checkpoints: Mapping[str, int], listed: Iterable[WorkerReport]
) -> int | None:
    """If Redis loses the checkpoints, a worker that is in a handler call is only listed until the call ends."""
    counted = checkpoints.get(consumer.name)
    busy = [worker for worker in listed if worker.running and worker.consumer == consumer.name]
    reading = [worker for worker in busy if not set(worker.topics).isdisjoint(consumer.topics)]
    return max(len(reading), counted or 0) if reading else counted


def current_counts(facts: Facts, counts: Counts | None) -> Counts | None:
    """Return the ledger's counts by the streams' names in the status, without those of leftover rows."""
    if counts is None:
        return None
    rename = _status_names(facts)
    current = {key: count for key, count in counts.items() if key[1] not in facts.redis.reports.leftovers}
    return {(name, consumer): count for (stream, consumer), count in current.items() if (name := rename(stream))}


@dataclass(frozen=True, slots=True)
class Failures:
    """The dead letters and waiting events of all consumers, from the better source for each."""

    consumers: Mapping[str, ConsumerStatus]
    dead: Counts | None
    waiting: Counts | None

    @classmethod
    def of(cls, facts: Facts, consumers: Iterable[ConsumerStatus]) -> Failures:
        by_name = {each.name: each for each in consumers}
        return cls(by_name, current_counts(facts, facts.ledger.dead), current_counts(facts, facts.ledger.waiting))

    def count(self, stream: str, name: str) -> tuple[int | None, int | None]:
        """Return a consumer's dead letters and waiting events in a stream. Each is None if it is unknown."""
        consumer = self.consumers.get(name) or ConsumerStatus(name, [])
        if consumer.reported_seconds is not None and not consumer.is_local:
            return reported_counts(consumer, stream)
        default = 0 if consumer.is_local else None  # that this database has no rows of it says nothing
        dead = None if self.dead is None else self.dead.get((stream, name), default)
        waiting = None if self.waiting is None else self.waiting.get((stream, name), default)
        return dead, waiting


def reported_counts(consumer: ConsumerStatus, stream: str) -> tuple[int, int]:
    """Return the number of dead letters and of waiting events in a stream, according to the consumer's summary."""
    counts = Counter[bool]()
    for each in consumer.failures:
        if each.stream == stream:
            counts[each.state == "dead"] += each.count
        elif isinstance(each.count, LowerBound):  # the rows that the summary omits may be in this stream
            counts[each.state == "dead"] += LowerBound(0)
    return counts[True], counts[False]


@dataclass(frozen=True, slots=True)
class UngroupedFailures:
    """A consumer's dead letters and waiting events in a stream for which `Status.streams` has no group of its name."""

    stream: str
    consumer: str
    dead: int
    waiting: int


def ungrouped_failures(found: Overview) -> list[UngroupedFailures]:
    """Return the failures that no `GroupStatus` counts, sorted by stream and consumer. Omits queues.

    A failure keeps the name of the stream that delivered it. That may be a replay stream, a stream of an earlier lane
    count, or a stream from which the group was dropped. A topic's total is the sum of its groups and of these.
    """
    consumers = {each.name: each for each in found.status.consumers}
    failures = Failures(consumers, found.failures.dead, found.failures.waiting)
    sources = {*(failures.dead or ()), *(failures.waiting or ())}
    for name, consumer in consumers.items():
        sources.update((each.stream, name) for each in consumer.failures)
    grouped = {(stream.stream, group.name) for stream in found.status.streams for group in stream.groups}
    ungrouped = []
    for stream, name in sorted(sources - grouped):
        dead, waiting = failures.count(stream, name)
        if (dead or waiting) and not is_queue(stream):
            ungrouped.append(UngroupedFailures(stream, name, dead or 0, waiting or 0))
    return ungrouped
