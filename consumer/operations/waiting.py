"""Retry, give up or release waiting events, with the paging of `consumer.operations.dead_letters`.

Giving up is final once its transaction commits, whether or not a worker runs. An `on_dead` callback must commit
together with the dead letter, so for a consumer that has one, the dead letter is stored by the next worker; see
`consumer.processing.failures.on_dead`.
"""

from __future__ import annotations

import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime

from consumer.ledger import Connection, Operations, Selection
from consumer.ledger.operator.waiting_actions import WaitingRow
from consumer.operations.dead_letters import (
    Progress,
    Results,
    SelectedDeadLetters,
    SkipReason,
    not_skipped,
    run_pages,
    with_blockers,
)
from outbox.envelope import is_queue
from outbox.errors import TransportError
from outbox.loggers import Logger
from outbox.transport import Settled, Transport

_log = Logger("consumer.jobs")


def without_blocked(selection: Selection) -> Selection:
    """Leave out the events that are only parked behind others, unless the selection names them or their reason."""
    return replace(selection, blocked=bool(selection.numbers or selection.events or selection.reason))


def retry(
    connection: Connection,
    operations: Operations,
    chosen: SelectedDeadLetters,
    *,
    shown_at: datetime | None = None,
    dry_run: bool = False,
) -> Iterator[Progress]:
    """Make waiting events due now. Their attempts are not reset. Runs lazily, yielding after each page.

    The other arguments and the errors are those of `consumer.operations.dead_letters.requeue`.

    Args:
        shown_at: When the operator saw the events, by the database's clock. Skip those that are due or running, or
            have failed since, so that a repeated request costs no further attempt.
    """

    def skip_reason(row: WaitingRow) -> SkipReason | None:
        if row.is_blocked:
            return SkipReason.BLOCKED
        reason = _skip_reason(row)
        is_still_waiting = reason in (None, SkipReason.RUNNING)
        if shown_at and is_still_waiting and (row.is_due or row.is_leased):
            return SkipReason.REPEATED
        return reason or _change_since(shown_at, row)

    def step(numbers: Sequence[int], _first: Sequence[int]) -> Results:
        results = _examine(connection, operations, numbers, skip_reason, dry_run)
        if not dry_run:
            operations.waiting_actions.make_due(connection, not_skipped(results))
        return results

    return run_pages(connection, operations, chosen, step)


def skip_gap(
    connection: Connection, operations: Operations, chosen: SelectedDeadLetters, *, dry_run: bool = False
) -> Iterator[Progress]:
    """Run events that wait for missing versions now, without those versions. Otherwise like `retry`."""

    def skip_reason(row: WaitingRow) -> SkipReason | None:
        is_parked = row.is_blocked and not (row.is_due or row.is_leased)
        return SkipReason.REPEATED if row.is_released and not is_parked else _skip_reason(row)

    def step(numbers: Sequence[int], _first: Sequence[int]) -> Results:
        results = _examine(connection, operations, numbers, skip_reason, dry_run)
        ready = not_skipped(results)
        if dry_run:
            released = operations.waiting_actions.can_skip_gap(connection, ready)
        else:
            released = operations.waiting_actions.skip_gap(connection, ready)
        return results | dict.fromkeys(set(ready) - released, SkipReason.BLOCKED)

    return with_blockers(connection, operations, run_pages(connection, operations, chosen, step), waiting=True)


def give_up(
    connection: Connection,
    operations: Operations,
    chosen: SelectedDeadLetters,
    *,
    queues: Transport | None = None,
    shown_at: datetime | None = None,
    dry_run: bool = False,
) -> Iterator[Progress]:
    """Dead-letter waiting events with the reason ``given_up``. Otherwise like `retry`.

    Args:
        queues: Receives the status of jobs after each page. PostgreSQL is authoritative, so a failure is only logged.
        shown_at: Skip the events that have failed since then, because only that may have made them match.
    """
    actions = operations.waiting_actions
    failed: dict[str, dict[uuid.UUID, Settled]] = defaultdict(dict)

    def skip_reason(row: WaitingRow) -> SkipReason | None:
        return _skip_reason(row) or _change_since(shown_at, row)

    def step(numbers: Sequence[int], _first: Sequence[int]) -> Results:
        results = _examine(connection, operations, numbers, skip_reason, dry_run)
        if dry_run:
            return results
        if actions.may_have_callback(connection):
            actions.hand_to_callback(connection, not_skipped(results))
            return results
        for stream, event_id, error in actions.dead_letter(connection, not_skipped(results)):
            if event_id and is_queue(stream):
                failed[stream][event_id] = Settled("failed", error=error)
        return results

    for progress in run_pages(connection, operations, chosen, step):
        try:
            while queues and failed:
                queues.settle(*failed.popitem())
        except TransportError as error:
            _log.warning("the jobs are dead letters, but Redis still reports them as waiting: %s", error)
            queues = None  # each further page could wait for a timeout
        failed.clear()
        yield progress


def _change_since(shown_at: datetime | None, row: WaitingRow) -> SkipReason | None:
    return SkipReason.CHANGED if shown_at and row.last_failed_at > shown_at else None


def _examine(
    connection: Connection,
    operations: Operations,
    numbers: Sequence[int],
    skip_reason: Callable[[WaitingRow], SkipReason | None],
    dry_run: bool,
) -> Results:
    """Return the skip reason of each row. Unless it is a dry run, lock those that have none."""
    results: Results = dict.fromkeys(numbers, SkipReason.FINISHED)
    rows = operations.waiting_actions.find(connection, numbers, lock=False)
    if dry_run:  # the command would wait for a running attempt
        return results | {row.number: skip_reason(row._replace(is_leased=False)) for row in rows}
    results |= {row.number: skip_reason(row) for row in rows}
    candidates = not_skipped(results)
    results |= dict.fromkeys(candidates, SkipReason.RUNNING)  # unless they can be locked
    locked = operations.waiting_actions.find(connection, candidates, lock=True)
    return results | {row.number: skip_reason(row) for row in locked}


def _skip_reason(row: WaitingRow) -> SkipReason | None:
    if row.is_given_up:
        return SkipReason.GIVEN_UP
    if row.is_done:
        return SkipReason.FINISHED
    return SkipReason.RUNNING if row.is_leased else None
