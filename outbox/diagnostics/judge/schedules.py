"""The problems of periodic jobs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from outbox.diagnostics.findings import Finding, error, warning
from outbox.diagnostics.judge.failures import describe_pause
from outbox.diagnostics.judge.states import consumer_states
from outbox.diagnostics.models import Overview, Thresholds
from outbox.text.counts import format_count
from outbox.text.formatting import format_duration
from outbox.transport.reports import ConsumerStatus, ScheduleSummary

#: How long a run may wait behind other jobs of running workers before that is an error. Nightly jobs often queue.
_BUSY_SECONDS = 3600


def schedule_problems(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    """Report each consumer's overdue and blocked schedules, unless its pause is reported."""
    absent = {each.name for each in consumer_states(found.status, thresholds) if each.state == "absent"}
    for consumer in found.status.consumers:
        if describe_pause(consumer):
            continue
        is_absent = consumer.name in absent
        overdue = [each for each in consumer.schedules if _is_overdue(each, thresholds, is_absent)]
        blocked = [each for each in consumer.schedules if each.state == "blocked" and each not in overdue]
        if overdue:
            yield _overdue_problem(consumer, overdue, is_absent)
        if blocked:
            remedy = "The next run waits until the last one has finished. If that job fails, fix or cancel it."
            yield warning("schedule-blocked", _describe(consumer, blocked, "blocked"), remedy).about(consumer.name)


def _is_overdue(schedule: ScheduleSummary, thresholds: Thresholds, is_absent: bool) -> bool:
    if schedule.state == "due" and not is_absent:  # a running worker needs up to a minute to mark a removed schedule
        return False
    return schedule.overdue_seconds > thresholds.max_age_seconds


def _overdue_problem(consumer: ConsumerStatus, overdue: Sequence[ScheduleSummary], is_absent: bool) -> Finding:
    seconds = max(each.overdue_seconds for each in overdue)
    what = f"{_describe(consumer, overdue, 'overdue')}, waiting for {format_duration(seconds)}"
    if is_absent:
        remedy = (
            "No worker is running. Start one. If the consumer is decommissioned, pause it, and run "
            f"`consumer forget {consumer.name}` once it has been stopped for an hour."
        )
        return error("schedule-overdue", what, remedy).about(consumer.name)
    remedy = "Its workers are busy or stalled. Check their logs, and raise --concurrency if long jobs occupy them."
    report = error if seconds > _BUSY_SECONDS else warning
    return report("schedule-overdue", what, remedy).about(consumer.name)


def _describe(consumer: ConsumerStatus, schedules: Sequence[ScheduleSummary], state: str) -> str:
    types = ", ".join(each.type for each in schedules)
    return f"consumer {consumer.name} has {format_count(len(schedules), f'{state} schedule')}: {types}"
