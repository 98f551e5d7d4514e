"""``start="latest"``: skip the events that were published before the consumer first read their topic.

The group begins at the first entry like any other, because Redis may lose it and the relay may publish old events again
for another group. The starting point is a time instead (see `outbox.transport.stream.times`), which the consumer's
database stores. Redis has a copy, because that database may be restored or replaced.

Invariants:

* An event whose transaction commits after that time is never skipped.
* A topic's start time, or the lack of one, is decided once for a consumer's database, before it reads the topic.
* A worker asks only `StartTimes` for it, because a restore can remove it from the database at any moment.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence

from consumer.ledger import Connection
from consumer.ledger.checkpoints import Checkpoints
from consumer.ledger.origins import Origin
from consumer.worker.context import WorkerContext
from consumer.worker.sources import claimed
from consumer.worker.subscription import Subscription
from outbox import clock
from outbox.errors import AccessDenied, NodeUnavailable, TransportError, UndecodableEntry, WrongKeyType
from outbox.transport import Delivery, topic_of
from outbox.transport.redis.checkpoints import StreamCheckpoints

#: An event that its producer recorded this long after the start is new, and needs no lookup. It allows for clock skew.
_SURELY_NEW_MS = 60_000


class StartTimes:
    """Owns a worker's knowledge of its consumer's start times.

    A stored time applies even if the option is removed or changed later.

    Raises:
        SettingsError: The transport has no publication times.
    """

    def __init__(self, context: WorkerContext, subscription: Subscription) -> None:
        self._topics = context.consumer.topics
        self._start = context.consumer.start
        self._ledger = context.gateway.ledger
        self._times = context.transport.publication_times
        self._store = context.transport.checkpoints
        self._subscription = subscription
        self._created_at = clock.monotonic()
        self._by_topic: dict[str, int | None] = {}  # Unix milliseconds by the Redis clock

    def of(self, stream: str) -> int | None:
        """Return the start time of a stream's topic, or None if the consumer skips nothing by time."""
        return self._by_topic.get(topic_of(stream))

    def propose(self, connection: Connection) -> dict[str, int | None]:
        """Return the times to store with the topics that the database does not know, or has lost in a restore.

        Raises:
            TransportError: It is unknown whether a consumer with ``start="latest"`` has started before.
        """
        proposed = dict(self._by_topic)
        for topic in self._ledger.gaps.new_topics(connection, self._topics):
            if topic not in proposed:
                proposed[topic] = self._recover_or_choose(connection, self._subscription.published_of(topic))
        return proposed

    def _recover_or_choose(self, connection: Connection, streams: Sequence[str]) -> int | None:
        """Return the copy in Redis or, for a consumer that has never read the streams, the current time."""
        if self._start != "latest":
            return None
        replies = self._store.read(self._ledger.consumer, streams)
        in_redis = [reply for reply in replies.values() if isinstance(reply, StreamCheckpoints)]
        if copies := [each.start_ms for each in in_redis if each.start_ms]:
            return min(copies)
        for reply in replies.values():
            # A key that Redis rejects has no copy either.
            if isinstance(reply, TransportError) and not isinstance(reply, AccessDenied | WrongKeyType):
                raise reply
        if self._has_position(connection, streams):
            return None
        now = self._times.now(streams)
        # The worker may have waited for a server, while producers continued.
        waited_ms = math.ceil((clock.monotonic() - self._created_at) * 1000)
        return now - waited_ms

    def _has_position(self, connection: Connection, streams: Sequence[str]) -> bool:
        """Whether the consumer is returning. Its positions outlast `consumer forget`."""
        stored = Checkpoints(self._ledger.consumer, self._ledger.schema).load(connection, [])
        return any(stream in stored.positions for stream in streams)

    def backdate(self, connection: Connection, topic: str) -> None:
        """Store the start time of a topic that has waited for the option. It is the time at which the wait began."""
        streams = self._subscription.published_of(topic)
        self._ledger.gaps.backdate_start(connection, topic, streams, self._times.now(streams))

    def load(self, connection: Connection) -> None:
        """Adopt the stored times, which may be another worker's, and copy them to Redis."""
        stored = self._ledger.retention.registered_starts(connection)
        self._by_topic |= {topic: stored[topic] for topic in self._topics if topic in stored}
        for topic, start_ms in self._by_topic.items():
            if start_ms is not None:
                self._store.save_start(self._ledger.consumer, self._subscription.published_of(topic), start_ms)

    def mark(self, deliveries: Sequence[Delivery]) -> set[str]:
        """Set `Delivery.precedes_start`. Return the streams whose deliveries must not run, because that is unknown.

        Raises:
            TransportError: Repeat the call before processing the deliveries.
        """
        unchecked = set[str]()
        if not any(self._by_topic.values()):
            return unchecked
        candidates = defaultdict[str, list[Delivery]](list)
        for delivery in filter(self._may_be_old, claimed(deliveries)):
            candidates[delivery.stream].append(delivery)
        for stream, entries in candidates.items():
            try:
                times = self._times.of(stream, [entry.receipt for entry in entries])
            except NodeUnavailable:
                times = None
            if times is None:
                unchecked.add(stream)
                continue
            start_ms = self.of(stream) or 0
            for entry, published_ms in zip(entries, times, strict=True):
                entry.precedes_start = published_ms < start_ms
        return unchecked

    def _may_be_old(self, delivery: Delivery) -> bool:
        start_ms = self.of(delivery.stream)
        if start_ms is None or delivery.stream not in self._subscription.published:  # a replay named this consumer
            return False
        try:
            origin = Origin.of(delivery.event(), delivery.receipt)
        except UndecodableEntry:
            return False
        return origin.microseconds // 1000 < start_ms + _SURELY_NEW_MS
