"""The reason why **Run now** has added no run.

The button stays while a run is unfinished, so that it does not vanish from under the pointer at each tick.
"""

from __future__ import annotations

import uuid
from datetime import datetime
from typing import Final

from outbox.transport.reports import ScheduleSummary

#: By `ScheduleSummary.last_outcome`.
_UNFINISHED: Final = {"waiting": "is waiting", "running": "is running", "retrying": "is being retried"}
_FINISHED: Final = {"completed": "has completed", "failed": "has failed", "cancelled": "was cancelled"}


def explain_refusal(schedule: ScheduleSummary | None, previous: uuid.UUID | None, next_run: datetime | None) -> str:
    """Return the message for a request that `Schedules.run_now` has refused.

    Args:
        schedule: Its state after the refusal.
        previous, next_run: The last job and the next tick that the page showed.
    """
    if schedule is None or schedule.queue is None:
        return "No run was added, because the schedule has been removed."
    refusal = f"No run of {schedule.type} was added, because"
    outcome = schedule.last_outcome or ""
    if schedule.last_job_id != (str(previous) if previous else None):
        state = (_UNFINISHED | _FINISHED).get(outcome, "has ended")
        if next_run and datetime.fromisoformat(schedule.next_run) > next_run:
            return f"{refusal} its schedule has created one since the page was shown. The last run {state}."
        return f"A run of {schedule.type} had already been added. It {state}."
    if outcome == "retrying":
        return (
            f"{refusal} the last run has failed and is being retried, and runs never overlap. "
            "To run it without waiting, choose Retry now under Waiting jobs."
        )
    if outcome in _UNFINISHED:
        return f"{refusal} the last run {_UNFINISHED[outcome]}, and runs never overlap."
    return f"{refusal} a run was just ending or about to begin. Try again."
