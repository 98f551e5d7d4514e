"""Claim the streams of recorded tables, so that a topic has an owner before its first event.

Invariant: a relay describes a table, and takes its requests, only if its outbox owns all the topic's lanes. A copy of
the database has the same identity, and is refused earlier, by the publisher lease.
"""

from __future__ import annotations

from typing import Final

from outbox import clock
from outbox.errors import OtherOutbox
from outbox.relay.context import RelayContext
from outbox.relay.epochs import EpochTracker
from outbox.relay.failures import StreamFailures
from outbox.relay.streams import Streams, is_other_outbox
from outbox.transport import streams_of, topic_of
from outbox.transport.naming import first_streams
from outbox.transport.types import or_raise

#: How long a refused relay leaves a topic to its owner after Redis has lost the claim. The owner's relay notices the
#: loss at its next renewal of the lease.
_GRACE_SECONDS: Final = 60.0


class TopicClaims:
    """Decides whether this outbox is a topic's source, and reports a refusal as a failure of the stream."""

    def __init__(self, context: RelayContext, streams: Streams, epochs: EpochTracker, failures: StreamFailures) -> None:
        self._context = context
        self._streams = streams
        self._epochs = epochs
        self._failures = failures
        self._refused: set[str] = set()
        self._unowned_since: dict[str, float] = {}  # by refused topic

    def acquire(self, topic: str) -> bool:
        """Return whether this outbox may answer for a topic. Only a topic that it records is claimed.

        Raises:
            TransportError: The owner of a lane cannot be read or written.
        """
        lanes = streams_of(topic, self._context.settings.lanes.get(topic, 1))
        streams = sorted({*lanes, *first_streams([topic])})  # another outbox may have another lane count
        owners = self._context.transport.owners(streams)
        missing = [lane for lane in lanes if or_raise(owners[lane]) != self._epochs.identity]
        if not missing:
            self._accept(topic)
            return True
        foreign = next((name for name in streams if is_other_outbox(owners[name], self._epochs.identity)), None)
        if topic not in self._streams.recorded_topics:
            return foreign is None
        if foreign is None and self._awaits_owner(topic):
            return False
        if foreign is None:
            foreign = self._claim(missing)
        if foreign is not None:
            self._refuse(topic, foreign)
            return False
        self._accept(topic)
        return True

    def _claim(self, lanes: list[str]) -> str | None:
        """Return the first lane that another outbox has claimed meanwhile. The order makes one of two rivals win."""
        channel = self._context.transport.snapshots
        for lane in lanes:
            if not channel.claim(lane, self._epochs.identity):
                return lane
        return None

    def _awaits_owner(self, topic: str) -> bool:
        if topic not in self._refused:
            return False
        since = self._unowned_since.setdefault(topic, clock.monotonic())
        return clock.monotonic() < since + _GRACE_SECONDS

    def _refuse(self, topic: str, stream: str) -> None:
        self._refused.add(topic)
        self._unowned_since.pop(topic, None)
        self._failures.record(stream, OtherOutbox())

    def _accept(self, topic: str) -> None:
        self._refused.discard(topic)
        self._unowned_since.pop(topic, None)
        for stream in self._failures.foreign:
            if topic_of(stream) == topic:
                self._failures.clear(stream)
