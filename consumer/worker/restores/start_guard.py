"""Keep a new consumer without ``start`` from reading a topic if it would skip events that the outbox retains.

The only durable state is a gap that `Gap.guards_start`, one for each stream that is new to the consumer. It is closed
when Redis shows that the stream is complete, or when the relay counts no skipped event.

Invariants:

* No lane of a topic is read while one of them is known to skip events, or has entries and awaits the relay's count.
* An empty stream is read, so that a topic's first event is not delayed. Its deliveries run only after `update`.
* The group exists while the topic waits, so Redis and the outbox keep the newer events. `pending_streams` keeps the
  skipped ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from consumer.ledger import Connection
from consumer.ledger.gaps import Gap
from consumer.worker.context import WorkerContext
from consumer.worker.start_times import StartTimes
from consumer.worker.subscription import Subscription
from outbox.errors import StreamUnusable
from outbox.transport import StreamState, topic_of
from outbox.transport.stream.transport import History


def first_batch(state: StreamState, consumer: str) -> tuple[int | None, int]:
    """Return the last batch that may have trimmed entries, if known, and the number of its entries that remain."""
    group = next((group for group in state.groups if group.name == consumer), None)
    if group is None or state.marker is None or state.missing:  # the relay may yet publish earlier entries
        return None, 0
    if group.pending:  # a read may have reached any point
        return group.acked, 0
    if group.delivered is not None and group.undelivered:  # they belong to the next batch
        return group.delivered + 1, group.undelivered
    return group.delivered, 0


class StartGuard:
    """Decides which of its new topics a worker may read.

    Attributes:
        withheld_topics: The topics whose lanes must not be read, and whose backfills must not advance.
    """

    def __init__(self, context: WorkerContext, subscription: Subscription, start_times: StartTimes) -> None:
        self._consumer = context.consumer
        self._streams = context.transport.streams
        self._gaps = context.gateway.ledger.gaps
        self._query = context.gateway.query
        self._subscription = subscription
        self._start_times = start_times
        self._copied_topics = {copy.topic for copy in context.consumer.copies}
        self._unchecked: set[str] | None = None  # the streams that were empty or unusable; None before `update`
        self.withheld_topics = set() if context.consumer.has_queues else set(context.consumer.topics)

    @property
    def is_idle(self) -> bool:
        """Whether every stream is known to be readable."""
        return not (self.withheld_topics or self._unchecked)

    def withholds(self, stream: str) -> bool:
        """Whether a stream must not be read. A replay stream is read, since only an operator's replay can fill it."""
        return topic_of(stream) in self.withheld_topics and stream in self._subscription.published

    def must_check(self, streams: Iterable[str]) -> bool:
        """Whether deliveries of these streams must wait for `update`."""
        return self._unchecked is None or not self._unchecked.isdisjoint(streams)

    def update(self, connection: Connection, gaps: Sequence[Gap]) -> bool:
        """Resolve the gaps that need no guard, and return False if any has changed. Otherwise adopt their state.

        Args:
            gaps: Those of the worker's streams.
        """
        guarded = [gap for gap in gaps if gap.guards_start]
        if self._end_guards(connection, guarded, gaps):
            return False
        histories = {gap.stream: self._history(gap.stream) for gap in guarded if not gap.needs_start}
        changes = [self._narrow(connection, gap, histories.get(gap.stream)) for gap in guarded]
        if any(changes):
            return False
        refused = {topic_of(gap.stream) for gap in guarded if gap.needs_start}
        uncounted = {topic_of(stream) for stream, history in histories.items() if history == "unknown"}
        unchecked = {stream for stream, history in histories.items() if history != "unknown"}
        self._adopt(connection, refused, uncounted, unchecked)
        return True

    def clear(self) -> None:
        """Like `update`, for a consumer that has no gaps."""
        if not self.is_idle:
            self._query(self._adopt, set(), set(), set())

    def _adopt(self, connection: Connection, refused: set[str], uncounted: set[str], unchecked: set[str]) -> None:
        if self.withheld_topics:  # any worker may have stored a start time meanwhile
            self._start_times.load(connection)
        self.withheld_topics = refused | uncounted
        self._unchecked = unchecked
        self._subscription.topics_without_start = sorted(refused)

    def _end_guards(self, connection: Connection, guarded: Sequence[Gap], gaps: Sequence[Gap]) -> bool:
        """End the guards that do not apply, or no longer. Return whether there were any."""
        restored = {gap.stream for gap in gaps if (gap.state, gap.cause, gap.after) == ("pending", "restored", None)}
        has_ended = False
        for gap in guarded:
            topic = topic_of(gap.stream)
            is_restored = gap.stream in restored and not gap.needs_start  # it only looks new, and gets every event
            if is_restored or topic in self._copied_topics or gap.stream in self._subscription.joined:
                self._gaps.end_guard(connection, gap.stream)
                has_ended = True
            elif gap.needs_start and self._consumer.start == "latest":
                self._start_times.backdate(connection, topic)
                self._gaps.end_guard(connection, gap.stream)
                has_ended = True
        return has_ended

    def _history(self, stream: str) -> History:
        try:
            return self._streams.history(stream)
        except StreamUnusable:  # it cannot be read either, and its first delivery causes another check
            return "empty"

    def _narrow(self, connection: Connection, gap: Gap, history: History | None) -> bool:
        """Close a gap if its stream is complete, or store its end once that is known. Return whether it has changed."""
        if history == "complete":
            self._gaps.close(connection, gap)
            return True
        if history != "unknown" or gap.through is not None:
            return False
        try:
            state = self._streams.inspect(gap.stream)
        except StreamUnusable:
            return False
        if all(group.name != self._consumer.name for group in state.groups):  # no read will notice its loss
            self._subscription.open()
        through, remainder = first_batch(state, self._consumer.name)
        if through is None:
            return False
        self._gaps.update(connection, replace(gap, through=through, remainder=remainder), progress=False)
        return True
