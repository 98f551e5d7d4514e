"""The status of consumers, from their tables if this database has them, and otherwise from their reports in Redis."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from outbox.envelope import is_queue
from outbox.errors import TransportError
from outbox.extension import consumer_extension
from outbox.store import Connection
from outbox.transport import Router
from outbox.transport.reports import ConsumerStatus

Counts = Mapping[tuple[str, str], int]  # by stream and consumer


def stored_consumers(connection: Connection, schema: str) -> dict[str, ConsumerStatus]:
    """Return the consumers whose tables are readable in this database."""
    extension = consumer_extension()
    failures = extension.failure_summaries(connection, schema)
    if failures is None:
        return {}
    gaps = extension.gap_summaries(connection, schema) or {}
    pauses = extension.pause_times(connection, schema) or {}
    topics: dict[str, list[str]] = {name: [] for name in (*failures, *gaps, *pauses)}
    for name, topic, _ in extension.subscriptions(connection, schema) or ():
        topics.setdefault(name, []).append(topic)
    return {
        name: ConsumerStatus(
            name, topics[name], failures.get(name, []), gaps=gaps.get(name, []), paused_at=pauses.get(name)
        )
        for name in topics
    }


def merge_consumers(
    stored: Mapping[str, ConsumerStatus], reports: Mapping[str, ConsumerStatus], foreign_topics: Collection[str]
) -> list[ConsumerStatus]:
    """Combine both sources, sorted by name. Tables have the current failures, and reports the current topics.

    Args:
        foreign_topics: Topics of other outboxes that share this Redis. Consumers that read only those are omitted.
    """
    merged = dict(stored)
    for name, report in reports.items():
        if name in stored:
            own = stored[name]
            merged[name] = replace(report, failures=own.failures, gaps=own.gaps, paused_at=own.paused_at)
        elif any(topic not in foreign_topics for topic in report.topics):
            # Without a running worker, the consumer may have been resumed since its report.
            merged[name] = report if report.is_current else replace(report, paused_at=None)
    return [merged[name] for name in sorted(merged)]


def reported_counts(consumer: ConsumerStatus, stream: str) -> tuple[int, int]:
    """Return the number of dead letters and of waiting events in a stream, according to the consumer's summary."""
    counts = Counter[bool]()
    for each in consumer.failures:
        if each.stream == stream:
            counts[each.state == "dead"] += each.count
    return counts[True], counts[False]


def published_topics(transport: Router, topics: Iterable[str]) -> dict[str, str | None]:
    """Return the topics that a relay has ever published to this Redis, each with the identity of its outbox, if any.

    Raises:
        TransportError: Redis failed.
    """
    # Every lane count uses the unnumbered stream or lane 0.
    first = {stream: topic for topic in topics for stream in ([topic] if is_queue(topic) else [topic, f"{topic}:0"])}
    found: dict[str, str | None] = {}
    for stream, owner in transport.owners(sorted(first)).items():
        if isinstance(owner, TransportError) or owner:
            found[first[stream]] = owner if isinstance(owner, str) else None
    return found
