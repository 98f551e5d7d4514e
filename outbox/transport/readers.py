"""The consumers of a recorded table's topic, and which of them have caught up with a migration. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from outbox.transport.copies import Comparison, CopySummary
from outbox.transport.naming import topic_of
from outbox.transport.reports import ConsumerStatus


@dataclass(frozen=True, slots=True)
class Readers:
    """A topic's consumers.

    Attributes:
        copies: By consumer, the summaries of its kept copy, one for each outbox.
        others: The consumers that report no kept copy. They learn of rows only from events.
        stopped: The consumers in `copies` that have no running worker.
    """

    copies: dict[str, list[CopySummary]] = field(default_factory=dict)
    others: list[str] = field(default_factory=list)
    stopped: list[str] = field(default_factory=list)

    def comparisons(self, consumer: str) -> list[Comparison]:
        return [copy.last for copy in self.copies[consumer] if copy.last]

    def awaiting(self, changed: int | None) -> list[str]:
        """Return the consumers whose copies were not compared since this `Recording.changed`, which may be unknown."""
        if changed is None:
            return list(self.copies)
        return [name for name in self.copies if all(last.changed != changed for last in self.comparisons(name))]

    def is_resyncing(self, consumer: str) -> bool:
        return any(copy.progress for copy in self.copies[consumer])

    @property
    def unswept(self) -> list[str]:
        """The consumers that cannot find extra rows, because several outboxes publish the topic."""
        return [name for name in self.copies if any(last.outboxes for last in self.comparisons(name))]

    def have_repaired(self, changed: int) -> bool:
        """Return whether all are kept copies, and have corrected or reported every wrong row since that change."""
        return bool(self.copies) and not (self.others or self.unswept or self.awaiting(changed))


def readers_by_topic(groups: Iterable[tuple[str, str]], consumers: Iterable[ConsumerStatus]) -> dict[str, Readers]:
    """Combine the consumer groups, as pairs of a stream and a name, with the consumers' reports."""
    pairs = {(topic_of(stream), name) for stream, name in groups}
    copies: dict[tuple[str, str], list[CopySummary]] = defaultdict(list)
    running = set()
    for consumer in consumers:
        if consumer.is_running:
            running.add(consumer.name)
        pairs.update((topic, consumer.name) for topic in consumer.topics)
        for copy in consumer.copies:
            copies[copy.topic, consumer.name].append(copy)
    readers: dict[str, Readers] = defaultdict(Readers)
    for topic, name in sorted({*pairs, *copies}):
        if (topic, name) in copies:
            readers[topic].copies[name] = copies[topic, name]
            if name not in running:
                readers[topic].stopped.append(name)
        else:
            readers[topic].others.append(name)
    return dict(readers)
