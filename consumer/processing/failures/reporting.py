"""Log failures, dead letters and other results of processing that need attention."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager

from consumer.handlers import Consumer
from consumer.ledger import DeadLetter, ScheduledRetry
from consumer.ledger.versions import StoredVersion
from consumer.processing.failures.advice import advice_for
from consumer.processing.failures.errors import brief, exceeded_transaction_limit
from consumer.processing.failures.policy import CRASH_REASONS, ProcessingLimits, classified_error, describe
from consumer.processing.outcomes import APPLIED, DEAD, DUPLICATE, PARKED, RETRY, STALE, Cause, Failure, Item, Outcome
from outbox.envelope import Envelope
from outbox.envelope.context import context_of
from outbox.loggers import Logger
from outbox.telemetry.repeats import SECONDS, RepeatKey, RepeatLimiter, Throttle
from outbox.telemetry.sentry import new_error_scope
from outbox.text.counts import format_count
from outbox.text.exceptions import SafeError, trim_traceback
from outbox.transport.reports import NO_ORDER_REMEDY

_log = Logger("consumer.process")  # the name is public: applications configure it
_log.logger.addFilter(trim_traceback)

#: Failures per event type and error class that are logged individually. The rest are summarized once per minute.
_INDIVIDUAL_FAILURES = 3
#: The same for reused versions, per event type.
_INDIVIDUAL_REUSES = 20
_REMINDER_SECONDS = 30.0
_MAX_UNKNOWN_TYPES = 1000


class Reporter:
    """Writes the log records of one consumer, limiting repetition."""

    def __init__(self, consumer: Consumer, limits: ProcessingLimits) -> None:
        self._consumer = consumer
        self._limits = limits
        self._failures = {level: RepeatLimiter(_INDIVIDUAL_FAILURES) for level in (logging.ERROR, logging.WARNING)}
        self._dead_letters = RepeatLimiter(float("inf"))
        self._reuses = RepeatLimiter(_INDIVIDUAL_REUSES)
        self._unknown_types: set[str] = set()
        self._no_order_log = Throttle(SECONDS)
        self._unreadable_log = Throttle(_REMINDER_SECONDS)
        self._advice_given: set[str] = set()
        self._locked_log = Throttle(_REMINDER_SECONDS)

    def committed(self, items: Iterable[Item]) -> None:
        """Log the outcomes of a unit."""
        for item in items:
            with in_error_scope(item):
                self._outcome(item)

    def _outcome(self, item: Item) -> None:
        """Log one outcome. It is called only if `has_log_records`, which must cover each case here."""
        if item.pending_dead_letter:  # logged when it was decided
            if item.failure and item.outcome in (DEAD, RETRY):
                self._callback_failed(item, item.failure)
        elif item.dead_letter and (item.outcome is DEAD or _awaits_callback(item)):
            self._dead_letter(item, item.dead_letter)
        elif item.failure and item.failure.requested_delay is not None:
            _log_event(logging.DEBUG, "retry_later", "the handler postponed %s", item)
        elif item.outcome is RETRY and item.next_retry and item.failure:
            self._retry(item, item.next_retry, item.failure)
        elif item.outcome is PARKED and item.event and item.needs_order:
            self._no_order(item.event.type)
        elif item.outcome is PARKED and item.event and item.handler is None and item.entity is None:
            self._no_handler(item.event.type)
        elif item.outcome is PARKED and item.event and item.dead_letter:
            self._unreadable(item.event.type, item.dead_letter)
        elif item.conflict and item.outcome in (APPLIED, STALE):
            self._version_reused(item, item.conflict)
        elif item.outcome is DUPLICATE and item.failure and _is_handlers_fault(item.failure):
            text = "the handler of %s failed, but is not retried: another worker took the event, or it sent COMMIT"
            _log_event(logging.WARNING, "failure_superseded", text, item, item.failure.error)
        if item.failure:
            self._advise(item.failure.error)

    def summarize(self, immediately: bool = False) -> None:
        """Log the number of failures that were not logged individually."""
        for level, failures in self._failures.items():
            for (event_type, _), number, last in failures.take_summaries(immediately):
                error_scope = new_error_scope()  # without the breadcrumbs of earlier summaries, which name tenants
                with error_scope():
                    _log.log(
                        level, "handler failed %s within a minute: %s, most recently %s",
                        format_count(number, "more time"), event_type, last,
                        extra={"action": "handler_failed", "more": number},
                    )  # fmt: skip
        for (event_type, _), number, last in self._reuses.take_summaries(immediately):
            _log.warning(
                "consumer %s found more reused versions of %s within a minute: %d, most recently of key %s",
                self._consumer.name, event_type, number, last, extra={"action": "version_reused", "more": number},
            )  # fmt: skip
        self._dead_letters.take_summaries()

    def advise_on_parameters(self) -> None:
        """Warn of parameters that seem to be in the wrong order.

        Such a function need not fail: a batch handler that iterates over its Session finds no events.
        """
        for function in (*self._consumer.handler_table.entries.values(), self._consumer.dead_callback):
            if function and function.order_advice:
                extra = {"action": "handler_advice"}
                _log.warning("consumer %s: %s", self._consumer.name, function.order_advice, extra=extra)

    def locked(self, items: Sequence[Item]) -> None:
        if self._locked_log.allows():
            _log.warning(
                "deliveries stay pending because another transaction holds their ledger rows or versions (check "
                "pg_stat_activity for a frozen process): %d, and the first is %s %s",
                len(items), items[0].delivery.stream, items[0].delivery.receipt, extra={"action": "ledger_held"},
            )  # fmt: skip

    def commit_lost(self, item: Item) -> None:
        text = "PostgreSQL lost the commit of %s in a crash or failover; it was not acknowledged and runs again"
        _log_event(logging.WARNING, "commit_lost", text, item)

    def transaction_ended(self, item: Item) -> None:
        text = (
            "the handler of %s ended the transaction in SQL. If that was a COMMIT, the event counts as applied "
            "without the handler's later work; remove the statement"
        )
        _log_event(logging.ERROR, "transaction_ended", text, item)

    def hook_failed(self, item: Item, error: Exception) -> None:
        text = "a hook failed after the transaction of %s; the event's outcome stands and the hook is not retried"
        _log_event(logging.ERROR, "hook_failed", text, item, error)

    def hooks_skipped(self, item: Item) -> None:
        text = "the result of committing %s is unknown; if the commit succeeded, its after-commit hooks do not run"
        _log_event(logging.WARNING, "hooks_skipped", text, item)

    def failure_not_written(self, item: Item, error: Exception | None = None) -> None:
        text = "the failure of %s could not be recorded; the event stays pending and will be redelivered"
        _log_event(logging.ERROR, "failure_not_written", text, item, error)

    def overdue(self, item: Item, exit_code: int | None) -> None:
        then = "its consumer is suspended until it returns" if exit_code is None else f"exiting with code {exit_code}"
        text = f"the handler of %s exceeded timeout_seconds and cannot be interrupted; {then}"
        _log_event(logging.CRITICAL, "handler_overdue", text, item)

    def _advise(self, error: BaseException) -> None:
        if (advice := advice_for(error)) and advice not in self._advice_given:
            self._advice_given.add(advice)
            _log.warning("consumer %s: %s", self._consumer.name, advice, extra={"action": "handler_advice"})

    def _callback_failed(self, item: Item, failure: Failure) -> None:
        result = "the dead letter is kept without its writes" if item.outcome is DEAD else "it is retried"
        text = f"the on_dead callback of %s failed, and {result}"
        _log_event(logging.ERROR, "on_dead_failed", text, item, failure.error)

    def _retry(self, item: Item, retry: ScheduledRetry, failure: Failure) -> None:
        event = item.event
        counted = "not counted"
        if failure.cause is Cause.EVENT:
            counted = f"attempt {retry.attempts} of {(item.handler or self._consumer).retry.attempts}"
        elif failure.cause in CRASH_REASONS:
            counted = f"start {retry.starts} of {self._limits.max_deliveries}"
        identifier = event.id if event else item.delivery.receipt
        summary = f"{identifier}{_context_text(event)}: {describe(item, failure)}"
        level = logging.WARNING if failure.cause is Cause.TRANSIENT else logging.ERROR
        number = self._failures[level].record(_repeat_key(item, failure), summary)
        if number <= _INDIVIDUAL_FAILURES:
            shows_traceback = number == 1 and retry.tries == 1
            _log.log(
                level, "handler failed (%s), retrying in %.1f s: %s %s",
                counted, retry.seconds, event and event.type, summary,
                extra={"action": "handler_failed", **_event_fields(event), "attempts": retry.attempts},
                exc_info=SafeError(failure.error).exception() if shows_traceback else None,
            )  # fmt: skip

    def _dead_letter(self, item: Item, letter: DeadLetter) -> None:
        event = item.event
        failure = item.failure
        name = self._consumer.name
        if event:
            subject = f"{event.type} {event.id}"
            if event.key is not None:
                subject += f" with key {event.key!r}"
            subject += _context_text(event)
            command = f"show {name} {event.id}"
        else:
            subject = "an undecodable message"
            command = f"list {name} --reason undecodable"
        source = item.delivery.stream
        if not event or str(event.id) not in item.delivery.receipt:  # a job's receipt repeats its ID
            source += f" (entry {item.delivery.receipt})"
        error = letter.error
        if letter.reason == "payload":
            error += "; if the payload is valid, deploy a handler that accepts it, and then run: "
            error += f"consumer dead requeue {name} --reason payload"
        is_first = failure is not None and self._dead_letters.record(_repeat_key(item, failure)) == 1
        _log.error(
            "moved to dead_letters (%s): %s from %s: %s; see: consumer dead %s",
            letter.reason, subject, source, error, command,
            extra={"action": "dead_letter", "reason": letter.reason, **_event_fields(event)},
            exc_info=SafeError(failure.error).exception() if failure and is_first else None,
        )  # fmt: skip

    def _version_reused(self, item: Item, conflict: StoredVersion) -> None:
        event = item.event
        assert event is not None
        if self._reuses.record((event.type, ""), repr(event.key)) > _INDIVIDUAL_REUSES:
            return
        if item.outcome is APPLIED:
            result = "was applied, although it was recorded before"
        elif item.version == conflict.version:
            result = "was skipped, because the key already has"
        else:
            result = "was skipped, although it was recorded after"
        _log.warning(
            "consumer %s found a reused version of key %r: %s %s with version %d %s %s. A key's versions must keep "
            "increasing, even after a deletion",
            self._consumer.name, event.key, event.type, event.id, item.version, result, conflict.describe(),
            extra={
                "action": "version_reused", "event_id": str(event.id),
                "topic": event.topic, "key": event.key, "version": item.version,
            },
        )  # fmt: skip

    def _no_handler(self, event_type: str) -> None:
        if event_type not in self._unknown_types and len(self._unknown_types) < _MAX_UNKNOWN_TYPES:
            self._unknown_types.add(event_type)
            spelling = self._consumer.handler_table.spelling_advice(event_type)
            _log.warning(
                "no handler for %r in consumer %s: such events are parked, and dead-lettered after %g s "
                "(CONSUMER_NO_HANDLER_SECONDS); %sif a handler or task exists, make the worker import its module; "
                "otherwise deploy a handler, or call Consumer.ignore(%r)",
                event_type, self._consumer.name, self._limits.no_handler_seconds,
                f"{spelling}; " if spelling else "", event_type,
                extra={"action": "no_handler"},
            )  # fmt: skip

    def _no_order(self, event_type: str) -> None:
        if self._no_order_log.allows(event_type):
            _log.warning(
                "consumer %s parks the events of %r that have a version, because their handler states no order. %s",
                self._consumer.name, event_type, NO_ORDER_REMEDY, extra={"action": "no_order"},
            )  # fmt: skip

    def _unreadable(self, event_type: str, letter: DeadLetter) -> None:
        if self._unreadable_log.allows():
            _log.warning(
                "this worker of consumer %s cannot read a payload of %r (%s); such events are parked for the workers "
                "that have another payload type, as in a rolling deployment",
                self._consumer.name, event_type, letter.error, extra={"action": "no_handler"},
            )  # fmt: skip


def has_log_records(outcomes: Mapping[Item, Outcome]) -> bool:
    """Whether `Reporter.committed` may log anything once these outcomes have committed."""
    for item, outcome in outcomes.items():
        if item.failure or item.dead_letter or item.conflict:
            return True
        if outcome is PARKED and item.handler is None:
            return True
    return False


def in_error_scope(item: Item) -> AbstractContextManager[None]:
    """Return a context with the error scope of the item's latest call, or with a new one if it has had no call."""
    scope = item.error_scope or new_error_scope()
    return scope()


def _log_event(level: int, action: str, text: str, item: Item, error: BaseException | None = None) -> None:
    """Log `text`, whose one placeholder names the event."""
    event = item.event
    delivery = item.delivery
    subject = f"{event.type} {event.id}{_context_text(event)}" if event else f"{delivery.stream} {delivery.receipt}"
    detail = ""
    exc_info = None
    if error is not None:
        detail = f": {brief(error)}"
        exc_info = SafeError(error).exception()
    extra = {"action": action, **_event_fields(event)}
    with in_error_scope(item):
        _log.log(level, text + "%s", subject, detail, extra=extra, exc_info=exc_info)


def _event_fields(event: Envelope | None) -> dict[str, object]:
    """Return the fields of a log record that identify an event."""
    if event is None:
        return {"event_id": None}
    fields: dict[str, object] = {"event_id": str(event.id)}
    if values := context_of(event.headers):
        fields["event_context"] = values
    return fields


def _context_text(event: Envelope | None) -> str:
    """Return an event's context for a message, because an application's text formatter omits a record's fields."""
    values = context_of(event.headers) if event else {}
    if not values:
        return ""
    pairs = ", ".join(f"{name}={value!r}" for name, value in values.items())
    return f" ({pairs})"


def _is_handlers_fault(failure: Failure) -> bool:
    """Return whether the handler caused the failure. A transaction timeout may only mean that its process froze."""
    return failure.cause is Cause.EVENT and not exceeded_transaction_limit(failure.error)


def _awaits_callback(item: Item) -> bool:
    return item.outcome is RETRY and item.next_retry is not None and item.next_retry.dead_letter is not None


def _repeat_key(item: Item, failure: Failure) -> RepeatKey:
    event_type = item.event.type if item.event else ""
    return event_type, type(classified_error(item, failure.error)).__qualname__
