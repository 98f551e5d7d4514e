"""Read what surrounds a consumer's copies: its Redis, the outboxes of its topics, and its other workers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Layout
from consumer.copies.planning import needs_fill
from consumer.copies.state import Copies, State, Unapplied
from consumer.copies.statements import Query
from consumer.ledger.checkpoints import Checkpoints
from consumer.ledger.outboxes import KnownOutboxes
from outbox.errors import AccessDenied, WrongKeyType
from outbox.transport import Router
from outbox.transport.naming import first_streams, qualified
from outbox.transport.redis.outboxes import Listing, Recording
from outbox.transport.redis.snapshots import SnapshotChannel
from outbox.transport.types import or_raise


class Site:
    """Every method may raise `TransportError` and `DatabaseUnavailable`. Call them outside a step's transaction."""

    def __init__(self, copies: Copies, query: Query, transport: Router) -> None:
        self.copies = copies
        self._query = query
        self._transport = transport
        self._known = KnownOutboxes(copies.consumer, copies.schema)

    @property
    def channel(self) -> SnapshotChannel:
        return self._transport.snapshots

    def unapplied(self, topic: str) -> Unapplied:
        return self._query(self.copies.unapplied, topic)

    def is_workers_redis(self, tables: Mapping[KeptCopy, str]) -> bool:
        """Return whether Redis has a checkpoint of the worker that last committed one, or no worker has run yet.

        Before this consumer's first start, the workers are those that keep the same copies under another name.
        A worker commits its first checkpoint just before it saves it in Redis, so repeat the call before refusing.
        """
        topics = [copy.topic for copy in tables]
        own = self._has_latest_checkpoint(self.copies.consumer, topics)
        if own is not None:
            return own
        others: set[str] = set()
        for copy, table in tables.items():
            others.update(self._query(self.copies.keepers, copy.topic, table).consumers)
        return all(self._has_latest_checkpoint(other, topics) is not False for other in others)

    def _has_latest_checkpoint(self, consumer: str, topics: Sequence[str]) -> bool | None:
        """Return None if the database has no checkpoint of this consumer."""
        checkpoints = Checkpoints(consumer, self.copies.schema)
        writer = self._query(checkpoints.latest_writer)
        if writer is None:
            return None
        streams = {*first_streams(topics), *self._query(checkpoints.load, []).positions}
        for outbox in self._query(self._known.all):
            streams.update(qualified(stream, outbox.name) for stream in first_streams([outbox.topic]))
        replies = self._transport.checkpoints.read(consumer, sorted(streams)).values()
        readable = [or_raise(reply) for reply in replies if not isinstance(reply, AccessDenied | WrongKeyType)]
        return any(checkpoint.writer == writer for stream in readable for checkpoint in stream.checkpoints)

    def is_deploying(self, state: State, layout: Layout, source: Recording) -> bool:
        """Return whether a running worker of this consumer reads the topic, and does not report that it copies it.

        Such a worker deletes the copy's state when it starts and every minute, so that the copy needs a fill.
        Redis is therefore not asked about a copy that is filled.
        """
        if not (state.awaits_deployment or needs_fill(state, layout, source)):
            return False
        topic = state.topic
        try:
            workers = self._transport.workers.read()
        except (AccessDenied, WrongKeyType):  # the worker's status report warns of that
            return False
        readers = [each for each in workers if each.consumer == self.copies.consumer and topic in each.topics]
        return any(topic not in each.copied_topics for each in readers)

    def description(self, topic: str, outbox: str) -> Recording | None:
        """Return the relay's present description of the source, or None if Redis has lost it."""
        return self._listing(topic).recordings.get(outbox)

    def _listing(self, topic: str) -> Listing:
        return or_raise(self._transport.outboxes.listings([topic])[topic])

    def active_outboxes(self, topic: str) -> list[str]:
        """Return the names that Redis or the database knows, unless they are retired. Either may have lost some."""
        listing = self._listing(topic)
        known = [each for each in self._query(self._known.all) if each.topic == topic]
        # The consumer's database.
        names = {state.outbox for state in self._query(self.copies.states, topic) if state.fit.source}
        names |= {each.name for each in known}
        # A retired outbox's description remains.
        names |= listing.recordings.keys()
        names -= {each.name for each in known if each.retired}
        # The registry has the last word, because an outbox can return. Only its streams show the unnamed one.
        if any(self._transport.info(stream).keep_seconds is not None for stream in first_streams([topic])):
            names.add("")
        names |= listing.registrations.keys()
        names -= {name for name, each in listing.registrations.items() if each.registered_at is None}
        return sorted(names)
