"""Requeue and discard dead letters.

Both use one short transaction per page, so they can be interrupted and run again. The selection is fixed at the start,
so that events that fail again are not requeued endlessly.

The ledger prevents duplicate effects. Requeue skips and counts a dead letter if its event is already applied or
waiting, or if another transaction has locked it.
"""

from __future__ import annotations

import enum
import hashlib
import time
import uuid
from array import array
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import psycopg

from consumer.ledger import Connection, Operations, OrderingKey, Selection
from consumer.ledger.operator.actions import BlockingDeadLetter
from consumer.ledger.operator.sequences import SequenceActions
from consumer.ledger.session import read_committed, read_only_snapshot
from consumer.ledger.tenants import are_different_tenants
from outbox import clock
from outbox.retry import Stop

#: Dead letters per transaction.
_PAGE = 200
#: Lock timeout, for when a consumer is processing a dead event whose ledger row was purged.
_LOCK_TIMEOUT_SECONDS = 2.0
#: Total time that a command waits for running attempts to end, and its poll interval.
_RUNNING_SECONDS, _POLL_SECONDS = 3.0, 0.02
#: Maximum (reason, type) pairs and example numbers to report.
_KINDS, _EXAMPLES = 20, 20


class SkipReason(enum.StrEnum):
    """The reason a dead letter or waiting event was skipped."""

    CUT = "cut"  # stored truncated
    LOST = "lost"  # a lost event, whose version a committed event may need
    DONE = "done"  # its event was applied, or a newer one was
    HOOK_FAILED = "hook_failed"  # a notice, whose event was applied without the work of a commit hook
    WAITING = "waiting"  # its event is already scheduled for retry
    BUSY = "busy"  # another transaction has locked its ledger row
    GONE = "gone"  # requeued, deleted or locked by another transaction
    RUNNING = "running"  # a worker has leased it
    FINISHED = "finished"  # it is no longer waiting
    BLOCKED = "blocked"  # parked behind an earlier event or a missing version
    GIVEN_UP = "given_up"  # dead, and awaiting the on_dead callback
    REPEATED = "repeated"  # it has been retried or released since a page showed it
    CHANGED = "changed"  # it has failed again since a page showed it


#: Skip reason by row number; None if not skipped.
Results = dict[int, SkipReason | None]


@dataclass(slots=True)
class SelectedDeadLetters:
    """The dead letters or waiting events selected for a command.

    Attributes:
        kinds: Up to 20 (reason, type, count) tuples, most frequent first.
        held_back: Number of later events of the same keys that wait for a missing version.
    """

    kinds: list[tuple[str, str | None, int]]
    held_back: int
    _numbers: array[int] = field(default_factory=lambda: array("q"))
    _first: bytearray = field(default_factory=bytearray)

    def __len__(self) -> int:
        return len(self._numbers)

    def __getitem__(self, index: int) -> int:
        return self._numbers[index]

    def digest(self) -> str:
        """Return a text that is equal for two selections only if they have the same rows."""
        return hashlib.sha256(self._numbers).hexdigest()

    def pages(self) -> Iterator[tuple[list[int], list[int]]]:
        """Yield each page's numbers, and the subset that are first for their key."""
        for start in range(0, len(self._numbers), _PAGE):
            numbers = self._numbers[start : start + _PAGE].tolist()
            first = self._first[start : start + _PAGE]
            yield numbers, [number for number, is_first in zip(numbers, first, strict=True) if is_first]


@dataclass(slots=True)
class Progress:
    """A command's progress.

    Attributes:
        seen: Rows examined.
        done: Rows changed; in a dry run, those that would be.
        kept: Skipped rows, counted by reason.
        examples: The first row numbers for each skip reason.
        blockers: The first dead letters that kept rows from skipping missing versions.
        has_more_blockers: Whether `blockers` reached its limit.
    """

    seen: int = 0
    done: int = 0
    kept: Counter[SkipReason] = field(default_factory=Counter)
    examples: dict[SkipReason, list[int]] = field(default_factory=dict)
    blockers: list[BlockingDeadLetter] = field(default_factory=list)
    has_more_blockers: bool = False

    def _add(self, results: Results) -> None:
        self.seen += len(results)
        for number, reason in results.items():
            if reason is None:
                self.done += 1
                continue
            self.kept[reason] += 1
            examples = self.examples.setdefault(reason, [])
            if len(examples) < _EXAMPLES:
                examples.append(number)


def choose(
    connection: Connection,
    operations: Operations,
    selection: Selection,
    *,
    by_version: bool = False,
    waiting: bool = False,
) -> SelectedDeadLetters:
    """Resolve a selection to a fixed list of dead letters.

    Args:
        connection: In autocommit mode.
        by_version: Sort each key by version, so that its first event can skip missing versions.
        waiting: Select waiting events instead, for `consumer.operations.waiting`.
    """
    with read_only_snapshot(connection):
        kinds = operations.kinds(connection, selection, _KINDS, waiting=waiting)
        held_back = 0 if waiting else operations.count_blocked(connection, selection)
        chosen = SelectedDeadLetters(kinds, held_back)
        for number, first in operations.numbers(connection, selection, by_version, waiting=waiting):
            chosen._numbers.append(number)
            chosen._first.append(first)
    return chosen


def requeue(
    connection: Connection,
    operations: Operations,
    chosen: SelectedDeadLetters,
    *,
    past_gap: bool = False,
    restart_sequence: bool = False,
    dry_run: bool = False,
    stopping: Stop | None = None,
) -> Iterator[Progress]:
    """Schedule dead letters for immediate retry with attempts reset. Runs lazily, yielding after each page.

    Args:
        connection: In autocommit mode.
        past_gap: Each key's first event (see `choose`) does not wait for missing versions. A key is skipped if one of
            those versions is a dead letter that was not chosen.
        restart_sequence: Apply the events whose versions were reused, and continue each key from them. Requires
            `choose` by version.
        dry_run: Count without changing anything.
        stopping: Checked between pages.

    Raises:
        psycopg.Error: PostgreSQL is unavailable. Call `choose` again to resume.
    """
    blocked_keys = set[OrderingKey]()  # a key can span pages

    def step(numbers: Sequence[int], first: Sequence[int]) -> Results:
        results: Results = dict.fromkeys(numbers, SkipReason.GONE)
        wanted: dict[uuid.UUID | int, int] = {}  # by event ID, or by number for undecodable entries
        letters = operations.actions.find_dead_letters(connection, numbers, lock=not dry_run)
        for number, event_id, cut, lost, is_hook_notice in letters:
            if is_hook_notice:
                results[number] = SkipReason.HOOK_FAILED
            elif cut or lost:
                results[number] = SkipReason.CUT if cut else SkipReason.LOST
            elif event_id is not None and event_id in wanted:
                results[number] = SkipReason.WAITING
            else:
                results[number], wanted[event_id or number] = None, number
        ids = {event_id for event_id in wanted if isinstance(event_id, uuid.UUID)}
        outcomes = operations.actions.outcomes(connection, ids, lock=False)
        restored = set[uuid.UUID]()
        if not dry_run:
            restored = operations.actions.restore_ledger_rows(connection, ids - outcomes.keys())
            outcomes = operations.actions.outcomes(connection, ids, lock=True)
        for event_id in ids - restored:
            outcome = outcomes.get(event_id, "dead" if dry_run else None)
            if outcome != "dead":
                results[wanted[event_id]] = _REASONS.get(outcome, SkipReason.DONE)
        if past_gap:
            blocked_keys.update(operations.actions.keys_behind_dead_letters(connection, first))
            blocked = operations.actions.of_keys(connection, not_skipped(results), blocked_keys)
            results |= dict.fromkeys(blocked, SkipReason.BLOCKED)
        restarts: Results = {}
        if restart_sequence:
            restarts = _restart_sequences(connection, operations, not_skipped(results), dry_run=dry_run)
            results |= restarts
        refused = [event_id for event_id in restored if results[wanted[event_id]]]
        if refused:
            operations.actions.delete_ledger_rows(connection, refused, "waiting")
        ready = not_skipped(results)
        if not dry_run:
            moved = operations.actions.requeue(connection, ready, first if past_gap else (), not_skipped(restarts))
            results |= dict.fromkeys(set(ready) - moved, SkipReason.WAITING)
        return results

    steps = run_pages(connection, operations, chosen, step, stopping)
    return with_blockers(connection, operations, steps, waiting=False) if past_gap else steps


def with_blockers(
    connection: Connection, operations: Operations, steps: Iterator[Progress], *, waiting: bool
) -> Iterator[Progress]:
    """Add `Progress.blockers` to the steps of an action that skips missing versions."""
    for progress in steps:
        blocked = progress.examples.get(SkipReason.BLOCKED)
        if blocked and not progress.blockers:
            found = operations.actions.blocking_dead_letters(connection, blocked, _EXAMPLES + 1, waiting=waiting)
            progress.blockers = found[:_EXAMPLES]
            progress.has_more_blockers = len(found) > _EXAMPLES
        yield progress


def not_skipped(results: Results) -> list[int]:
    return [number for number, result in results.items() if result is None]


def _restart_sequences(
    connection: Connection, operations: Operations, numbers: Sequence[int], *, dry_run: bool
) -> Results:
    """Set each sequence back to its first reused version.

    Returns the dead letters that cannot safely be requeued, and with None those that `Order.LATEST` is to force.
    """
    sequences = SequenceActions(operations.consumer, operations.schema)
    results: Results = {}
    for entity, letters in sequences.reused_letters(connection, numbers).items():
        if not entity.is_sequence:
            unfinished = sequences.unfinished(connection, entity)
            for letter in letters:  # an earlier event with a higher version would overwrite it
                is_blocked = any(map(letter.origin.is_after, unfinished))
                results[letter.number] = SkipReason.BLOCKED if is_blocked else None
            continue
        first, *others = sorted(letters, key=lambda letter: (letter.version, letter.origin))
        current = sequences.current(connection, entity, lock=not dry_run)
        if current is None or current.version < first.version:  # an earlier page has restarted it
            continue
        all_numbers = [letter.number for letter in letters]
        is_other_tenant = are_different_tenants(first.tenant_digest, current.tenant_digest)
        if current.origin.is_after(first.origin) and not is_other_tenant:  # they would overwrite that event's effect
            results |= dict.fromkeys(all_numbers, SkipReason.DONE)
            continue
        if any(map(first.origin.is_after, sequences.unfinished(connection, entity))):  # it could join the new sequence
            results |= dict.fromkeys(all_numbers, SkipReason.BLOCKED)
            continue
        if others and others[0].version == first.version:  # the key was created once more, which needs its own restart
            later = [letter.number for letter in others if letter.origin >= others[0].origin]
            results |= dict.fromkeys(later, SkipReason.BLOCKED)
        if not dry_run:
            sequences.restart(connection, entity, first.version)
    return results


def discard(
    connection: Connection,
    operations: Operations,
    chosen: SelectedDeadLetters,
    *,
    forget: bool = False,
    stopping: Stop | None = None,
) -> Iterator[Progress]:
    """Delete dead letters. Runs lazily, yielding after each page.

    Their ledger rows remain, so redelivered events are not applied.

    Args:
        connection: In autocommit mode.
        forget: Also delete the ledger rows, so that republished events are applied.
        stopping: Checked between pages.

    Raises:
        psycopg.Error: PostgreSQL is unavailable. Call `choose` again to resume.
    """

    def step(numbers: Sequence[int], _first: Sequence[int]) -> Results:
        results: Results = dict.fromkeys(numbers, SkipReason.GONE)
        letters = operations.actions.find_dead_letters(connection, numbers, lock=True)
        results |= {number: None for number, *_ in letters}
        if forget:
            ids = {event_id for _, event_id, *_ in letters if event_id}
            busy = set(operations.actions.outcomes(connection, ids, lock=False))
            busy -= set(operations.actions.outcomes(connection, ids, lock=True))
            results |= {number: SkipReason.BUSY for number, event_id, *_ in letters if event_id in busy}
            operations.actions.delete_ledger_rows(connection, ids - busy)
        operations.actions.discard(connection, not_skipped(results))
        return results

    return run_pages(connection, operations, chosen, step, stopping)


#: Skip reason by ledger outcome. None means that another transaction has locked the row.
_REASONS = {"waiting": SkipReason.WAITING, None: SkipReason.BUSY}


def run_pages(
    connection: Connection,
    operations: Operations,
    chosen: SelectedDeadLetters,
    step: Callable[[Sequence[int], Sequence[int]], Results],
    stopping: Stop | None = None,
) -> Iterator[Progress]:
    """Run `step` in one transaction per page. After a lock conflict, retry the page row by row.

    Rows that a worker is running are tried again for a while: an event that keeps failing is often leased.
    """

    def transact(numbers: Sequence[int], first: Sequence[int]) -> Results:
        with read_committed(connection):
            operations.actions.set_lock_timeout(connection, _LOCK_TIMEOUT_SECONDS)
            return step(numbers, first)

    def attempt(numbers: Sequence[int], first: Sequence[int]) -> Results:
        try:
            return transact(numbers, first)
        except _LOCK_CONFLICTS:
            results: Results = {}
            for number in numbers:
                try:
                    results |= transact([number], first)
                except _LOCK_CONFLICTS:
                    results[number] = SkipReason.BUSY
            return results

    progress, seconds_left = Progress(), _RUNNING_SECONDS
    for numbers, first in chosen.pages():
        if stopping is not None and stopping.is_set():
            return
        results = attempt(numbers, first)
        while seconds_left > 0 and (running := [number for number in numbers if results[number] is SkipReason.RUNNING]):
            started = clock.monotonic()
            time.sleep(_POLL_SECONDS)
            results |= attempt(running, first)
            seconds_left -= clock.monotonic() - started
        progress._add(results)
        yield progress


#: Lock conflicts with another transaction.
_LOCK_CONFLICTS = (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected)
