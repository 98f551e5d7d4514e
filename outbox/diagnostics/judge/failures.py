"""Judge and describe a consumer's failures and pauses, for both its state and its problems."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from outbox.diagnostics.models import Thresholds
from outbox.envelope import is_queue
from outbox.text.counts import LowerBound, format_count
from outbox.text.formatting import format_duration, plain
from outbox.transport.reports import HOOK_FAILED, LOST, LOST_APPLIED, VERSION_REUSED, ConsumerStatus, FailureSummary

#: Error classes, and tasks, named per description.
_MAX_NAMES: Final = 3
#: The reasons of dead letters that have their own problems.
_REPORTED_SEPARATELY: Final = (LOST, LOST_APPLIED, HOOK_FAILED)
#: The wording of the stored reason codes that do not explain themselves.
_REASONS: Final = {
    "attempts": "no attempts left",
    "connection_lost": "PostgreSQL connection lost",
    "gap": "missing earlier version",
    "given_up": "given up by an operator",
    "key_blocked": "behind an earlier event of its key",
    "no_handler": "no handler",
    "no_key": "no key",
    "no_order": "the handler states no order",
    "no_version": "no version",
    "payload": "invalid payload",
    "process_died": "process died",
    "rejected": "rejected by the handler",
    "restored": "missing from a restored database",
    "too_large": "too large to retry",
    HOOK_FAILED: "applied, but a commit hook failed",
    VERSION_REUSED: "reused version",
    LOST: "lost by the outbox",
    LOST_APPLIED: "applied, then lost by the outbox",
}


def describe_reason(reason: str) -> str:
    """Put a reason code into words. Any other text, such as an error class, is returned unchanged."""
    return _REASONS.get(reason, reason)


def describe_job_status(status: str) -> str:
    """Return the printed word for a job's status. Only an attempt fails, so the stored ``failed`` becomes ``dead``."""
    return "dead" if status == "failed" else status


def report_age(consumer: ConsumerStatus) -> str:
    """Return a clause that dates the consumer's figures if they come from an old report, or an empty string."""
    if consumer.reported_seconds is None or consumer.is_local or (consumer.is_running and consumer.is_current):
        return ""
    return f", as a worker last reported {format_duration(consumer.reported_seconds)} ago"


def database_note(consumer: ConsumerStatus) -> str:
    """Return the end of a remedy that names a `consumer` command. It is empty in the consumer's own database."""
    if consumer.is_local:
        return ""
    return " The `consumer` commands need its own database."


def describe_pause(consumer: ConsumerStatus) -> str | None:
    """Say who or what has paused the consumer, if anything has."""
    return describe_operator_pause(consumer) if consumer.paused_at else describe_limit(consumer)


def describe_operator_pause(consumer: ConsumerStatus) -> str:
    """Say who paused the consumer, when and why."""
    text = f"paused by {consumer.paused_by or 'an operator'} since {consumer.paused_at}{report_age(consumer)}"
    return f"{text}: {consumer.pause_reason}" if consumer.pause_reason else text


def describe_limit(consumer: ConsumerStatus) -> str | None:
    """Name the limit that has paused the running workers, if one has."""
    if not (consumer.paused and consumer.is_running):
        return None
    return f"paused: it has reached {limit_setting(consumer.paused)}"


def describe_paused_topics(consumer: ConsumerStatus) -> dict[str, str]:
    """Name the limit that has paused each copied topic, if the running workers still read others."""
    if consumer.paused or not consumer.is_running:
        return {}
    return {
        topic: f"the copied topic {topic} is paused, because it has reached {limit_setting(reason)}"
        for topic, reason in consumer.paused_topics.items()
    }


def limit_setting(reason: str) -> str:
    """Return the setting behind a value of `ConsumerStatus.paused`."""
    return "CONSUMER_MAX_WAITING" if reason == "waiting" else "CONSUMER_DEAD_LETTER_LIMIT"


def describe_failing(consumer: ConsumerStatus, thresholds: Thresholds) -> str | None:
    """Describe the handler failures that exceed the thresholds, if any do."""
    if are_retries_failing(consumer, thresholds):
        return f"failing with {describe_retries(consumer)}"
    if are_dead_letters_failing(consumer, thresholds):
        dead = in_state(consumer, "dead")
        return f"failing with {causes(dead)}: {describe(dead, dead_noun(consumer))}"
    return None


def are_retries_failing(consumer: ConsumerStatus, thresholds: Thresholds) -> bool:
    """Return whether too many events await a retry, or one has been retrying for too long."""
    retrying = in_state(consumer, "retrying")
    is_overdue = oldest(retrying) > thresholds.max_age_seconds and not consumer.paused_at
    return total(retrying) >= thresholds.max_failing or is_overdue


def are_dead_letters_failing(consumer: ConsumerStatus, thresholds: Thresholds) -> bool:
    """Return whether too many events were dead-lettered recently."""
    return sum(each.recent for each in in_state(consumer, "dead")) >= thresholds.max_failing


def in_state(consumer: ConsumerStatus, state: str) -> list[FailureSummary]:
    """Return the consumer's failures in a state, without those that no handler caused."""
    return [each for each in consumer.failures if each.state == state and each.cause not in _REPORTED_SEPARATELY]


def failure_noun(consumer: ConsumerStatus) -> str:
    return "job" if any(is_queue(each.stream) for each in consumer.failures) else "event"


def dead_noun(consumer: ConsumerStatus) -> str:
    return "dead-lettered job" if failure_noun(consumer) == "job" else "dead letter"


def describe_retries(consumer: ConsumerStatus) -> str:
    retrying = in_state(consumer, "retrying")
    return f"{causes(retrying)}: {describe(retrying, failure_noun(consumer), ' awaiting retry')}"


def total(failures: Sequence[FailureSummary]) -> int:
    return sum(each.count for each in failures)


def oldest(failures: Sequence[FailureSummary]) -> float:
    return max((each.oldest_seconds for each in failures), default=0.0)


def describe(failures: Sequence[FailureSummary], noun: str, state: str = "") -> str:
    count = total(failures)
    bound = "at least " if isinstance(count, LowerBound) else ""
    return f"{bound}{format_count(int(count), noun)}{state}, oldest {format_duration(oldest(failures))}"


def causes(failures: Sequence[FailureSummary]) -> str:
    """Name the most frequent causes, with their counts if there are several, and the tasks that they affect."""
    counts = Counter[str]()
    for each in failures:
        counts[describe_reason(each.cause)] += each.count
    if len(counts) == 1:
        return next(iter(counts)) + _in_tasks(failures)
    named = ", ".join(f"{cause} ({count:,})" for cause, count in counts.most_common(_MAX_NAMES))
    more = f" and {len(counts) - _MAX_NAMES} more" if len(counts) > _MAX_NAMES else ""
    return named + more + _in_tasks(failures)


def _in_tasks(failures: Sequence[FailureSummary]) -> str:
    tasks = list(dict.fromkeys(plain(task) for each in failures for task in each.types))
    if not tasks:
        return ""
    noun = "task" if len(tasks) == 1 else "tasks"
    others = " and others" if len(tasks) > _MAX_NAMES else ""
    return f" in {noun} {', '.join(tasks[:_MAX_NAMES])}{others}"


def task_causes(failures: Sequence[FailureSummary]) -> set[tuple[str, str]]:
    """Return each pair of a task and a cause of its failures."""
    return {(task, each.cause) for each in failures for task in each.types}
