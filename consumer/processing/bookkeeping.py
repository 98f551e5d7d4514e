"""The consumer's own writes in a unit's transaction: ledger rows, versions, key backlogs, retries and dead letters.

They all precede the handler, so its role, search path or timeouts cannot affect them. If the handler fails, they are
rolled back with its effects.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence

from consumer.handlers import Consumer, Registered
from consumer.ledger import KEY_BLOCKED, NO_ORDER, Connection, InsertResult, Ledger
from consumer.processing.failures.on_dead import bound_callback, resolve_dead_letters
from consumer.processing.failures.policy import (
    ProcessingLimits,
    park,
    park_or_dead_letter,
    postpone,
    retry_or_dead_letter,
)
from consumer.processing.failures.unreadable import park_for_other_readers
from consumer.processing.ordering.version_rules import VersionRules
from consumer.processing.outcomes import (
    APPLIED,
    CALLED,
    DEAD,
    DUPLICATE,
    IGNORED,
    INVALID,
    PARKED,
    READY,
    RETRY,
    SET_ASIDE,
    STALE,
    Item,
    Outcome,
)
from consumer.processing.planning import Unit
from outbox.transport.reports import NO_ORDER_REMEDY

_MIN_LOCK_WAIT_SECONDS = 0.01


class LockWait:
    """The lock timeout of ledger statements, in `seconds`.

    It halves on each timeout and doubles after a fetch without one. A healthy process is waited for, while a frozen
    one that locks hundreds of rows does not cost the full timeout for each.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._longest = seconds

    def shorten(self) -> None:
        self.seconds = max(self.seconds / 2, _MIN_LOCK_WAIT_SECONDS)

    def lengthen(self) -> None:
        self.seconds = min(self.seconds * 2, self._longest)


class Bookkeeper:
    """Decides the outcome of each item in a unit and writes it."""

    def __init__(self, consumer: Consumer, ledger: Ledger, limits: ProcessingLimits, lock_wait: LockWait) -> None:
        self._consumer = consumer
        self._ledger = ledger
        self._limits = limits
        self._versions = VersionRules(consumer, ledger, limits.gap_seconds)
        self._lock_wait = lock_wait

    def write(self, raw: Connection, unit: Unit, inserted: InsertResult | None) -> dict[Item, Outcome]:
        """Return the outcomes that hold if the transaction commits. The caller runs the handler for APPLIED.

        Args:
            inserted: The result of the unit's `first_statement`, if it was sent with BEGIN.
        """
        if unit[0].stage is SET_ASIDE:
            return self._park(raw, unit)
        if inserted is InsertResult.DUPLICATE:
            return {unit[0]: DUPLICATE}
        if inserted is InsertResult.READY:
            entity = unit[0].entity
            if entity and entity.is_sequence:
                self._ledger.missing_versions.wake_successors(raw, entity, unit[0].version)
            return {unit[0]: APPLIED}
        owned = self._lock_leases(raw, unit)
        outcomes = dict.fromkeys(owned, DUPLICATE)
        has_ledger_row = inserted is InsertResult.OUT_OF_ORDER
        fresh = unit if has_ledger_row else self._insert(raw, owned)
        outcomes.update((item, self._decide(raw, item)) for item in fresh)
        if fresh and outcomes[fresh[0]] is APPLIED and self._is_blocked(raw, fresh[0]):
            outcomes[fresh[0]] = park(fresh[0], KEY_BLOCKED, seconds=None)
        elif unit[0].entity and unit[0].stage is READY and fresh:
            outcomes |= self._versions.admit(raw, fresh, self._lock_wait.seconds)
        outcomes |= resolve_dead_letters(self._consumer, outcomes)
        self._store(
            raw, {item: outcome for item, outcome in outcomes.items() if outcome is not APPLIED or item.leased_retry}
        )
        if fresh:
            self._update_key_backlog(raw, fresh[0], outcomes[fresh[0]])
        return dict.fromkeys(unit, DUPLICATE) | outcomes

    def _park(self, raw: Connection, unit: Unit) -> dict[Item, Outcome]:
        """Append new events of one key to its backlog, in three statements."""
        items: dict[uuid.UUID, Item] = {}
        for item in unit:
            assert item.event is not None
            items.setdefault(item.event.id, item)
        inserted = self._ledger.processed.insert(raw, items, self._lock_wait.seconds, "waiting")
        new = {event_id: item for event_id, item in items.items() if event_id in inserted}
        if new and (key := unit[0].ordering_key):
            self._ledger.retries.park(raw, [item.delivery for item in new.values()])
            self._ledger.key_backlog.append(raw, key, list(new), is_retry=False)
        return dict.fromkeys(unit, DUPLICATE) | dict.fromkeys(new.values(), PARKED)

    def _is_blocked(self, raw: Connection, item: Item) -> bool:
        """Whether an earlier event of its key is unfinished. An item with an ordering key is alone in its unit."""
        if item.event is None or (key := item.ordering_key) is None:
            return False
        return not self._ledger.key_backlog.lock_if_first(raw, key, item.event.id, self._lock_wait.seconds)

    def _update_key_backlog(self, raw: Connection, item: Item, outcome: Outcome) -> None:
        if item.event is None or (key := item.ordering_key) is None:
            return
        if outcome in (RETRY, PARKED, DEAD):
            self._ledger.key_backlog.append(raw, key, [item.event.id], is_retry=item.leased_retry is not None)
        else:
            self._ledger.key_backlog.finish(raw, key, item.event.id, item.leased_retry)

    def _lock_leases(self, raw: Connection, unit: Unit) -> Unit:
        """Return the unit without the items whose lease another worker has taken over."""
        leased = [row for item in unit if (row := item.leased_retry)]
        if not leased:
            return unit
        ours = self._ledger.retries.lock(raw, leased, self._lock_wait.seconds)
        return [item for item in unit if item.leased_retry is None or item.leased_retry.id in ours]

    def _insert(self, raw: Connection, items: Sequence[Item]) -> list[Item]:
        """Insert the ledger rows, and return the items that are not duplicates."""
        new: dict[uuid.UUID, Item] = {}
        leased: dict[uuid.UUID, Item] = {}
        fresh = []
        for item in items:
            if item.event is None:  # has no ledger row
                fresh.append(item)
            elif item.leased_retry:
                leased.setdefault(item.event.id, item)
            else:
                new.setdefault(item.event.id, item)
        for candidates, insert in (
            (new, self._ledger.processed.insert),
            (leased, self._ledger.processed.insert_waiting),
        ):
            if candidates:
                inserted = insert(raw, candidates, self._lock_wait.seconds)
                fresh += [item for event_id, item in candidates.items() if event_id in inserted]
        return fresh

    def _decide(self, raw: Connection, item: Item) -> Outcome:
        if item.readers:
            row = item.leased_retry
            rejections = self._ledger.retries.rejections(raw, row) if row else []
            return park_for_other_readers(item, item.readers, rejections, self._limits.no_handler_seconds)
        if item.stage is INVALID or item.event is None:
            return DEAD
        if item.failure:
            return retry_or_dead_letter(item, item.failure, (item.handler or self._consumer).retry, self._limits)
        if item.handler:
            return APPLIED
        if item.needs_order:
            advice = f"a version needs a stated order. {NO_ORDER_REMEDY}"
            return park(item, NO_ORDER, seconds=None, advice=advice)
        if self._consumer.handler_table.ignores(item.event.topic, item.event.type) and not item.is_handled_elsewhere:
            return IGNORED
        if item.postponed_seconds:
            cause = 'a worker that handles this type may not have reported yet, so ignore("*") postponed the event'
            return postpone(item, item.postponed_seconds, cause)
        error = "timed out waiting for a handler for this type (CONSUMER_NO_HANDLER_SECONDS)"
        spelling = self._consumer.handler_table.spelling_advice(item.event.type)
        return park_or_dead_letter(item, "no_handler", self._limits.no_handler_seconds, error, spelling)

    def _store(self, raw: Connection, outcomes: Mapping[Item, Outcome]) -> None:
        def having(*wanted: Outcome) -> list[Item]:
            return [item for item, outcome in outcomes.items() if outcome in wanted]

        dead = having(DEAD)
        waiting = having(RETRY, PARKED)
        for name, items in (("stale", having(STALE)), ("dead", dead), ("waiting", waiting)):
            ids = [item.event.id for item in items if item.event]
            if ids:
                self._ledger.processed.mark(raw, ids, name)
        if skipped := self._replayable(having(IGNORED)):
            self._ledger.processed.forget(raw, skipped)
        self._ledger.retries.schedule(raw, [item.next_retry for item in waiting if item.next_retry])
        self._ledger.dead_letters.insert(
            raw, [item.dead_letter for item in dead if item.dead_letter], self._lock_wait.seconds
        )
        finished = [item.leased_retry for item in outcomes if item.leased_retry and item not in waiting]
        if finished:
            self._ledger.retries.delete(raw, finished)

    def _replayable(self, ignored: Sequence[Item]) -> list[uuid.UUID]:
        """Return the ignored events that have a ledger row only because they have waited. It would defeat a replay.

        A job keeps its row, because schedules and unique calls read its outcome.
        """
        if self._consumer.has_queues:
            return []
        table = self._consumer.handler_table
        events = [item.event for item in ignored if item.event]
        return [event.id for event in events if not table.leaves_ledger_row(event.topic, event.type)]


def select_handler(unit: Unit, outcomes: Mapping[Item, Outcome]) -> tuple[Registered | None, Unit]:
    """Return the function that these outcomes call for, and the items that it receives. There may be none."""
    if outcomes[unit[0]] is DEAD and (callback := bound_callback(unit[0])):
        return callback, list(outcomes)
    running = [item for item in outcomes if outcomes[item] is APPLIED and item.stage is not CALLED]
    return unit[0].handler, running
