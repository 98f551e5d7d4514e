"""Dead-letter an event together with the consumer's `on_dead` callback.

The callback may crash the process, which would roll back a dead letter written only in its transaction. An event is
therefore dead-lettered in two transactions:

1. The first stores the dead letter in the event's ``message_failures`` row, which is due immediately.
2. A worker leases that row like a retry, inserts the dead letter, deletes the row and runs the callback.

If the second fails, a third inserts the dead letter without the callback. Leases count starts, so this also holds for
crashes. The handler never runs after the first transaction, and the callback's writes commit at most once.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from consumer.handlers import Consumer, FailureDetails, Registered
from consumer.handlers.dead_callback import DeadCallback
from consumer.ledger import DeadLetter
from consumer.ledger.dead_letters import GIVEN_UP, pending_retry
from consumer.processing.failures.policy import MAX_CALLBACK_STARTS, describe
from consumer.processing.outcomes import DEAD, DUPLICATE, RETRY, Cause, Item, Outcome
from outbox.transport import is_queue

_RETRY_SECONDS = 1.0


def resolve_dead_letters(consumer: Consumer, outcomes: Mapping[Item, Outcome]) -> dict[Item, Outcome]:
    """Return the outcomes that the callback changes, and set the rows to store on their items."""
    changed = {}
    for item, outcome in outcomes.items():
        letter = item.dead_letter
        if outcome is not DUPLICATE and (pending := item.pending_dead_letter):
            changed[item] = _finish(item, pending)
        elif outcome is DEAD and consumer.dead_callback and letter and _is_own(consumer, item, letter):
            item.next_retry = pending_retry(letter)
            changed[item] = RETRY
    return changed


def pending_callback(consumer: Consumer, item: Item, letter: DeadLetter) -> DeadCallback | None:
    """Return the callback that a stored dead letter awaits. An operator's command cannot tell whose event it is."""
    if letter.reason == GIVEN_UP and not _is_own(consumer, item, letter):
        return None
    return consumer.dead_callback


def _is_own(consumer: Consumer, item: Item, letter: DeadLetter) -> bool:
    """Return whether this consumer should compensate for the event. After a split, another may have applied it."""
    event = item.event
    if event is None or consumer.handler_table.ignores(event.topic, event.type):
        return False
    lacks_handler = letter.reason == "no_handler" or (letter.reason == GIVEN_UP and item.handler is None)
    return not lacks_handler or event.topic in consumer.topics or is_queue(event.topic)


def bound_callback(item: Item) -> Registered | None:
    """Return the callback to run with an item's dead letter, in the form of a handler."""
    callback = item.on_dead
    letter = item.dead_letter
    if callback is None or letter is None or item.failure:
        return None
    failure = FailureDetails(letter.reason, letter.error, letter.error_class, letter.attempts)
    return Registered(
        callback.bind(failure),
        raw=callback.raw,
        timeout_seconds=callback.timeout_seconds,
        asynchronous=callback.asynchronous,
        session_class=callback.session_class,
        takes_session=callback.takes_session,
        around=callback.around,
    )


def _finish(item: Item, letter: DeadLetter) -> Outcome:
    row = item.leased_retry
    failure = item.failure
    assert row is not None
    # A crash, a lost connection or a lock timeout may not be the callback's fault.
    if failure and failure.cause is not Cause.EVENT and row.starts < MAX_CALLBACK_STARTS:
        item.next_retry = replace(pending_retry(letter), seconds=_RETRY_SECONDS, starts=row.starts)
        return RETRY
    if failure:
        note = f"The on_dead callback failed: {describe(item, failure)}"
        traceback = f"{letter.traceback}\n{note}" if letter.traceback else note
        letter = replace(letter, traceback=traceback)
    item.dead_letter = letter
    return DEAD
