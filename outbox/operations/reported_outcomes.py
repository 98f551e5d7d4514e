"""Decide what became of an event from a consumer's report in Redis, for a team that cannot read its database."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final, Literal

from outbox.operations.failures import describe_reason
from outbox.store import Connection, OutboxRow, SealedBatch, Store
from outbox.text.formatting import format_duration
from outbox.transport import Router, batch_number
from outbox.transport.outcomes import FailureState, Outcomes
from outbox.transport.reports import ConsumerStatus

#: A report's age is known only to the second.
_AGE_ERROR_SECONDS: Final = 1.0

#: Why a report does not decide: there is none; it has no outcomes; the event's batch is before or after the complete
#: ones; or the list of failures ends too early.
Undecided = Literal["unreported", "unsupported", "before", "after", "unlisted"]


@dataclass(frozen=True, slots=True)
class ReportedOutcome:
    """What a consumer's last report says about an event.

    Attributes:
        state: ``finished`` means applied, skipped as stale or ignored, and ``before_start`` that the event precedes
            the consumer's start time. See also `FailureState` and `Undecided`.
        cause: For a failure, the exception class or the reason code.
        report_seconds: The report's age, if it is not current.
        is_ignored: Whether the consumer ignores the event's type.
        is_key_reused: Whether the consumer reports a reused version of the event's key.
    """

    state: Literal["finished", "before_start", FailureState, Undecided]
    cause: str | None = None
    report_seconds: float | None = None
    is_ignored: bool = False
    is_key_reused: bool = False


class ReportedOutcomes:
    """The consumers' reports, as they apply to one outbox.

    Raises:
        TransportError: Redis failed.
    """

    def __init__(self, store: Store, connection: Connection, transport: Router) -> None:
        self._namespace = transport.namespace
        self._reports = transport.reports.read_outcomes() if transport.reports else {}
        # In this order, a delay makes no event seem younger than it is, and no start time earlier.
        self._redis_now = transport.reports.now() if transport.reports and self._reports else 0.0
        self._now: datetime = store.events.now(connection)
        self._own_labels: Collection[str] = store.batches.known_labels(connection, self._labels())

    def _labels(self) -> set[str]:
        reported = [outcomes for _, outcomes in self._reports.values() if outcomes]
        labels = {each.label for outcomes in reported for each in outcomes.batches.values()}
        return {label for label in labels if batch_number(label) is not None}

    def of(self, consumer: str, event: OutboxRow, stream: str, batch: SealedBatch | None) -> ReportedOutcome:
        """Return the outcome of an event of a local stream. `batch` is None if retention has deleted it."""
        if consumer not in self._reports:
            return ReportedOutcome("unreported")
        report, outcomes = self._reports[consumer]
        if outcomes is None:
            return ReportedOutcome("unsupported")
        outcome = self._decide(report, outcomes, event, stream, batch)
        reused_keys = {key for each in report.reused_versions if each.topic == event.topic for key in each.keys}
        return replace(
            outcome,
            report_seconds=None if report.is_current else report.reported_seconds,
            is_ignored=event.type in (report.ignored_types or ()),
            is_key_reused=event.key in reused_keys,
        )

    def _decide(
        self, report: ConsumerStatus, outcomes: Outcomes, event: OutboxRow, stream: str, batch: SealedBatch | None
    ) -> ReportedOutcome:
        for failure in outcomes.failures:
            if failure.id == event.id:
                return ReportedOutcome(failure.state, failure.cause)
        if batch is None:
            return ReportedOutcome("before")
        # Only durations pass between the servers, whose clocks may differ.
        age_seconds = (self._now - batch.sealed_at).total_seconds()
        start_time = outcomes.start_times.get(event.topic)
        if start_time is not None and age_seconds > self._redis_now - start_time:
            return ReportedOutcome("before_start")
        complete = outcomes.batches.get(self._namespace.qualify(stream))
        if complete is None or complete.label not in self._own_labels or batch.seq > complete.through:
            return ReportedOutcome("after")
        if batch.seq <= complete.after:
            return ReportedOutcome("before")
        if outcomes.listed_seconds is not None:  # an event fails only after it was sealed
            listed_seconds = outcomes.listed_seconds + (report.reported_seconds or 0) - _AGE_ERROR_SECONDS
            if age_seconds >= listed_seconds:
                return ReportedOutcome("unlisted")
        return ReportedOutcome("finished")


def describe_decided(outcome: ReportedOutcome, consumer: str) -> str | None:
    """Say what became of the event, or return None if the report does not decide that."""
    cause = describe_reason(outcome.cause or "")
    if outcome.state == "finished":
        text = f"finished by {consumer}"
        if outcome.is_ignored:
            text += ", which ignores this type"
    elif outcome.state == "waiting":
        text = f"waiting in {consumer} ({cause})"
    elif outcome.state == "dead":
        text = f"dead-lettered by {consumer} ({cause})"
    elif outcome.state == "discarded":
        text = f"dead-lettered by {consumer} ({cause}), and then discarded"
    elif outcome.state == "before_start":
        return f'published before {consumer} first started, with start="latest"'
    else:
        return None
    if outcome.report_seconds is not None:
        text += f", as a worker last reported {format_duration(outcome.report_seconds)} ago"
    return text


def describe_undecided(outcome: ReportedOutcome) -> str:
    """Say why the report does not decide the event's outcome."""
    if outcome.state == "after" and outcome.report_seconds is not None:
        return f"its last report, from {format_duration(outcome.report_seconds)} ago, does not cover the event"
    return {
        "unreported": "Redis has no report from it",
        "unsupported": "its worker runs version 0.5.0 or earlier, or may not read failure_history",
        "before": "its reports begin after the event",
        "after": "its reports do not cover the event yet",
        "unlisted": "its report lists only the newest failures, and cannot rule out this one",
    }[outcome.state]
