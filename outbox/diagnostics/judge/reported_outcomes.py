"""Decide what became of an event from a consumer's report in Redis, for a team that cannot read its database."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from outbox.diagnostics.facts import OutcomeFacts
from outbox.diagnostics.judge.failures import describe_reason
from outbox.store import OutboxRow, SealedBatch
from outbox.text.formatting import format_duration
from outbox.transport import topic_of
from outbox.transport.outcomes import FailureState, Outcomes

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
        report_seconds: The report's age, if it is not current or the consumer has stopped since.
        is_ignored: Whether the consumer ignores the event's type.
        is_key_reused: Whether the consumer reports a reused version of the event's key.
    """

    state: Literal["finished", "before_start", FailureState, Undecided]
    cause: str | None = None
    report_seconds: float | None = None
    is_ignored: bool = False
    is_key_reused: bool = False


def reported_outcome(
    facts: OutcomeFacts, consumer: str, event: OutboxRow, stream: str, batch: SealedBatch | None, is_stopped: bool
) -> ReportedOutcome:
    """Return the outcome of an event of a local stream. `batch` is None if retention has deleted it."""
    if consumer not in facts.reports:
        return ReportedOutcome("unreported")
    report, outcomes = facts.reports[consumer]
    if outcomes is None:
        return ReportedOutcome("unsupported")
    report_seconds = report.reported_seconds or 0.0
    failure = next((each for each in outcomes.failures if each.id == event.id), None)
    reused_keys = {key for each in report.reused_versions if each.topic == event.topic for key in each.keys}
    return ReportedOutcome(
        state=failure.state if failure else _unlisted_state(facts, outcomes, report_seconds, stream, batch),
        cause=failure.cause if failure else None,
        report_seconds=report_seconds if is_stopped or not report.is_current else None,
        is_ignored=report.ignores(event.topic, event.type),
        is_key_reused=event.key in reused_keys,
    )


def _unlisted_state(
    facts: OutcomeFacts, outcomes: Outcomes, report_seconds: float, stream: str, batch: SealedBatch | None
) -> Literal["finished", "before_start", Undecided]:
    if batch is None:
        return "before"
    # Only durations pass between the servers, whose clocks may differ.
    age_seconds = (facts.now - batch.sealed_at).total_seconds()
    start_time = outcomes.start_times.get(topic_of(stream))
    if start_time is not None and age_seconds > facts.redis_now - start_time:
        return "before_start"
    complete = outcomes.batches.get(facts.namespace.qualify(stream))
    if complete is None or complete.label not in facts.own_labels or batch.seq > complete.through:
        return "after"
    if batch.seq <= complete.after:
        return "before"
    # An event fails only after it was sealed.
    listed_seconds = outcomes.listed_seconds
    if listed_seconds is not None and age_seconds >= listed_seconds + report_seconds - _AGE_ERROR_SECONDS:
        return "unlisted"
    return "finished"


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
        "unsupported": "its worker reports no outcomes, as when its role may not read failure_history",
        "before": "its reports begin after the event",
        "after": "its reports do not cover the event yet",
        "unlisted": "its report lists only the newest failures, and cannot rule out this one",
    }[outcome.state]
