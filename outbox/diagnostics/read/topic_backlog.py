"""The backlog of a topic's slowest running consumer: the events that a new one would have to wait for.

Invariant: the stages are read in the order in which events pass through them. An event that moves on meanwhile may be
counted twice, but is not missed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace

from outbox.diagnostics.facts import relay_position
from outbox.diagnostics.judge.consumers import count_workers
from outbox.diagnostics.judge.failures import describe_pause
from outbox.diagnostics.read.redis import count_checkpoint_workers, read_workers
from outbox.store import Connection, Store
from outbox.store.groups import groups_by_stream
from outbox.transport import Router, topic_of
from outbox.transport.reports import ConsumerStatus
from outbox.transport.stream.backlogs import StreamBacklog
from outbox.transport.types import or_raise


@dataclass(frozen=True, slots=True)
class ConsumerBacklog:
    """A consumer's events in all lanes of a topic.

    Attributes:
        unpublished: Events that wait for the relay.
        published: Events in Redis that the consumer has not acknowledged.
    """

    consumer: str
    unpublished: int
    published: int


@dataclass(frozen=True, slots=True)
class TopicBacklog:
    """Reads one outbox's share of a topic. The transport takes local stream names."""

    store: Store
    connection: Connection
    transport: Router
    topic: str

    def slowest(self, limit: int) -> ConsumerBacklog | None:
        """Return the largest backlog of a running consumer, or None if there is no such consumer.

        Args:
            limit: The most unsealed events to count, in all topics.

        Raises:
            TransportError: Redis is unavailable, or one of the topic's streams cannot be read.
        """
        unpublished, _ = self.store.status.unsealed(self.connection, limit).get(self.topic, (0, 0.0))
        heads = [head for head in self.store.batches.heads(self.connection) if self._is_of_topic(head.stream)]
        declared = self.store.groups.all(self.connection)
        groups = groups_by_stream(group for group in declared if self._is_of_topic(group.stream))
        running = self._running_consumers(groups)
        replies = self.transport.streams.backlogs({head.stream: running for head in heads})
        published = Counter(dict.fromkeys(running, 0))
        for head in heads:
            stream = or_raise(replies[head.stream])
            position = relay_position(stream.marker, groups.get(head.stream, {}))
            if position < head.seq:
                unpublished += self.store.batches.events_between(self.connection, head.stream, position, head.seq)
            published.update(_unacknowledged(stream))
        if not running:
            return None
        [(consumer, count)] = published.most_common(1)
        return ConsumerBacklog(consumer, unpublished, count)

    def _is_of_topic(self, stream: str) -> bool:
        return topic_of(stream) == self.topic

    def _running_consumers(self, groups: Mapping[str, Mapping[str, int]]) -> list[str]:
        """Return the topic's consumers that are running and not paused, by the rules of the status."""
        # A new consumer has only a report. After Redis has lost its data, a consumer has only its declared group.
        known = {name: ConsumerStatus(name, [self.topic]) for names in groups.values() for name in names}
        known |= self.transport.reports.read()
        readers = [each for each in known.values() if self.topic in each.topics]
        checkpoints = count_checkpoint_workers(self.transport, readers)
        listed = read_workers(self.transport)
        counted = [replace(each, workers=count_workers(each, checkpoints, listed)) for each in readers]
        return sorted(each.name for each in counted if each.is_running and not describe_pause(each))


def _unacknowledged(stream: StreamBacklog) -> dict[str, int]:
    """Count each group's entries. The stream's length is an upper bound for those that Redis cannot count."""
    return {
        group.name: stream.length if group.undelivered is None else group.pending + group.undelivered
        for group in stream.groups
    }
