"""The status of consumers, from their tables if they use this database, and otherwise from their reports in Redis.

Both sources cover all outboxes and use qualified stream names (see `outbox.transport.naming`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import combinations

from outbox.envelope import is_queue
from outbox.errors import AccessDenied, TransportError, WrongKeyType
from outbox.extension import consumer_extension
from outbox.operations.models import Overview, Status
from outbox.relay.streams import is_other_outbox
from outbox.store import Connection
from outbox.text.counts import LowerBound
from outbox.transport import Router, StreamState, topic_of
from outbox.transport.capabilities import capabilities_of
from outbox.transport.naming import Namespace
from outbox.transport.reports import CURRENT_REPORT_SECONDS, ConsumerStatus
from outbox.transport.workers import WorkerReport

Counts = Mapping[tuple[str, str], int]  # by stream and consumer
#: Returns the name that a qualified stream has in a status, or None to omit the stream.
Rename = Callable[[str], str | None]


def stored_consumers(connection: Connection, schema: str) -> dict[str, ConsumerStatus]:
    """Return the consumers whose tables are readable in this database."""
    return consumer_extension().stored_consumers(connection, schema) or {}


def merge_consumers(
    stored: Mapping[str, ConsumerStatus], reports: Mapping[str, ConsumerStatus], foreign_topics: Collection[str]
) -> list[ConsumerStatus]:
    """Combine both sources, sorted by name. Tables have the current failures, and reports the current topics.

    Args:
        stored: Excludes the consumers whose rows are left over (see `outbox.operations.leftovers`).
        foreign_topics: Topics of other outboxes that share this Redis. A consumer without tables here is omitted if it
            reads only those, and otherwise keeps only its failures and gaps in the other topics.
    """
    merged = dict(stored)
    for name, report in reports.items():
        if name in stored:
            merged[name] = replace(
                stored[name],
                topics=report.topics,
                paused=report.paused,
                reported_seconds=report.reported_seconds,
                refused_seconds=report.refused_seconds,
                absent_outboxes=report.absent_outboxes,
                is_name_shared=report.is_name_shared,
                handled_types=report.handled_types,
                ignored_types=report.ignored_types,
            )
        elif any(topic not in foreign_topics for topic in report.topics):
            merged[name] = _without_topics(report, foreign_topics)
    return [merged[name] for name in sorted(merged)]


def _without_topics(report: ConsumerStatus, topics: Collection[str]) -> ConsumerStatus:
    return replace(
        report,
        failures=[each for each in report.failures if topic_of(each.stream) not in topics],
        gaps=[each for each in report.gaps if topic_of(each.stream) not in topics],
        reused_versions=[each for each in report.reused_versions if each.topic not in topics],
    )


def listed_workers(transport: Router) -> list[WorkerReport]:
    """Return the workers whose reports are on time. Returns none if the ACL denies access.

    Raises:
        TransportError: Redis failed.
    """
    try:
        workers = transport.workers.read() if transport.workers else []
    except (AccessDenied, WrongKeyType):
        return []
    return [worker for worker in workers if not worker.is_overdue]


def count_workers(
    transport: Router, consumers: Collection[ConsumerStatus], listed: Sequence[WorkerReport]
) -> dict[str, int]:
    """Count the running workers of each consumer for which that is known.

    Every worker saves checkpoints in the unnamed outbox's streams, whichever outboxes it reads. If Redis loses them,
    a worker that is in a handler call appears only in `listed` until the call ends.

    Raises:
        TransportError: Redis failed.
    """
    store = capabilities_of(transport).checkpoints
    counts = store.count_workers({each.name: first_streams(each.topics) for each in consumers}) if store else {}
    topics = {each.name: set(each.topics) for each in consumers}
    busy = Counter[str]()
    for worker in listed:
        if worker.running and topics.get(worker.consumer, set()).intersection(worker.topics):
            busy[worker.consumer] += 1
    return counts | {name: max(count, counts.get(name, 0)) for name, count in busy.items()}


def shared_names(workers: Iterable[WorkerReport]) -> dict[str, list[str]]:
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


def reported_counts(consumer: ConsumerStatus, stream: str) -> tuple[int, int]:
    """Return the number of dead letters and of waiting events in a stream, according to the consumer's summary."""
    counts = Counter[bool]()
    for each in consumer.failures:
        if each.stream == stream:
            counts[each.state == "dead"] += each.count
        elif isinstance(each.count, LowerBound):  # the rows that the summary omits may be in this stream
            counts[each.state == "dead"] += LowerBound(0)
    return counts[True], counts[False]


def with_unknown_failures(status: Status) -> Status:
    """Replace with None the zero counts of the groups whose consumers have neither tables here nor a report.

    Such a zero shows only that this database has no rows of the consumer. The JSON output keeps it, as released.
    """
    counted = {each.name for each in status.consumers if each.is_local or each.reported_seconds is not None}
    streams = []
    for stream in status.streams:
        groups = [
            each if each.name in counted else replace(each, dead=each.dead or None, waiting=each.waiting or None)
            for each in stream.groups
        ]
        streams.append(replace(stream, groups=groups))
    return replace(status, streams=streams)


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
    reported = {each.name: each for each in found.status.consumers if not each.is_local}
    dead = found.failures.dead or {}
    waiting = found.failures.waiting or {}
    sources = {*dead, *waiting}
    sources.update((each.stream, name) for name, consumer in reported.items() for each in consumer.failures)
    grouped = {(stream.stream, group.name) for stream in found.status.streams for group in stream.groups}
    ungrouped = []
    for stream, name in sorted(sources - grouped):
        if name in reported:
            counts = reported_counts(reported[name], stream)
        else:
            counts = dead.get((stream, name), 0), waiting.get((stream, name), 0)
        if any(counts) and not is_queue(stream):
            ungrouped.append(UngroupedFailures(stream, name, *counts))
    return ungrouped


def rename_streams(consumer: ConsumerStatus, rename: Rename) -> ConsumerStatus:
    """Rename the streams of a consumer's failures and gaps."""
    return replace(
        consumer,
        failures=[replace(each, stream=name) for each in consumer.failures if (name := rename(each.stream))],
        gaps=[replace(each, stream=name) for each in consumer.gaps if (name := rename(each.stream))],
    )


def rename_counts(counts: Counts | None, rename: Rename) -> Counts | None:
    """Rename the streams of counts by stream and consumer."""
    if counts is None:
        return None
    return {(name, group): count for (stream, group), count in counts.items() if (name := rename(stream))}


def published_topics(transport: Router, topics: Collection[str], identity: str) -> dict[str, bool]:
    """Return the topics that a relay has ever published to this Redis, each with whether only other outboxes have.

    A topic that the Redis user may not read counts as another outbox's.

    Raises:
        TransportError: Redis failed.
    """
    found = {
        topic: transport.namespace.outbox not in entries
        for topic, entries in transport.streams.outboxes.read(sorted(topics)).items()
        if not isinstance(entries, TransportError) and entries
    }
    streams = first_streams(topics)
    with unnamed_streams(transport):
        owners = transport.owners(streams)
    for stream, owner in owners.items():
        if owner:
            is_foreign = is_other_outbox(owner, identity) if isinstance(owner, str) else isinstance(owner, AccessDenied)
            found[topic_of(stream)] = is_foreign and found.get(topic_of(stream), True)
    return found


def outdated_consumers(
    transport: Router, states: Mapping[str, StreamState | TransportError], reports: Mapping[str, ConsumerStatus]
) -> dict[str, list[str]]:
    """Return, by topic, the running consumers whose version cannot read this outbox's named streams.

    The earliest versions write no report, and show only as an active group on the topic's unnamed streams.

    Args:
        states: This outbox's streams.

    Raises:
        TransportError: Redis failed.
    """
    topics = {
        topic_of(stream)
        for stream, state in states.items()
        if transport.namespace.is_named(stream) and isinstance(state, StreamState)
    }
    if not topics:
        return {}
    with unnamed_streams(transport):
        unnamed = transport.look(first_streams(topics))
    current = {name: report for name, report in reports.items() if report.is_current}
    suspects = {(topic, name) for topic, name in _active_groups(unnamed) if name not in current}
    for name, report in current.items():
        if report.absent_outboxes is None:
            suspects.update((topic, name) for topic in topics.intersection(report.topics))
    found: dict[str, list[str]] = {}
    for topic, name in sorted(suspects - _active_groups(states)):  # in a rolling upgrade, the new workers read them
        found.setdefault(topic, []).append(name)
    return found


def _active_groups(states: Mapping[str, StreamState | TransportError]) -> set[tuple[str, str]]:
    """Return the topic and name of each group that has polled recently."""
    return {
        (topic_of(stream), group.name)
        for stream, state in states.items()
        if isinstance(state, StreamState)
        for group in state.groups
        if group.idle_seconds is not None and group.idle_seconds <= CURRENT_REPORT_SECONDS
    }


def first_streams(topics: Iterable[str]) -> list[str]:
    """Return the unnumbered stream and lane 0 of each topic. Every lane count uses one of them."""
    return sorted(stream for topic in topics for stream in ([topic] if is_queue(topic) else [topic, f"{topic}:0"]))


@contextmanager
def unnamed_streams(transport: Router) -> Iterator[None]:
    """Address the unnamed outbox's streams within the block."""
    namespace = transport.namespace
    transport.select_namespace(Namespace())
    try:
        yield
    finally:
        transport.select_namespace(namespace)
