"""Decide which of a consumer's topics an outbox publishes, and which other outboxes publish them.

Redis records the owner of a topic's unnamed streams, and that is decisive: it also knows an outbox whose events have
expired, or were lost in a restore. If Redis has no owner or is unavailable, the outbox's own tables decide.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from consumer.ledger.outboxes import KnownOutbox, KnownOutboxes
from consumer.worker.subscription import published_lanes
from outbox.errors import SettingsError, TransportError
from outbox.store import Connection, Store
from outbox.transport import Router, streams_of, topic_of
from outbox.transport.naming import outbox_of
from outbox.transport.types import or_raise

#: A topic, and the name of an outbox that publishes it. The unnamed outbox has an empty name.
Publisher = tuple[str, str]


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


@dataclass(frozen=True, slots=True)
class Publishers:
    """What Redis and the consumer's database know about the outboxes of a consumer's topics.

    Attributes:
        known: The outboxes that have published each topic.
        owners: By topic, the `EpochQueries.identity` of the outboxes that own its unnamed streams.
    """

    known: frozenset[Publisher]
    owners: Mapping[str, Collection[str]]

    def of_outbox(self, store: Store, outbox: Connection, topics: Collection[str]) -> set[Publisher]:
        """Return those of the topics that this outbox publishes, each with the name under which it does."""
        namespace = store.names.namespace(outbox)
        identity = store.epochs.identity(outbox)
        used = set(namespace.unnamed_topics)
        used.update(topic_of(head.stream) for head in store.batches.heads(outbox))
        used.update(topic_of(group.stream) for group in store.groups.all(outbox))  # groups outlast their events
        published = set[Publisher]()
        for topic in topics:
            name = ""
            if namespace.outbox and namespace.is_named(topic):
                name = namespace.outbox
            if name and (topic, name) in self.known:  # only one outbox can claim a name
                publishes = True
            elif not name and self.owners.get(topic):
                publishes = identity in self.owners[topic]
            else:
                publishes = topic in used or store.reconciliation.has_events(outbox, topic)
            if publishes:
                published.add((topic, name))
        return published

    def uncompared(self, consumer: str, topics: Collection[str], own_topics: Collection[str]) -> dict[str, str]:
        """Return `Report.uncompared_topics`, or raise `SettingsError` if the outbox publishes none of the topics."""
        published = {topic for topic, _ in self.known}
        foreign = [topic for topic in topics if topic not in own_topics]
        if len(foreign) < len(topics):
            return {topic: "other_outbox" if topic in published else "unpublished" for topic in foreign}
        if published.intersection(topics):
            cause = "and another outbox has published them. Set"
        else:  # even on a new site, which looks like the wrong outbox once Redis is empty or unavailable
            cause = "or has no events of them yet. If another service produces them, set"
        raise SettingsError(
            f"nothing was compared: this outbox publishes none of the topics of consumer {consumer} "
            f"({', '.join(topics)}), {cause} OUTBOX_DATABASE_URL to the producer's database, "
            "and --outbox-schema if its outbox is in another schema"
        )


def read_publishers(
    history: KnownOutboxes, ledger: Connection, published: Iterable[KnownOutbox], owners: Mapping[str, Collection[str]]
) -> Publishers:
    """Combine what Redis knows with what the consumer has stored, which remains if Redis loses its data."""
    known = {(each.topic, each.name) for each in (*published, *history.all(ledger))}
    known.update((topic_of(stream), outbox_of(stream) or "") for stream in history.streams_read(ledger))
    known.update((topic, "") for topic in owners)
    return Publishers(frozenset(known), owners)
