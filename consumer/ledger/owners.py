"""Compare the outboxes that own streams in Redis with those that a consumer's database accepts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from consumer.ledger.feeds import Feed, Feeds
from consumer.ledger.outboxes import KnownOutbox
from consumer.ledger.statements import Connection
from outbox.errors import TransportError
from outbox.settings.application import configured_schema
from outbox.store import Store, is_readable
from outbox.transport import ListTransport, Router


def find_refused(connection: Connection, transport: Router | ListTransport, name: str, schema: str) -> list[Feed]:
    """Compare the owners in Redis with the database, as a worker does. Changes nothing.

    Raises:
        TransportError: Redis failed.
    """
    stored = Feeds(name, schema).all(connection)
    outboxes = [feed.outbox for feed in stored if feed.identities]
    owners = transport.owners([stream for outbox in outboxes for stream in outbox.streams])
    return refused_feeds(connection, stored, owned_feeds(outboxes, owners))


def owned_feeds(outboxes: Iterable[KnownOutbox], owners: Mapping[str, str | TransportError | None]) -> list[Feed]:
    """Return the feeds as Redis has them. Those without a known owner are omitted."""
    feeds = []
    for outbox in outboxes:
        replies = [owners.get(stream) for stream in outbox.streams]
        if identities := frozenset(owner for owner in replies if owner and isinstance(owner, str)):
            feeds.append(Feed(outbox, identities))
    return feeds


def refused_feeds(connection: Connection, stored: Iterable[Feed], found: Iterable[Feed]) -> list[Feed]:
    """Return the feeds in `found` that have an owner which is not accepted.

    The outbox in the consumer's own database cannot be another environment's, so it is always accepted.
    """
    accepted = {feed_key(feed.outbox): feed.identities for feed in stored if feed.identities}
    unexpected = {feed: feed.identities - accepted.get(feed_key(feed.outbox), feed.identities) for feed in found}
    if not any(unexpected.values()):
        return []
    local = _local_identity(connection)
    return [feed for feed, identities in unexpected.items() if identities - {local}]


def _local_identity(connection: Connection) -> str | None:
    store = Store(configured_schema("OUTBOX_SCHEMA"))
    if not is_readable(connection, store.schema, "outbox_epoch", "outbox_name"):
        return None
    return store.epochs.identity(connection)


def feed_key(outbox: KnownOutbox) -> tuple[str, str]:
    """Return the topic and the outbox's name, which identify a feed."""
    return outbox.topic, outbox.name
