"""Read the streams that a database's consumers read and that its outbox, if it has one, does not publish.

The number of round trips is independent of the number of streams.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from outbox.diagnostics.connections import Site, unnamed_streams
from outbox.diagnostics.facts import ForeignFacts, OutboxFacts, is_server_error
from outbox.envelope import is_queue
from outbox.errors import TransportError
from outbox.extension import consumer_extension
from outbox.relay.streams import is_other_outbox
from outbox.transport import Router, streams_of, topic_of
from outbox.transport.naming import first_streams, qualified, replay_stream_of, source_of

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
    names, sources = _find_streams(transport, outbox, readers)
    groups = {name: readers[topic_of(name)] for name in names if not is_queue(name)}
    replays = {}
    if with_replays:
        replays = {replay_stream_of(stream, name): [name] for stream, names in groups.items() for name in names}
    queues = [name for name in names if is_queue(name)]
    with unnamed_streams(transport):
        backlogs = transport.streams.backlogs(groups | replays)
        states = transport.lists.look(queues)
        jobs = transport.lists.queue_states(queues)
    streams = {name: backlogs[name] for name in groups}
    for reply in (*streams.values(), *states.values()):
        _raise_server_error(reply)
    return ForeignFacts(sources, streams, {name: backlogs[name] for name in sorted(replays)}, states, jobs)


def has_foreign_streams(site: Site) -> bool:
    """Return whether the database has no outbox, or its consumers read another one. Cheaper than a status."""
    if site.store is None:
        return True
    with site.timeout():
        subscriptions = consumer_extension().subscriptions(site.connection, site.consumer_schema) or ()
        identity = site.store.epochs.identity(site.connection)
        outbox = OutboxFacts(identity, site.transport.namespace, heads=site.store.batches.heads(site.connection))
    try:
        streams, _ = _find_streams(site.transport, outbox, {topic for _, topic, _ in subscriptions})
    except TransportError:
        return False
    return bool(streams)


def _find_streams(transport: Router, outbox: OutboxFacts, topics: Collection[str]) -> tuple[list[str], set[str]]:
    """Return the topics' foreign streams, sorted, and `ForeignFacts.sources`. Raises `TransportError`."""
    with unnamed_streams(transport):
        registry = transport.streams.outboxes.read(sorted(topics))
        streams = set(_streams_without_name(transport, outbox, topics))
    sources = {source_of(stream) for stream in streams if not is_queue(stream)}
    for topic, entries in registry.items():
        if isinstance(entries, TransportError):
            _raise_server_error(entries)
            continue
        for name, entry in entries.items():
            sources.add(qualified(topic, name))
            if name and name != outbox.namespace.outbox and entry.registered_at is not None:
                streams.update(qualified(stream, name) for stream in streams_of(topic, entry.lanes))
    return sorted(streams), sources


def _streams_without_name(transport: Router, outbox: OutboxFacts, topics: Collection[str]) -> Iterator[str]:
    """Yield the foreign streams without an outbox name. They have no registry, so only their metadata shows them."""
    # An outbox's status already has every queue in its namespace.
    yield from (topic for topic in topics if is_queue(topic) and not outbox.could_publish(topic))
    own = {topic for topic in outbox.topics if outbox.could_publish(topic)}
    sought = {topic for topic in topics if not is_queue(topic)} - own
    publishers = transport.streams.publishers(first_streams(sought))
    for topic in sorted(sought):
        if isinstance(publishers[topic], TransportError):
            _raise_server_error(publishers[topic])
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


def _raise_server_error(reply: object) -> None:
    if is_server_error(reply):
        raise reply
