"""Foreign streams: those that a database's consumers read and that its outbox, if it has one, does not publish.

Their status comes from Redis alone, and covers only those consumers. Events that the producer has not published yet
are unknown. The number of round trips is independent of the number of streams.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from outbox.envelope import is_queue
from outbox.errors import StreamUnusable, TransportError
from outbox.operations.consumer_status import first_streams, unnamed_streams
from outbox.operations.models import GroupStatus, QueueBacklog, ReplayStreamStatus, StreamStatus
from outbox.relay.streams import is_other_outbox
from outbox.transport import Marker, Router, StreamState, streams_of, topic_of
from outbox.transport.naming import Namespace, outbox_of, qualified, replay_stream_of
from outbox.transport.stream.backlogs import GroupBacklog, StreamBacklog

#: How many lanes are searched for an unnamed outbox's topic whose lane 0 has had no event. Only a lane with events
#: states the lane count.
_SEARCHED_LANES: Final = 64

#: Returns the number of dead letters and of waiting events, given a stream's name in the status and a consumer.
CountFailures = Callable[[str, str], tuple[int | None, int | None]]


@dataclass(frozen=True, slots=True)
class LocalOutbox:
    """The outbox of the database whose status is read. The default stands for a database without one.

    Attributes:
        identity: See `EpochQueries.identity`.
        topics: The topics and queues of which it has events or consumer groups.
    """

    identity: str = ""
    namespace: Namespace = field(default_factory=Namespace)
    topics: Collection[str] = ()

    def could_publish(self, stream: str) -> bool:
        """Return whether a qualified stream is in this outbox's namespace, which all unnamed outboxes share."""
        return bool(self.identity) and self.namespace.localize(stream) is not None

    def status_name(self, stream: str) -> str:
        """Return the name that a qualified stream has in the status: its local name, if it is in this namespace.

        If this outbox and the unnamed one publish the same topic, the latter's streams end in ``:outbox=``.
        """
        if local := self.namespace.localize(stream):
            return local
        if outbox_of(stream) is None and topic_of(stream) in self.topics:
            return f"{stream}:outbox="
        return stream


@dataclass(frozen=True, slots=True)
class Reader:
    """A consumer whose foreign streams are wanted.

    Attributes:
        earlier_topics: Topics that it may have left. They count only where its group still exists.
    """

    name: str
    topics: Collection[str]
    earlier_topics: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class ForeignStreams:
    """The foreign streams that have been published to, and the replay streams that have entries or failures."""

    streams: list[StreamStatus] = field(default_factory=list)
    queues: list[QueueBacklog] = field(default_factory=list)
    replay_streams: list[ReplayStreamStatus] = field(default_factory=list)

    @property
    def topics(self) -> set[str]:
        return {topic_of(each.stream) for each in self.streams}


def read_foreign_streams(
    transport: Router, outbox: LocalOutbox, readers: Sequence[Reader], count_failures: CountFailures
) -> ForeignStreams:
    """Return the status of the readers' foreign streams.

    Raises:
        TransportError: Redis failed. A failure of only some streams is returned in `StreamStatus.error`.
    """
    by_topic: dict[str, list[Reader]] = {}
    for reader in readers:
        for topic in {*reader.topics, *reader.earlier_topics}:
            by_topic.setdefault(topic, []).append(reader)
    inspection = _Inspection(transport, outbox, by_topic, count_failures)
    names = find_foreign_streams(transport, outbox, by_topic)
    with unnamed_streams(transport):
        streams, replay_streams = inspection.streams([name for name in names if not is_queue(name)])
        queue_streams, queues = inspection.queues([name for name in names if is_queue(name)])
    return ForeignStreams([*streams, *queue_streams], queues, replay_streams)


def find_foreign_streams(transport: Router, outbox: LocalOutbox, topics: Collection[str]) -> list[str]:
    """Return the qualified names of the topics' foreign streams, sorted. Raises `TransportError` if Redis fails."""
    with unnamed_streams(transport):
        return sorted({*_named_streams(transport, outbox, topics), *_streams_without_name(transport, outbox, topics)})


def _named_streams(transport: Router, outbox: LocalOutbox, topics: Collection[str]) -> Iterator[str]:
    """Yield the streams of the other named outboxes that are not retired."""
    for topic, entries in transport.streams.outboxes.read(sorted(topics)).items():
        if isinstance(entries, TransportError):
            _raise_unless_unusable(entries)
            continue
        for name, entry in entries.items():
            if name and name != outbox.namespace.outbox and entry.registered_at is not None:
                yield from (qualified(stream, name) for stream in streams_of(topic, entry.lanes))


def _streams_without_name(transport: Router, outbox: LocalOutbox, topics: Collection[str]) -> Iterator[str]:
    """Yield the foreign streams without an outbox name. They have no registry, so only their metadata shows them."""
    # An outbox's status already has every queue in its namespace.
    yield from (topic for topic in topics if is_queue(topic) and not outbox.could_publish(topic))
    own = {topic for topic in outbox.topics if outbox.could_publish(topic)}
    sought = {topic for topic in topics if not is_queue(topic)} - own
    publishers = transport.streams.publishers(first_streams(sought))
    for topic in sorted(sought):
        if isinstance(error := publishers[topic], TransportError):
            _raise_unless_unusable(error)
            sought.remove(topic)
            yield topic  # so that the status names the error
    found = {stream: each for stream, each in publishers.items() if not isinstance(each, TransportError)}
    counted = {topic_of(stream) for stream, each in found.items() if each.lanes}
    counted.update(topic for topic in sought if found[topic].outbox)
    later_lanes = [lane for topic in sorted(sought - counted) for lane in streams_of(topic, _SEARCHED_LANES)[1:]]
    for stream, each in transport.streams.publishers(later_lanes).items():
        if not isinstance(each, TransportError):
            found[stream] = each
    for stream, publisher in found.items():
        if outbox.could_publish(stream) and not is_other_outbox(publisher.outbox, outbox.identity):
            continue
        if publisher.lanes:
            yield from streams_of(topic_of(stream), publisher.lanes)
        elif publisher.outbox:  # the relay has restored a lost stream that needed no events
            yield stream


def _raise_unless_unusable(error: TransportError) -> None:
    """Raise an error that concerns the server, and not only one stream."""
    if not isinstance(error, StreamUnusable):
        raise error


@dataclass(frozen=True, slots=True)
class _Inspection:
    """Reads the status of streams by their qualified names."""

    transport: Router
    outbox: LocalOutbox
    readers: Mapping[str, Sequence[Reader]]  # by topic
    count_failures: CountFailures

    def streams(self, streams: Sequence[str]) -> tuple[list[StreamStatus], list[ReplayStreamStatus]]:
        groups = {stream: self._names(stream) for stream in streams}
        replays = {replay_stream_of(stream, name): [name] for stream, names in groups.items() for name in names}
        backlogs = self.transport.streams.backlogs(groups | replays)
        statuses = [self._stream(stream, backlogs[stream]) for stream in streams]
        replay_statuses = [self._replay_stream(stream, backlogs[stream]) for stream in sorted(replays)]
        return list(filter(None, statuses)), list(filter(None, replay_statuses))

    def queues(self, streams: Sequence[str]) -> tuple[list[StreamStatus], list[QueueBacklog]]:
        states = self.transport.lists.look(streams)
        jobs = self.transport.lists.queue_states(streams)
        statuses, queues = [], []
        for stream in streams:
            state = states[stream]
            if isinstance(state, TransportError):
                statuses.append(self._unusable(stream, state))
            elif stream in jobs and self._is_queue_in_use(stream, state):
                status = self._queue(stream, state)
                statuses.append(status)
                queues.append(replace(QueueBacklog.of(jobs[stream]), foreign_stream=status.stream))
        return statuses, queues

    def _names(self, stream: str) -> list[str]:
        return [reader.name for reader in self.readers[topic_of(stream)]]

    def _stream(self, stream: str, backlog: StreamBacklog | TransportError) -> StreamStatus | None:
        if isinstance(backlog, TransportError):
            return self._unusable(stream, backlog)
        topic = topic_of(stream)
        subscribed = {reader.name for reader in self.readers[topic] if topic in reader.topics}
        groups = [each for each in backlog.groups if each.exists or each.name in subscribed]
        if not groups or not (backlog.marker or backlog.length):
            return None
        name = self.outbox.status_name(stream)
        statuses = [self._group(name, each, backlog.length) for each in groups]
        status = _stream_status(name, backlog.marker, backlog.length, statuses)
        return replace(status, added_entries=backlog.added)

    def _group(self, name: str, group: GroupBacklog, length: int) -> GroupStatus:
        dead, waiting = self.count_failures(name, group.name)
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

    def _replay_stream(self, stream: str, backlog: StreamBacklog | TransportError) -> ReplayStreamStatus | None:
        if isinstance(backlog, TransportError) or not backlog.groups:
            return None
        name = self.outbox.status_name(stream)
        [group] = backlog.groups
        dead, waiting = self.count_failures(name, group.name)
        if not (backlog.length or group.pending or dead or waiting):
            return None
        return ReplayStreamStatus(
            stream=name,
            group=group.name,
            entries=backlog.length,
            undelivered=group.undelivered,
            pending=group.pending,
            oldest_pending_seconds=group.oldest_pending_seconds,
            dead=dead,
            waiting=waiting,
        )

    def _is_queue_in_use(self, stream: str, state: StreamState) -> bool:
        """Return whether a queue concerns the readers. Every worker opens the unnamed one, even if nothing uses it."""
        if any(group.name not in self._names(stream) for group in state.groups):  # another consumer owns it now
            return False
        return bool(state.marker or state.length) or (not self.outbox.identity and outbox_of(stream) is None)

    def _queue(self, stream: str, state: StreamState) -> StreamStatus:
        name = self.outbox.status_name(stream)
        groups = []
        for each in state.groups:
            backlog = GroupBacklog(
                name=each.name,
                exists=True,
                pending=each.pending,
                oldest_pending_seconds=None,
                undelivered=each.undelivered,
                seconds=None,  # only `QueueBacklog` tells due jobs from delayed ones
                idle_seconds=each.idle_seconds,
            )
            groups.append(replace(self._group(name, backlog, state.length), orphaned=each.orphaned))
        return _stream_status(name, state.marker, state.length, groups)

    def _unusable(self, stream: str, error: TransportError) -> StreamStatus:
        _raise_unless_unusable(error)
        status = _stream_status(self.outbox.status_name(stream), marker=None, entries=0, groups=[])
        return replace(status, error=str(error))


def _stream_status(name: str, marker: Marker | None, entries: int, groups: list[GroupStatus]) -> StreamStatus:
    return StreamStatus(
        stream=name,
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
