"""Keep events that the outbox's database has lost from taking effect, and from suppressing committed ones.

The relay lists such events in Redis (see `outbox.transport.stream.lost`). A worker reads the lists after each fetch and
periodically, and records each entry before it processes anything else:

* An event that was not applied becomes a dead letter. Its ledger row makes any delivery of the entry a duplicate.
* An event that was applied gets a dead letter as a notice, and its version is revoked.
* An event that is delivered in a later entry is in the outbox after all, usually because its producer recorded it
  again with the same ID. Both steps are then undone.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

from consumer.ledger import Connection, DeadLetter, LeasedRetry
from consumer.ledger.actions import OperatorActions
from consumer.ledger.lost_events import LostEvents
from consumer.ledger.statements import LOCK_TIMEOUT_SECONDS
from consumer.processing.outcomes import IGNORED, Item, ProcessingLimits, decode
from consumer.worker.context import WorkerContext
from consumer.worker.subscription import DAY_SECONDS
from outbox.errors import StreamUnusable, TransportError
from outbox.postgres import isolation
from outbox.telemetry.repeats import Throttle
from outbox.transport import Delivery, is_queue, replay_stream, topic_of
from outbox.transport.reports import LOST, LOST_APPLIED
from outbox.transport.stream.lost import LostEntries
from outbox.transport.stream.replies import entry_order

_log = logging.getLogger("consumer.worker")

_CAUSE = "the event was published, but its transaction was lost in a failover or restore of the outbox's database"
_ERRORS = {
    LOST: f"{_CAUSE}; it was not applied",
    LOST_APPLIED: f"{_CAUSE}; it had been applied, and its effects remain",
}
#: Successors of a restored version that are made due at a time.
_WAKE_LIMIT = 256


class LostEventTracker:
    """Follows the lists of one worker's streams. Does nothing for queues, or on a transport without the lists."""

    def __init__(self, context: WorkerContext, streams: Collection[str]) -> None:
        self._consumer, self._gateway, self._ledger = context.consumer, context.gateway, context.gateway.ledger
        self._lists = context.capabilities.lost_entries
        self._queries = LostEvents(self._ledger.consumer, self._ledger.schema)
        self._actions = OperatorActions(self._ledger.consumer, self._ledger.schema)
        self._retention_seconds = context.settings.ledger_retention_days * DAY_SECONDS
        published = [name for name in streams if name != replay_stream(topic_of(name), self._consumer.name)]
        self._cursors = {name: self._oldest_receipt() for name in published if not is_queue(name)}
        self._receipts: dict[bytes, str] = {}  # the newest lost entry of each event, by its ``id`` field
        self._is_loaded = False
        self._denial_log = Throttle()

    def check(self, deliveries: Sequence[Delivery], *, all_streams: bool = False) -> None:
        """Record the newly listed events of the deliveries' streams, and revive those that the deliveries contain.

        Raises:
            TransportError, DatabaseUnavailable: Repeat the call before processing the deliveries.
        """
        if self._lists is None or not self._cursors:
            return
        if not self._is_loaded:  # Redis may have lost the lists
            self._receipts = self._gateway.query(self._queries.receipts)
            self._is_loaded = True
        required = {each.stream for each in deliveries if not isinstance(each, LeasedRetry)}
        wanted = {each.stream for each in deliveries}
        streams = [name for name in self._cursors if all_streams or name in wanted]
        while streams:
            pages = self._lists.read({name: self._cursors[name] for name in streams})
            streams = []
            for name, page in pages.items():
                if isinstance(page, TransportError):
                    self._handle_error(name, page, is_required=name in required)
                elif page:
                    self._record(self._lists, name, page)
                    streams.append(name)
        if self._receipts and (revived := [each for each in deliveries if self._follows_lost_entry(each)]):
            self._revive(revived)

    def trim(self) -> None:
        """Delete the listed entries of which the ledger may no longer know."""
        if self._lists is None:
            return
        for name in self._cursors:
            try:
                self._lists.trim(name, self._oldest_receipt())
            except TransportError as error:
                _log.debug("cannot trim the lost events of stream %s: %s", name, error)

    def _oldest_receipt(self) -> str:
        return f"{max(0, round((time.time() - self._retention_seconds) * 1000))}-0"

    def _handle_error(self, stream: str, error: TransportError, *, is_required: bool) -> None:
        if not isinstance(error, StreamUnusable):
            if is_required:
                raise error
        elif error.code == "NOPERM" and self._denial_log.allows():
            _log.warning(
                "cannot check stream %s for events that a failover lost: %s. Apply the output of `outbox acl` again",
                stream,
                error,
                extra={"action": "lost_events_denied", "stream": stream},
            )

    def _record(self, lists: LostEntries, stream: str, page: Sequence[Delivery]) -> None:
        first = lists.first_receipt(stream)
        with self._transaction() as connection:
            letters = self._dead_letter(connection, self._decode(self._queries.unrecorded(connection, page)), first)
        self._cursors[stream] = page[-1].receipt
        self._receipts.update((entry.fields.get(b"id", b""), entry.receipt) for entry in page)
        if letters:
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
        letters = []
        for event_id, item in items.items():
            if event_id in waiting and item.ordering_key:
                ledger.key_backlog.finish(connection, item.ordering_key, event_id, None)
            is_applied = outcomes.get(event_id) == "applied"
            if is_applied and item.entity:
                self._queries.revoke_version(connection, item.entity, item.version)
            if is_applied or event_id in unapplied:
                reason = LOST_APPLIED if is_applied else LOST
                letters.append(DeadLetter(item.delivery, item.event, reason, _ERRORS[reason], int(is_applied)))
        ledger.dead_letters.insert(connection, letters)
        return letters

    def _follows_lost_entry(self, delivery: Delivery) -> bool:
        lost = self._receipts.get(delivery.fields.get(b"id", b""))
        if lost is None or isinstance(delivery, LeasedRetry):
            return False
        return delivery.stream not in self._cursors or entry_order(delivery.receipt) > entry_order(lost)

    def _revive(self, deliveries: Sequence[Delivery]) -> None:
        items = self._decode(deliveries)
        with self._transaction() as connection:
            self._queries.revive(connection, items)
            for event_id, outcome in self._actions.outcomes(connection, items, lock=False).items():
                if outcome == "applied" and (entity := items[event_id].entity):
                    self._queries.restore_version(connection, entity, items[event_id].version)
                    self._ledger.retries.wake_successors(connection, {entity: items[event_id].version}, _WAKE_LIMIT)

    def _decode(self, deliveries: Sequence[Delivery]) -> dict[uuid.UUID, Item]:
        """Return the events that have or would get a ledger row."""
        items = [decode(delivery, self._consumer, ProcessingLimits()) for delivery in deliveries]
        return {item.event.id: item for item in items if item.event and item.outcome is not IGNORED}

    @contextmanager
    def _transaction(self) -> Iterator[Connection]:
        with self._gateway.autocommit() as connection, isolation.transaction(connection):
            self._actions.set_lock_timeout(connection, LOCK_TIMEOUT_SECONDS)
            yield connection
