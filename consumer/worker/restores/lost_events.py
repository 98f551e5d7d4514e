"""Keep events that the outbox's database has lost from taking effect, and from suppressing committed ones.

The relay lists such events in Redis (see `outbox.transport.stream.lost`). A worker checks the lists with each fetch and
periodically, and records each entry before it processes anything else:

* An event that was not applied becomes a dead letter. Its ledger row makes any delivery of the entry a duplicate.
* An event that was applied gets a dead letter as a notice, and its version is revoked.
* An event of a kept copy gets no dead letter, because the outbox's new epoch starts a resync, which repairs or reports
  its row. The exception is a topic with several outboxes, in which a resync cannot find a row whose insertion was lost.
* An event that is published after it was listed is in the outbox after all, usually because its producer recorded it
  again with the same ID. Both steps are then undone.
"""

from __future__ import annotations

import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from consumer.handlers.options import DAY_SECONDS
from consumer.ledger import Connection, DeadLetter, LeasedRetry
from consumer.ledger.lost_events import LostEvents
from consumer.ledger.operator.actions import OperatorActions
from consumer.ledger.outboxes import KnownOutboxes
from consumer.ledger.statements import LOCK_TIMEOUT_SECONDS
from consumer.processing.decoding import decode
from consumer.processing.failures.policy import ProcessingLimits
from consumer.processing.outcomes import IGNORED, Item
from consumer.worker.context import WorkerContext
from consumer.worker.feeds import FeedGuard
from consumer.worker.sources import claimed
from consumer.worker.subscription import Subscription
from outbox.errors import AccessDenied, NodeUnavailable, TransportError, WrongKeyType
from outbox.loggers import Logger
from outbox.postgres import isolation
from outbox.telemetry.repeats import Throttle
from outbox.transport import Delivery, topic_of
from outbox.transport.naming import replay_stream_of
from outbox.transport.reports import LOST, LOST_APPLIED
from outbox.transport.stream.lost import LostEntries, LostEntry
from outbox.transport.stream.replies import entry_order

_log = Logger("consumer.worker")

_CAUSE = "the event was published, but its transaction was lost in a failover or restore of the outbox's database"
_ERRORS = {
    LOST: f"{_CAUSE}; it was not applied",
    LOST_APPLIED: f"{_CAUSE}; it had been applied, and its effects remain",
}


class LostEventTracker:
    """Follows the lists of one worker's streams. Does nothing for queues."""

    def __init__(
        self, context: WorkerContext, subscription: Subscription, feeds: FeedGuard, report_soon: Callable[[], None]
    ) -> None:
        self._feeds = feeds
        self._report_soon = report_soon
        self._consumer = context.consumer
        self._gateway = context.gateway
        self._ledger = context.gateway.ledger
        self._lists = None if context.consumer.has_queues else context.transport.lost_entries
        self._queries = LostEvents(self._ledger.consumer, self._ledger.schema)
        self._outboxes = KnownOutboxes(self._ledger.consumer, self._ledger.schema)
        self._actions = OperatorActions(self._ledger.consumer, self._ledger.schema)
        self._retention_seconds = context.settings.ledger_retention_days * DAY_SECONDS
        self._subscription = subscription
        self._pace = context.pace
        self._cursors: dict[str, str] = {}
        self._listed_ms: dict[bytes, int] = {}  # when each event was listed by the Redis clock, by its ``id`` field
        self._denial_log = Throttle()

    def rewind(self) -> None:
        """Read the lists again, because the consumer's database may have lost its records of them."""
        self._cursors = {}

    def check(self, deliveries: Sequence[Delivery], *, all_streams: bool = False) -> set[str]:
        """Record the newly listed events of the deliveries' origins, and revive those that the deliveries contain.

        Returns the streams whose deliveries must not run, because the node that has such a list is unavailable.

        Raises:
            TransportError, DatabaseUnavailable: Repeat the call before processing the deliveries.
            OutboxRefused: See `FeedGuard.verify`.
        """
        unchecked = set[str]()
        if self._lists is None:
            return unchecked
        if not self._cursors:
            stored = self._gateway.query(self._queries.receipts)  # Redis may have lost the lists
            self._listed_ms = {event_id: _milliseconds(receipt) + 1 for event_id, receipt in stored.items()}
        for name in self._subscription.published:
            if name not in self._cursors:
                self._cursors[name] = self._oldest_receipt()
        to_run = {each.stream for each in claimed(deliveries)}
        required = self._subscription.origins(to_run)
        may_have_waited = self._consumer.has_key_order  # for their keys, long after their read
        unscreened = {each.stream for each in deliveries if may_have_waited or not each.is_screened}
        wanted = self._subscription.origins(unscreened)
        streams = [name for name in self._subscription.published if all_streams or name in wanted]
        while streams:
            pages = self._lists.read({name: self._cursors[name] for name in streams}, claimed(deliveries))
            streams = []
            for name, page in pages.items():
                if isinstance(page, NodeUnavailable):
                    unchecked.add(name)
                elif isinstance(page, TransportError):
                    self._handle_error(name, page, is_required=name in required)
                elif page:
                    self._feeds.verify()  # another outbox lists every event that it did not publish
                    self._record(self._lists, name, page)
                    streams.append(name)
        if self._listed_ms:
            republished = [each for each in deliveries if self._follows_listing(each)]
            if republished:
                self._revive(republished)
        return {stream for stream in to_run if unchecked & self._subscription.origins({stream})}

    def trim(self) -> None:
        """Delete the listed entries that are older than the ledger's retention."""
        if self._lists is None:
            return
        try:
            self._lists.trim(self._subscription.published, self._oldest_receipt())
        except TransportError as error:
            _log.debug("cannot trim the lists of lost events: %s", error)

    def _oldest_receipt(self) -> str:
        return f"{max(0, round((time.time() - self._retention_seconds) * 1000))}-0"

    def _handle_error(self, stream: str, error: TransportError, *, is_required: bool) -> None:
        if not isinstance(error, AccessDenied | WrongKeyType):
            if is_required:
                raise error
        elif error.code == "NOPERM" and self._denial_log.allows():
            _log.warning(
                "cannot check stream %s for events that a failover lost: %s. Apply the output of `outbox acl` again",
                stream,
                error,
                extra={"action": "lost_events_denied", "stream": stream},
            )

    def _record(self, lists: LostEntries, stream: str, page: Sequence[LostEntry]) -> None:
        self._pace.wake()
        first = lists.first_receipt(stream)
        if lists.first_receipt(replay_stream_of(stream, self._consumer.name)):
            first = "0-0"  # the replay stream may have a copy of a trimmed entry
        with self._transaction() as connection:
            entries = self._queries.unrecorded(connection, [each.entry for each in page])
            letters = self._dead_letter(connection, self._decode(entries), first)
        self._cursors[stream] = page[-1].listed
        self._listed_ms.update((each.entry.fields.get(b"id", b""), _milliseconds(each.listed)) for each in page)
        if letters:
            self._report_soon()
            _log.error(
                "consumer %s received %d events of stream %s that the outbox's database has since lost, and had "
                "applied %d of them. Review them with: consumer dead list %s",
                self._consumer.name,
                len(letters),
                stream,
                sum(letter.reason == LOST_APPLIED for letter in letters),
                self._consumer.name,
                extra={"action": "lost_events_recorded", "stream": stream, "events": len(letters)},
            )

    def _dead_letter(self, connection: Connection, items: dict[uuid.UUID, Item], first: str | None) -> list[DeadLetter]:
        """Store the dead letters of lost events. `first` is the oldest entry that can still be delivered."""
        if not items:
            return []
        ledger = self._ledger
        waiting = self._queries.unschedule(connection, items)
        deliverable = [
            event_id
            for event_id, item in items.items()
            if first and entry_order(item.delivery.receipt) >= entry_order(first)
        ]
        unapplied = waiting | ledger.processed.insert(connection, deliverable, outcome="dead")
        ledger.processed.mark(connection, waiting, "dead")
        outcomes = self._actions.outcomes(connection, items, lock=False)
        failed = [event_id for event_id in items.keys() - unapplied if outcomes.get(event_id) == "dead"]
        if failed:
            unapplied |= self._queries.delete_failures(connection, failed)
        resynced = self._resynced(connection, items)
        letters = []
        for event_id, item in sorted(items.items(), key=lambda each: -each[1].version):
            is_applied = outcomes.get(event_id) == "applied"
            if is_applied:
                for entity in item.version_scopes:
                    self._queries.revoke_version(connection, entity, item.version)
            elif event_id in unapplied and item.ordering_key:
                ledger.key_backlog.finish(connection, item.ordering_key, event_id, None)
            if (is_applied or event_id in unapplied) and event_id not in resynced:
                reason = LOST_APPLIED if is_applied else LOST
                letters.append(DeadLetter(item.delivery, item.event, reason, _ERRORS[reason], int(is_applied)))
        ledger.dead_letters.insert(connection, letters[::-1])
        return letters

    def _resynced(self, connection: Connection, items: dict[uuid.UUID, Item]) -> set[uuid.UUID]:
        """Return the events whose only effect is on a kept copy that a resync compares in full."""
        copied = {event_id: item for event_id, item in items.items() if item.handler and item.handler.copy}
        if not copied:
            return set()
        outboxes = Counter(each.topic for each in self._outboxes.all(connection) if not each.retired)
        return {event_id for event_id, item in copied.items() if outboxes[topic_of(item.delivery.stream)] <= 1}

    def _follows_listing(self, delivery: Delivery) -> bool:
        listed_ms = self._listed_ms.get(delivery.fields.get(b"id", b""))
        if listed_ms is None or isinstance(delivery, LeasedRetry):
            return False
        return _milliseconds(delivery.receipt) >= listed_ms

    def _revive(self, deliveries: Sequence[Delivery]) -> None:
        items = self._decode(deliveries)
        with self._transaction() as connection:
            self._queries.revive(connection, items)
            for event_id, outcome in self._actions.outcomes(connection, items, lock=False).items():
                if outcome != "applied":
                    continue
                item = items[event_id]
                for entity in item.version_scopes:
                    self._queries.restore_version(connection, entity, item.version)
                    self._ledger.missing_versions.wake_successors(connection, entity, item.version)
        for delivery in deliveries:
            self._listed_ms.pop(delivery.fields[b"id"], None)

    def _decode(self, deliveries: Sequence[Delivery]) -> dict[uuid.UUID, Item]:
        """Return the events that have or would get a ledger row."""
        items = [decode(delivery, self._consumer, ProcessingLimits()) for delivery in deliveries]
        return {item.event.id: item for item in items if item.event and item.outcome is not IGNORED}

    @contextmanager
    def _transaction(self) -> Iterator[Connection]:
        with self._gateway.autocommit() as connection, isolation.transaction(connection):
            self._actions.set_lock_timeout(connection, LOCK_TIMEOUT_SECONDS)
            yield connection


def _milliseconds(receipt: str) -> int:
    return entry_order(receipt)[0]
