"""Refuse a schedule that may be another one under a new name.

A schedule's progress and its jobs' IDs depend on its name. Under a second name, it would run each tick twice while old
and new workers overlap, and would lose the ticks that were missed in between.
"""

from __future__ import annotations

from consumer.handlers import Consumer
from consumer.ledger import Connection
from consumer.ledger.schedules import Schedules
from outbox.errors import SettingsError


def check_schedule_names(connection: Connection, consumer: Consumer, schema: str) -> None:
    """Call before the consumer is registered, which records its names and marks other schedules as removed.

    Raises:
        SettingsError: A schedule has its function's name, which the database has never seen, and the consumer lacks a
            live schedule of its queues that has the same rule.
    """
    unstated = [schedule for schedule in consumer.schedules if schedule.type not in consumer.stated_types]
    if not unstated:
        return
    known, live = Schedules(consumer.name, schema).names(connection, consumer.topics)
    own = {schedule.type for schedule in consumer.schedules}
    refusals = []
    for schedule in unstated:
        lacking = sorted(live.get(str(schedule.rule), set()) - own)
        if lacking and schedule.type not in known:
            names = " or ".join(map(repr, lacking))
            options = " or ".join(f"type={name!r}" for name in lacking)
            refusals.append(
                f"the new schedule {schedule.type!r} ({schedule.rule}) takes the place of {names}, so ticks could run "
                f"twice or never. If the function was renamed, pass {options} to periodic to continue the schedule. "
                f"If it is a new schedule, pass type={schedule.type!r}"
            )
    if refusals:
        raise SettingsError(f"consumer {consumer.name}: {'; '.join(refusals)}")
