"""Read the streams that a database's consumers read and that its outbox, if it has one, does not publish.

The number of round trips is independent of the number of streams.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from outbox.diagnostics.connections import unnamed_streams
from outbox.diagnostics.facts import ForeignFacts, OutboxFacts, is_server_error
from outbox.envelope import is_queue
from outbox.errors import TransportError
from outbox.relay.streams import is_other_outbox
from outbox.transport import Router, streams_of, topic_of
from outbox.transport.naming import batch_source, first_streams, qualified, replay_stream_of
from outbox.transport.stream.backlogs import Publisher

#: How many lanes are searched for an unnamed outbox's topic whose lane 0 has had no event. Only a lane with events
#: states the lane count.
_SEARCHED_LANES: Final = 64


def read_foreign_streams(
    transport: Router, outbox: OutboxFacts, readers: Mapping[str, list[str]], with_replays: bool
) -> ForeignFacts:
    """Return the foreign streams, with the groups of the consumers that `readers` lists for each topic.

    Raises:
        TransportError: Redis failed. The error of a single stream is returned in its place.
    """
    names, sources, unreadable = _find_streams(transport, outbox, readers)
    groups = {name: readers[topic_of(name)] for name in names if not is_queue(name)}
    owners = {}
    if with_replays:
        owners = {replay_stream_of(stream, name): name for stream, names in groups.items() for name in names}
    queues = [name for name in names if is_queue(name)]
    with unnamed_streams(transport):
        backlogs = transport.streams.backlogs(groups | {stream: [name] for stream, name in owners.items()})
        states = transport.lists.look(queues)
        jobs = transport.lists.queue_states(queues)
    streams = {name: backlogs[name] for name in groups}
    unreadable |= _failed_topics({**streams, **states})
    replays = {(stream, name): backlogs[stream] for stream, name in sorted(owners.items())}
    return ForeignFacts(sources, streams, replays, states, jobs, unreadable)


def _find_streams(
    transport: Router, outbox: OutboxFacts, topics: Collection[str]
) -> tuple[list[str], set[str], set[str]]:
    """Return the topics' foreign streams, sorted, with `ForeignFacts.sources` and `ForeignFacts.unreadable`."""
    own = {topic for topic in outbox.topics if outbox.could_publish(topic)}
    with unnamed_streams(transport):
        registry = transport.streams.outboxes.read(sorted(topics))
        publishers = _read_publishers(transport, {topic for topic in topics if not is_queue(topic)} - own)
    unreadable = _failed_topics(registry) | _failed_topics(publishers)
    streams = set(_streams_without_name(outbox, publishers))
    sources = set(map(batch_source, streams))
    for topic, entries in registry.items():
        if is_queue(topic) and not outbox.could_publish(topic):  # its status has every queue in its namespace
            streams.add(topic)
        for name, entry in () if isinstance(entries, TransportError) else entries.items():
            sources.add(qualified(topic, name))
            if name and name != outbox.namespace.outbox and entry.registered_at is not None:
                streams.update(qualified(stream, name) for stream in streams_of(topic, entry.lanes))
    return sorted(streams), sources, unreadable


def _read_publishers(transport: Router, topics: set[str]) -> dict[str, Publisher | TransportError]:
    """Read the metadata of the unnamed outbox's streams. It has no registry, so nothing else shows them."""
    first = transport.streams.publishers(first_streams(topics))
    settled = {topic_of(stream) for stream, each in first.items() if isinstance(each, Publisher) and each.lanes}
    for topic in topics:
        publisher = first[topic]
        if isinstance(publisher, TransportError) or publisher.outbox:
            settled.add(topic)
    later_lanes = [lane for topic in sorted(topics - settled) for lane in streams_of(topic, _SEARCHED_LANES)[1:]]
    return first | transport.streams.publishers(later_lanes)


def _streams_without_name(outbox: OutboxFacts, publishers: Mapping[str, Publisher | TransportError]) -> Iterator[str]:
    for stream, publisher in publishers.items():
        if isinstance(publisher, TransportError):
            if stream == topic_of(stream):
                yield stream  # so that the status names the error
        elif outbox.could_publish(stream) and not is_other_outbox(publisher.outbox, outbox.identity):
            continue
        elif publisher.lanes:
            yield from streams_of(topic_of(stream), publisher.lanes)
        elif publisher.outbox:  # the relay has restored a lost stream that needed no events
            yield stream


def _failed_topics(replies: Mapping[str, object]) -> set[str]:
    """Return the topics of the streams whose replies are errors. Raise an error that concerns the whole server."""
    for reply in replies.values():
        if is_server_error(reply):
            raise reply
    return {topic_of(stream) for stream, reply in replies.items() if isinstance(reply, TransportError)}
