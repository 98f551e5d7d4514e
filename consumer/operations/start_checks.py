"""The doctor's checks of a consumer's gaps, and of the topics in which it needs ``start``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, suppress

from consumer.handlers import Consumer
from consumer.ledger.gaps import Gap, Gaps
from consumer.ledger.operator.gap_reports import summarize_gap
from consumer.settings import ConsumerSettings
from outbox.diagnostics.judge.consumer_problems import gap_problem
from outbox.doctor import Finding, connect, warning
from outbox.errors import StreamUnusable
from outbox.transport import Router, topic_of


def gap_findings(consumer: Consumer, gaps: Sequence[Gap]) -> list[Finding]:
    """Report the stored gaps, except those that this definition resolves: an error would block its deployment."""
    guarded = _guarded_topics(consumer)
    remaining = [gap for gap in gaps if not gap.guards_start or topic_of(gap.stream) in guarded]
    return [gap_problem(summary) for gap in remaining if (summary := summarize_gap(gap))]


def check_new_topics(
    router: Router, consumer: Consumer, streams: Sequence[str], settings: ConsumerSettings
) -> Iterator[Finding]:
    """Report the new topics whose streams may lack events. Only a worker asks the relay whether they are retained."""
    with closing(connect(settings, "consumer doctor")) as connection:
        new = Gaps(consumer.name, settings.schema_name).new_topics(connection, _guarded_topics(consumer))
    incomplete = set()
    for stream in streams:
        with suppress(StreamUnusable):  # another check reports it
            if topic_of(stream) in new and router.streams.history(stream) == "unknown":
                incomplete.add(topic_of(stream))
    for topic in sorted(incomplete):
        yield warning(
            "consumer-gap",
            f"topic {topic} is new to consumer {consumer.name}, which states no start, and Redis may no longer have "
            "its earlier events. If only the outbox has some, workers will not read the topic",
            'Set Consumer(start="earliest") to receive them, or start="latest" to skip them. If its handlers ran under '
            "another consumer's name, run `consumer clone` with a name that has never started instead.",
        )


def _guarded_topics(consumer: Consumer) -> list[str]:
    if consumer.start or consumer.has_queues:
        return []
    copied = {copy.topic for copy in consumer.copies}
    return [topic for topic in consumer.topics if topic not in copied]
