"""Tell the events that a consumer has acknowledged from those that it will still receive.

A worker acknowledges an event only after its ledger row has committed. If the row is absent after the acknowledgement
was seen, it was lost, however recent the event is. An event that never reached the consumer's group, and no longer can,
counts as acknowledged.
"""

from __future__ import annotations

import uuid
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

from outbox.store import Connection, Recorded, Store
from outbox.store.groups import groups_by_stream
from outbox.transport import Marker, Router, is_queue, stream_of, topic_of
from outbox.transport.types import or_raise

_LAST_BATCH = 2**63 - 1


class Acknowledgements:
    """One consumer's progress in one outbox.

    The outbox stores that progress a few seconds late, so Redis decides about later batches.

    Args:
        transport: Without it, only the stored progress counts.
    """

    def __init__(self, consumer: str, store: Store, outbox: Connection, transport: Router | None) -> None:
        self._consumer = consumer
        self._store = store
        self._outbox = outbox
        self._transport = transport
        self._lanes = {topic_of(head.stream): head.lanes for head in store.batches.heads(outbox)}
        self._stored = groups_by_stream(store.groups.all(outbox))

    def among(self, events: Iterable[Recorded]) -> set[int]:
        """Return the positions of the events that are acknowledged.

        Raises:
            TransportError: Only Redis can tell, and it failed.
        """
        by_stream = defaultdict[str, list[Recorded]](list)
        for event in events:
            by_stream[stream_of(event.topic, event.key, self._lanes.get(event.topic, 1))].append(event)
        acknowledged = set[int]()
        for stream, candidates in by_stream.items():
            acknowledged |= self._in_stream(stream, candidates)
        return acknowledged

    def _in_stream(self, stream: str, events: Sequence[Recorded]) -> set[int]:
        groups = self._stored.get(stream, {})
        stored = self._sealed_through(groups.get(self._consumer, 0), events)
        if self._transport is None:
            return stored
        # The stored progress of a queue passes its long-delayed jobs, so only Redis knows whether they have run.
        finished = {event.position for event in events if event.position in stored and event.run_at is None}
        unfinished = self._sealed_through(_LAST_BATCH, events) - finished
        undecided = [event for event in events if event.position in unfinished]
        if not undecided:
            return finished

        marker = or_raise(self._transport.markers([stream])[stream])
        if marker is None or not self._store.batches.known_labels(self._outbox, [marker.label]):
            # The relay will publish every batch again that some group has not finished.
            return stored | self._sealed_through(min(groups.values(), default=0), undecided)
        reached, outstanding = self._read_redis(self._transport, stream, marker, undecided)
        passed = stored | self._sealed_through(reached, undecided)
        return passed - {event.position for event in undecided if event.id in outstanding}

    def _read_redis(
        self, transport: Router, stream: str, marker: Marker, events: Sequence[Recorded]
    ) -> tuple[int, Collection[uuid.UUID]]:
        """Return the last batch that the group has reached, and the unacknowledged events up to that batch."""
        if is_queue(stream):
            jobs = transport.streams.backfills.outstanding(stream, [str(event.id) for event in events])
            return marker.seq, set(map(uuid.UUID, jobs))
        batch, outstanding = transport.streams.unacknowledged(self._consumer, stream)
        if batch is None:
            return marker.seq, outstanding
        return batch, outstanding

    def _sealed_through(self, batch: int, events: Sequence[Recorded]) -> set[int]:
        positions = [event.position for event in events]
        return self._store.reconciliation.sealed_through(self._outbox, positions, batch)
