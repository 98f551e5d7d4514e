"""The status of foreign streams: those that a database's consumers read and that its outbox does not publish.

It comes from Redis, and covers only those consumers. Events that the producer has not published yet are unknown.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from outbox.diagnostics.facts import Facts, ForeignFacts, Replays
from outbox.diagnostics.judge.consumers import Failures, merge_consumers
from outbox.diagnostics.judge.queues import queue_backlog
from outbox.diagnostics.models import GroupStatus, QueueBacklog, StreamStatus
from outbox.errors import TransportError
from outbox.transport import Marker, StreamState, topic_of
from outbox.transport.naming import outbox_of
from outbox.transport.stream.backlogs import GroupBacklog, StreamBacklog


def lost_sources(facts: Facts) -> list[str]:
    """Return the sources that a consumer has received events from and still reads, but of which Redis has no trace."""
    foreign = facts.redis.foreign
    if foreign is None:
        return []
    sources = {
        source
        for consumer in merge_consumers(facts.outbox, facts.ledger, facts.redis.reports)
        for source in facts.ledger.sources.get(consumer.name, ())
        if consumer.is_local and topic_of(source) in consumer.topics
    }
    return sorted(source for source in sources if _is_lost(facts, foreign, source))


def _is_lost(facts: Facts, foreign: ForeignFacts, source: str) -> bool:
    topic = topic_of(source)
    if facts.outbox.could_publish(source) and (topic in facts.outbox.topics or topic in facts.redis.published):
        return False
    if source in foreign.sources or topic in foreign.unreadable:
        return False
    queue = foreign.queues.get(source)
    return not (isinstance(queue, StreamState) and queue.marker)


@dataclass(frozen=True, slots=True)
class ForeignStreams:
    """Judges the foreign streams, given the consumers that read each topic or have read it."""

    facts: Facts
    foreign: ForeignFacts
    readers: Mapping[str, list[str]]
    failures: Failures

    def streams(self) -> list[StreamStatus]:
        """Return the streams and queues that have been published to."""
        statuses = {each.stream: each for each in (*self._streams(), *self._queue_streams())}
        for source in lost_sources(self.facts):
            status = self._status(source, None, 0, [])
            error = "Redis has lost it, and no relay has republished it"
            statuses[status.stream] = replace(statuses.get(status.stream, status), error=error)
        return list(statuses.values())

    def queues(self) -> Iterator[QueueBacklog]:
        lost = lost_sources(self.facts)
        for stream, state in self.foreign.queues.items():
            if self._is_queue_in_use(stream, state):
                backlog = queue_backlog(self.foreign.jobs[stream], self.facts.now, is_whole=stream not in lost)
                yield replace(backlog, foreign_stream=self.facts.outbox.status_name(stream))

    def replays(self) -> Replays:
        """Return the replay streams that exist, by their names in the status."""
        return {
            (self.facts.outbox.status_name(stream), name): backlog
            for (stream, name), backlog in self.foreign.replays.items()
            if isinstance(backlog, StreamBacklog) and backlog.groups
        }

    def _is_subscribed(self, name: str, topic: str) -> bool:
        return topic in self.failures.consumers[name].topics

    def _streams(self) -> Iterator[StreamStatus]:
        for stream, backlog in self.foreign.streams.items():
            if isinstance(backlog, TransportError):
                yield replace(self._status(stream, None, 0, []), error=str(backlog))
                continue
            read = [each for each in backlog.groups if each.exists or self._is_subscribed(each.name, topic_of(stream))]
            if read and (backlog.marker or backlog.length):
                groups = [self._group(stream, each, backlog.length) for each in read]
                yield replace(self._status(stream, backlog.marker, backlog.length, groups), added_entries=backlog.added)

    def _queue_streams(self) -> Iterator[StreamStatus]:
        for stream, state in self.foreign.queues.items():
            if isinstance(state, TransportError):
                yield replace(self._status(stream, None, 0, []), error=str(state))
            elif self._is_queue_in_use(stream, state):
                groups = []
                for each in state.groups:  # without ages, because only `QueueBacklog` tells due jobs from delayed ones
                    backlog = GroupBacklog(
                        each.name, True, each.pending, None, each.undelivered, None, each.idle_seconds
                    )
                    groups.append(replace(self._group(stream, backlog, state.length), orphaned=each.orphaned))
                yield self._status(stream, state.marker, state.length, groups)

    def _is_queue_in_use(self, stream: str, state: StreamState | TransportError) -> bool:
        """Return whether a queue concerns the readers. Every worker opens the unnamed one, even if nothing uses it."""
        if isinstance(state, TransportError) or stream not in self.foreign.jobs:
            return False
        if any(group.name not in self.readers[topic_of(stream)] for group in state.groups):  # another consumer's now
            return False
        return bool(state.marker or state.length) or (not self.facts.outbox.exists and outbox_of(stream) is None)

    def _group(self, stream: str, group: GroupBacklog, length: int) -> GroupStatus:
        dead, waiting = self.failures.count(self.facts.outbox.status_name(stream), group.name)
        return GroupStatus(
            name=group.name,
            unacknowledged=length if group.undelivered is None else group.pending + group.undelivered,
            unacknowledged_seconds=group.seconds,
            undelivered=group.undelivered,
            pending=group.pending,
            oldest_pending_seconds=group.oldest_pending_seconds,
            acked_batch=0,
            still_seconds=None,
            idle_seconds=group.idle_seconds,
            there=group.exists,
            dead=dead,
            waiting=waiting,
            orphaned=None,
        )

    def _status(self, stream: str, marker: Marker | None, entries: int, groups: list[GroupStatus]) -> StreamStatus:
        return StreamStatus(
            stream=self.facts.outbox.status_name(stream),
            batch=marker.seq if marker else 0,
            published_batch=marker.seq if marker else None,
            unpublished=None,
            unpublished_seconds=None,
            entries=entries,
            missing=0,
            paused=None,
            paused_seconds=None,
            error=None,
            groups=groups,
            is_foreign=True,
        )
