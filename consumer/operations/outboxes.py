"""Find the outboxes that publish a consumer's topics, according to Redis."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from consumer.ledger.outboxes import KnownOutbox
from consumer.worker.subscription import published_lanes
from outbox.errors import TransportError
from outbox.transport import Router, streams_of, topic_of
from outbox.transport.types import or_raise


def published_outboxes(router: Router, topics: Sequence[str]) -> Iterator[KnownOutbox]:
    """Yield each topic's outboxes, including retired ones. An unreadable registry counts as empty.

    Args:
        router: Without a selected namespace.

    Raises:
        TransportError: Redis is unavailable.
    """
    for topic, entries in router.streams.outboxes.read(topics).items():
        if info := next(published_lanes(router, topic), None):
            yield KnownOutbox(topic, "", info.lanes or 1)
        if not isinstance(entries, TransportError):
            named = sorted((name, entry) for name, entry in entries.items() if name)
            yield from (KnownOutbox(topic, name, entry.lanes, entry.registered_at is None) for name, entry in named)


def stream_owners(router: Router, topics: Sequence[str], lanes: Mapping[str, int]) -> dict[str, set[str]]:
    """Return, by topic, the identities of the outboxes that own its unnamed streams.

    Args:
        router: Without a selected namespace.

    Raises:
        TransportError: Redis is unavailable, or denies access to a stream.
    """
    streams = {stream for topic in topics for stream in (topic, *streams_of(topic, lanes.get(topic, 1)))}
    owners: dict[str, set[str]] = {}
    for stream, reply in router.owners(sorted(streams)).items():
        if owner := or_raise(reply):
            owners.setdefault(topic_of(stream), set()).add(owner)
    return owners
