"""The rules that decide between retry, parking and dead-lettering."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from consumer.handlers import Registered, Retry
from consumer.handlers.options import JITTER, backoff_seconds
from consumer.ledger import MAX_EVENT_BYTES, DeadLetter, ScheduledRetry, size
from consumer.ledger.retries import POSTPONED
from consumer.processing.failures.errors import class_name, is_transient, location
from consumer.processing.failures.groups import deciding_error
from consumer.processing.outcomes import DEAD, PARKED, RETRY, Cause, Failure, Item, Outcome
from outbox.text.exceptions import SafeError
from outbox.transport.reports import HOOK_FAILED

#: Starts of an `on_dead` callback that end in a crash or a transient error, after which it is given up.
MAX_CALLBACK_STARTS: Final = 3
#: Minimum delay of `RetryLater`, so that ``Retry-After: 0`` does not cause a busy loop.
_MIN_DELAY_SECONDS = 0.1
MAX_ERROR_CHARACTERS: Final = 1000
_NO_POLICY: Final = Retry()
#: Dead-letter reasons of the causes that count against `ProcessingLimits.max_deliveries`.
CRASH_REASONS: Final = {Cause.CONNECTION: "connection_lost", Cause.PROCESS: "process_died"}


@dataclass(frozen=True, slots=True)
class ProcessingLimits:
    """Limits on crashes and parking time; see `consumer.settings.ConsumerSettings`."""

    max_deliveries: int = 5
    no_handler_seconds: float = 3600.0
    gap_seconds: float = 3600.0


class ProcessDied(Exception):
    """The process died while handling the event."""


def classified_error(item: Item, error: BaseException) -> BaseException:
    """Return the error by which a failure of the item is classified and named. It differs only for a group."""
    return deciding_error(error, _policy(item))


def cause_of(item: Item, error: BaseException) -> Cause:
    """Classify an error of the item's handler or `on_dead` callback."""
    leaf = classified_error(item, error)
    return Cause.TRANSIENT if isinstance(leaf, _policy(item).retry_on) or is_transient(leaf) else Cause.EVENT


def describe(item: Item, failure: Failure) -> str:
    """Describe the item's failure in one line, as `errors.brief` does, with its advice."""
    return SafeError(failure.error).summary(classified_error(item, failure.error)) + failure.advice_suffix


def _policy(item: Item) -> Retry:
    """Return the policy whose exception classes apply. A handler's do not apply to the `on_dead` callback."""
    return item.handler.retry if item.handler and not item.on_dead else _NO_POLICY


def may_be_batch_outage(item: Item, error: BaseException) -> bool:
    """Whether the item's handler takes several events per call, and has raised an error in `Retry.retry_on`."""
    handler = item.handler
    if handler is None or not handler.batch or item.on_dead:
        return False
    return isinstance(classified_error(item, error), handler.retry.retry_on)


def retry_or_dead_letter(item: Item, failure: Failure, retry: Retry, limits: ProcessingLimits) -> Outcome:
    """Apply the retry policy to a failure, and set the row to store on the item."""
    if (delay := failure.requested_delay) is not None and size(item.delivery) <= MAX_EVENT_BYTES:
        return postpone(item, delay, "the handler postponed the event")
    counted = failure.cause is Cause.EVENT
    attempts, tries = _earlier_failures(item)
    tries += 1
    if counted:
        attempts += 1
    starts = 0
    if failure.cause in CRASH_REASONS:
        starts = item.starts
    safe = SafeError(failure.error)
    leaf = classified_error(item, failure.error)
    # A leaf has no frame of the application if its task ran a library's coroutine.
    place = _location_suffix(leaf, item.handler) or _location_suffix(failure.error, item.handler)
    text = safe.summary(leaf) + place + failure.advice_suffix
    kind = class_name(leaf)
    causes = safe.causes(omit=leaf)
    traceback = safe.traceback()
    if size(item.delivery) > MAX_EVENT_BYTES:
        reason = "too_large"
    elif counted and retry.rejects(leaf):
        reason = "rejected"
    elif counted and attempts >= retry.attempts:
        reason = "attempts"
    elif starts >= limits.max_deliveries:
        reason = CRASH_REASONS[failure.cause]
        attempts = starts
    else:
        delay, step = _backoff(item, failure, retry, tries)
        item.next_retry = ScheduledRetry(
            item.delivery, item.event, "failed", delay, attempts, tries, starts, kind, text, causes, traceback,
            step_seconds=step,
        )  # fmt: skip
        return RETRY
    item.dead_letter = DeadLetter(item.delivery, item.event, reason, text, attempts, kind, causes, traceback)
    return DEAD


def hook_notice(item: Item, error: Exception) -> DeadLetter:
    """Return the notice of an applied event whose commit hook has raised `error`.

    It has no error class, so that the status groups it by its reason.
    """
    safe = SafeError(error)
    text = safe.summary(error) + _location_suffix(error, item.handler)
    causes = safe.causes(omit=error)
    return DeadLetter(item.delivery, item.event, HOOK_FAILED, text, 1, causes=causes, traceback=safe.traceback())


def _backoff(item: Item, failure: Failure, retry: Retry, tries: int) -> tuple[float, float | None]:
    """Return the `seconds` and `step_seconds` of a retry.

    Jitter would scatter a batch into many small calls. Rounding shortens the delay by as much, but makes the events
    that fail at about the same time come due together.
    """
    if may_be_batch_outage(item, failure.error):
        delay = backoff_seconds(retry, tries)
        return delay, delay * JITTER
    return retry.pause_seconds(tries), None


def _earlier_failures(item: Item) -> tuple[int, int]:
    """Return the failures that count towards the retry limit, and all failures."""
    row = item.leased_retry
    return (row.attempts, row.tries) if row else (0, 0)


def postpone(item: Item, seconds: float, cause: str) -> Outcome:
    """Schedule a retry that changes neither the attempts nor the backoff, and replaces any stored error."""
    attempts, tries = _earlier_failures(item)
    seconds = max(seconds, _MIN_DELAY_SECONDS)
    text = f"{cause} by {seconds:g} s"
    item.next_retry = ScheduledRetry(
        item.delivery, item.event, "failed", seconds, attempts, tries, 0, POSTPONED, text, [], ""
    )
    return RETRY


def park_or_dead_letter(item: Item, reason: str, seconds: float, error: str, advice: str | None = None) -> Outcome:
    """Park an event for up to `seconds`, or dead-letter it with `error` if that time has expired.

    Args:
        advice: The likely cause, which is stored in both cases.
    """
    row = item.leased_retry
    if row and row.expired and row.reason == reason:
        if advice:
            error = f"{error}; {advice}"
        item.dead_letter = DeadLetter(item.delivery, item.event, reason, error, row.attempts)
        return DEAD
    return park(item, reason, seconds, advice)


def park(item: Item, reason: str, seconds: float | None, advice: str | None = None) -> Outcome:
    """Park an event for up to `seconds`, or without a deadline."""
    attempts, tries = _earlier_failures(item)
    item.next_retry = ScheduledRetry(item.delivery, item.event, reason, seconds, attempts, tries, error=advice)
    return PARKED


def _location_suffix(error: BaseException, handler: Registered | None) -> str:
    where = location(error, str(getattr(handler.function, "__module__", ""))) if handler else ""
    return f" ({where[:MAX_ERROR_CHARACTERS]})" if where else ""
