"""Refuse the events of an outbox other than the one that has fed a topic before, such as staging's.

Redis names the outbox that owns each stream. The consumer's database remembers the first owner that a worker finds for
each topic and outbox name. An outbox keeps its identity in a failover, a restore or a move, and so does its clone.

Invariants:

* A delivery runs only if the owner that its stream had after the read is accepted. A stream without an owner has no
  events of any outbox, so its deliveries run.
* An identity is stored before its first event runs.
* One refused owner stops the whole worker, and it learns no other: its Redis may be the wrong one for every topic.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import NoReturn

from consumer.ledger.feeds import Feed, Feeds, topics_of
from consumer.ledger.outboxes import KnownOutbox
from consumer.ledger.owners import feed_key, owned_feeds, refused_feeds
from consumer.worker.context import WorkerContext
from consumer.worker.sources import claimed
from consumer.worker.subscription import Subscription
from outbox.errors import AccessDenied, OutboxRefused, TransportError, WrongKeyType
from outbox.loggers import Logger
from outbox.telemetry.repeats import Throttle
from outbox.transport import Delivery, topic_of
from outbox.transport.naming import outbox_of

_log = Logger("consumer.worker")

#: Interval for repeating the log message of a refusal.
_REMIND_SECONDS = 60.0

_Key = tuple[str, str]  # topic and outbox name


class FeedGuard:
    """Compares the owners of one worker's streams with those that its database accepts."""

    def __init__(self, context: WorkerContext, subscription: Subscription) -> None:
        self._consumer = context.consumer
        self._transport = context.transport
        self._reports = context.transport.reports
        self._query = context.gateway.query
        self._feeds = Feeds(context.consumer.name, context.settings.schema_name)
        self._subscription = subscription
        self._outboxes: dict[_Key, KnownOutbox] | None = None  # the stored ones; None until they are loaded
        self._accepted: dict[_Key, frozenset[str]] = {}  # the owners at the last comparison with the database
        self._is_refusing = False
        self._refusal_log = Throttle(_REMIND_SECONDS)

    def reset(self) -> None:
        """Call if the database may have been restored."""
        self._outboxes = None
        self._accepted = {}

    def verify(self) -> None:
        """Check the owners of all streams. Call before storing anything else that Redis says about them.

        Raises:
            OutboxRefused: An owner is not accepted.
            TransportError, DatabaseUnavailable: A server failed.
        """
        self._verify({})
        if self._is_refusing:
            self._query(self._feeds.clear_refusals)
            self._report([])
            self._is_refusing = False

    def check(self, deliveries: Sequence[Delivery]) -> set[str]:
        """Check the owners of deliveries. That needs no request if each has an accepted `Delivery.owner`.

        Returns the streams whose deliveries must not run, because their owner is unknown. Raises like `verify`.
        """
        owners = {(each.stream, each.owner) for each in claimed(deliveries)}
        unknown = {stream for stream, owner in owners if owner is None}
        unexpected = {stream: owner for stream, owner in owners if owner and owner not in self._accepted_in(stream)}
        if not (unknown or unexpected):
            return set()
        failed = self._verify(unexpected)
        return {stream for stream in unknown if _stream_key(stream) in failed}

    def _accepted_in(self, stream: str) -> frozenset[str]:
        return self._accepted.get(_stream_key(stream), frozenset())

    def _verify(self, seen: Mapping[str, str]) -> set[_Key]:
        """Check the current owners, or those `seen` with deliveries. Return the feeds with an unavailable lane."""
        outboxes = self._watched()
        owners = self._transport.owners([stream for outbox in outboxes for stream in outbox.streams]) | dict(seen)
        found = owned_feeds(outboxes, owners)
        if any(not feed.identities <= self._accepted.get(feed_key(feed.outbox), frozenset()) for feed in found):
            self._admit(found)
        # A key that Redis rejects names no owner, and `consumer doctor` reports it.
        errors = {stream: reply for stream, reply in owners.items() if isinstance(reply, TransportError)}
        return {
            _stream_key(name) for name, error in errors.items() if not isinstance(error, AccessDenied | WrongKeyType)
        }

    def _watched(self) -> list[KnownOutbox]:
        """Return the outboxes that the worker reads, and the stored ones that it has yet to subscribe to."""
        if self._outboxes is None:
            stored = [feed.outbox for feed in self._query(self._feeds.all)]
            active = [each for each in stored if each.topic in self._consumer.topics and not each.retired]
            self._outboxes = {feed_key(each): each for each in active}
        subscribed = {feed_key(each): each for each in self._subscription.outboxes}
        return list((self._outboxes | subscribed).values())

    def _admit(self, found: Collection[Feed]) -> None:
        """Accept the owners, and store those of new feeds, or raise `OutboxRefused`."""
        stored = self._compare(found)
        identified = {feed_key(feed.outbox) for feed in stored if feed.identities}
        new = [feed for feed in found if feed_key(feed.outbox) not in identified]
        for feed in new:
            self._query(self._feeds.learn, feed)
        if new:  # another worker may have been first
            self._compare(found)
        self._accepted |= {feed_key(feed.outbox): feed.identities for feed in found}

    def _compare(self, found: Collection[Feed]) -> list[Feed]:
        """Return the stored feeds, or raise `OutboxRefused`."""
        stored = self._query(self._feeds.all)
        if refused := self._query(refused_feeds, stored, found):
            self._refuse(refused)
        return stored

    def _refuse(self, feeds: Collection[Feed]) -> NoReturn:
        self._is_refusing = True
        error = OutboxRefused(self._consumer.name, topics_of(feeds))
        if self._refusal_log.allows():
            _log.error("%s", error, extra={"action": "outbox_refused"})
        for feed in feeds:
            self._query(self._feeds.refuse, feed)
        self._report(error.topics)
        raise error

    def _report(self, topics: Sequence[str]) -> None:
        """Tell the producer's status, which may be unable to read this database."""
        with suppress(TransportError):
            self._reports.write_refused_topics(self._consumer.name, topics)


def _stream_key(stream: str) -> _Key:
    """Return the feed of a lane or a replay stream."""
    return topic_of(stream), outbox_of(stream) or ""
