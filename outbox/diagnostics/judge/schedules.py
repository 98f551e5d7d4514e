"""The problems of periodic jobs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from outbox.diagnostics.findings import Finding, error, warning
from outbox.diagnostics.judge.failures import describe_pause
from outbox.diagnostics.judge.states import consumer_states
from outbox.diagnostics.models import Overview, Thresholds
from outbox.text.counts import format_count
from outbox.text.formatting import format_duration
from outbox.transport.reports import BlockingRun, ConsumerStatus, ScheduleSummary
from outbox.transport.workers import WorkerReport

#: How long a run may wait behind other jobs of running workers before that is an error. Nightly jobs often queue.
_BUSY_SECONDS = 3600
#: How long a run may block its schedule before that is an error, unless its timeout is longer.
_BLOCKED_SECONDS = 3600
#: How long a run may delay a requeued one before that is a warning.
_BRIEF_SECONDS = 60
#: By the state of the blocking run. A running job cannot be cancelled, and a worker would start it again at once if
#: the consumer were not paused.
_BLOCKED_REMEDIES = {
    "running": "If it hangs, run `consumer pause {consumer}`, restart {worker}, and then run "
    "`consumer jobs cancel {consumer} {job_id}` and `consumer resume {consumer}`. To repeat the run instead of "
    "skipping it, omit the cancellation. Set timeout_seconds to the longest time that a run may take.",
    "retrying": "Fix the cause of its errors, or skip the run with `consumer jobs cancel {consumer} {job_id}`.",
    "postponed": "Its function raises RetryLater. Provide what it is waiting for, or skip the run with "
    "`consumer jobs cancel {consumer} {job_id}`.",
    "parked": "Start a worker that has its function, or skip the run with `consumer jobs cancel {consumer} {job_id}`.",
    "waiting": "It starts when a worker is free. Raise --concurrency if long jobs occupy the workers.",
}


def schedule_problems(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    """Report the schedules that are overdue, blocked or ahead of the clock, unless their consumer is paused."""
    absent = {each.name for each in consumer_states(found.status, thresholds) if each.state == "absent"}
    for consumer in found.status.consumers:
        if describe_pause(consumer):
            continue
        is_absent = consumer.name in absent
        overdue = [each for each in consumer.schedules if _is_overdue(each, thresholds, is_absent)]
        if overdue:
            yield _overdue_problem(consumer, overdue, is_absent)
        workers = [each for each in found.facts.redis.reports.workers if each.consumer == consumer.name]
        for schedule in consumer.schedules:
            if schedule.is_ahead:
                yield _ahead_problem(consumer.name, schedule)
            problem = _blocked_problem(consumer.name, schedule, workers)
            if problem and (problem.level == "error" or schedule not in overdue):
                yield problem.about(consumer.name)


def _is_overdue(schedule: ScheduleSummary, thresholds: Thresholds, is_absent: bool) -> bool:
    if schedule.state == "due" and not is_absent:  # a running worker needs up to a minute to mark a removed schedule
        return False
    return schedule.overdue_seconds > thresholds.max_age_seconds


def _overdue_problem(consumer: ConsumerStatus, overdue: Sequence[ScheduleSummary], is_absent: bool) -> Finding:
    seconds = max(each.overdue_seconds for each in overdue)
    count = format_count(len(overdue), "overdue schedule")
    types = ", ".join(each.type for each in overdue)
    what = f"consumer {consumer.name} has {count}: {types}, waiting for {format_duration(seconds)}"
    if is_absent:
        remedy = (
            "No worker is running. Start one. If the consumer is decommissioned, pause it, and run "
            f"`consumer forget {consumer.name}` once it has been stopped for an hour."
        )
        return error("schedule-overdue", what, remedy).about(consumer.name)
    remedy = "Its workers are busy or stalled. Check their logs, and raise --concurrency if long jobs occupy them."
    report = error if seconds > _BUSY_SECONDS else warning
    return report("schedule-overdue", what, remedy).about(consumer.name)


def _ahead_problem(consumer: str, schedule: ScheduleSummary) -> Finding:
    what = (
        f"schedule {schedule.type} of consumer {consumer} leaves out its ticks until {schedule.next_run}, "
        "because the database's clock has been set back"
    )
    remedy = (
        "Check the database's clock. If it is right, wait, or add runs with the dashboard's Run now. To start again "
        "from the current time, give the schedule a new type; ticks that ran early then run a second time."
    )
    return error("schedule-ahead", what, remedy).about(consumer)


def _blocked_problem(consumer: str, schedule: ScheduleSummary, workers: Sequence[WorkerReport]) -> Finding | None:
    run = schedule.blocked_by
    if run is None or (schedule.state != "blocked" and run.seconds <= _BRIEF_SECONDS):
        return None
    worker, timeout_seconds = _find_call(run, workers)
    what = (
        f"schedule {schedule.type} of consumer {consumer} has been blocked for {format_duration(run.seconds)} "
        f"by job {run.job_id}, which is {run.state}"
    )
    remedy = _BLOCKED_REMEDIES[run.state].format(consumer=consumer, job_id=run.job_id, worker=worker)
    # A run that only waits for a worker becomes overdue instead.
    is_stuck = run.state != "waiting" and run.seconds > max(_BLOCKED_SECONDS, timeout_seconds)
    report = error if is_stuck else warning
    return report("schedule-blocked", what, remedy)


def _find_call(run: BlockingRun, workers: Sequence[WorkerReport]) -> tuple[str, float]:
    """Describe the worker that is running the job, and return the call's timeout in seconds, or 0 if none is known."""
    for worker in workers:
        for call in worker.calls:
            if str(call.id) == run.job_id:
                return f"the worker {worker.process}", call.timeout_seconds or 0.0
    return "the consumer's workers", 0.0
