"""The problems of periodic jobs, for `outbox.operations.problems`. Queries no server."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from outbox.doctor import Finding, warning
from outbox.operations.failures import describe_pause
from outbox.operations.models import Overview, Thresholds
from outbox.operations.states import delays
from outbox.text.counts import format_count

_REMEDIES: Final = {
    "blocked": "The next run waits until the last one has finished. Fix that job's failure, or cancel it.",
    "overdue": "Check that a worker is running and is not occupied by a long job.",
}


def schedule_problems(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    """Report each consumer's blocked and overdue schedules, unless its pause or absence is reported."""
    absent = {delay.backlog.consumer for delay in delays(found.status, thresholds) if delay.cause == "absent"}
    for consumer in found.status.consumers:
        if describe_pause(consumer) or consumer.name in absent:
            continue
        for state, remedy in _REMEDIES.items():
            if types := [each.type for each in consumer.schedules if each.state == state]:
                what = f"consumer {consumer.name} has {format_count(len(types), f'{state} schedule')}"
                yield warning(f"schedule-{state}", f"{what}: {', '.join(types)}", remedy).about(consumer.name)
