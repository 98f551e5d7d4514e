"""The list of consumers and the page of each, which pause and resume them and run their schedules."""

from __future__ import annotations

import uuid
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Final

import psycopg
from flask import Blueprint, flash, render_template, request, url_for
from flask.typing import ResponseReturnValue

from consumer.dashboard import actions, paging, summary
from consumer.dashboard.cache import CachedQuery
from consumer.dashboard.charts import bar_chart
from consumer.dashboard.database import QUERY_TIMEOUT_SECONDS, ConsumerDatabases, ConsumerElsewhere, read_timeout
from consumer.dashboard.formatting import posted_time
from consumer.dashboard.idle import Idle, IdleConsumers, report_idle
from consumer.dashboard.payloads import redact
from consumer.dashboard.refused_runs import explain_refusal
from consumer.dashboard.security import acting_user
from consumer.ledger import Connection, Operations, Selection
from consumer.ledger.operator.activity import Activity, PeriodCounts
from consumer.ledger.operator.inspection import schedules
from consumer.ledger.operator.selection import ErrorGroup
from consumer.ledger.pauses import list_pauses
from consumer.ledger.schedules import SCHEDULED, Schedules
from consumer.operations.pauses import MAX_REASON_LENGTH, set_paused
from outbox.diagnostics.judge.consumer_problems import reuse_problems
from outbox.diagnostics.judge.copies import copy_problems
from outbox.diagnostics.rates import StatusSnapshot
from outbox.doctor import Finding
from outbox.envelope import is_queue
from outbox.errors import OutboxError
from outbox.text.formatting import one_line
from outbox.transport import queue_of
from outbox.transport.reports import ConsumerStatus, Pause, ScheduleSummary
from outbox.transport.workers import RECENT_MINUTES, WorkerReport, sum_by_type

#: The most rows of each list on a consumer's page. One more is read, to detect a next page.
_ROWS: Final = 20
#: The page does not wait longer for its charts. Its next refresh adds them.
_CHART_WAIT_SECONDS: Final = 0.5
_CHART_MAX_AGE_SECONDS: Final = 30.0


@dataclass(frozen=True, slots=True)
class Details:
    """What a consumer's own database says about it. `waiting` and `groups` omit the events behind a blocked key."""

    read_at: datetime
    idle: Idle | None
    groups: list[ErrorGroup]
    waiting: paging.Page
    blocked: paging.Page
    schedules: list[ScheduleSummary]


def create_blueprint(
    databases: ConsumerDatabases,
    snapshot: CachedQuery[StatusSnapshot],
    worker_reports: CachedQuery[list[WorkerReport]],
    idle_consumers: IdleConsumers,
) -> Blueprint:
    """Create the blueprint for ``/consumers``."""
    blueprint = Blueprint("consumers", __name__, url_prefix="/consumers")
    activity: dict[tuple[str, bool], CachedQuery[PeriodCounts]] = {}

    @blueprint.get("/")
    def overview() -> ResponseReturnValue:
        pauses, errors = databases.query_by_consumer(_read_pauses)
        status = snapshot.get()
        states = summary.states(status.value)
        return render_template(
            "consumers.html",
            names=sorted({*pauses, *states}),
            states=states,
            pauses=pauses,
            status=status,
            errors=errors,
        )

    @blueprint.get("/<name>/")
    def consumer(name: str) -> ResponseReturnValue:
        status = snapshot.get()
        state, details, counts, errors = summary.states(status.value).get(name), None, None, []
        by_minute = request.args.get("chart") == "hour"
        try:
            details = _read_details(databases, idle_consumers, name)
        except (psycopg.Error, OutboxError) as error:
            if state is None and isinstance(error, ConsumerElsewhere):
                raise
            errors.append(one_line(error))
        else:
            query = CachedQuery(partial(_count_events, databases, name, by_minute), _CHART_MAX_AGE_SECONDS)
            counts = activity.setdefault((name, by_minute), query).get(_CHART_WAIT_SECONDS)
        known = redact(_consumer_status(status.value, name))  # a copy's problem can quote an error
        workers = worker_reports.get()
        reported = [worker.handlers for worker in workers.value or () if worker.consumer == name]
        return render_template(
            "consumer.html",
            name=name,
            status=status,
            state=state,
            queues=[queue_of(topic) for topic in known.topics if is_queue(topic)],
            reuses=_reuses(known),
            copies=known.copies,
            copy_problems=copy_problems(known),
            rate=_rate(status.value, name),
            workers=workers,
            handlers=sum_by_type(totals for handlers in reported for totals in handlers),
            recent_minutes=RECENT_MINUTES,
            details=details,
            counts=counts,
            by_minute=by_minute,
            errors=errors,
            limit=_ROWS,
            max_reason_length=MAX_REASON_LENGTH,
            bar_chart=bar_chart,
        )

    @blueprint.post("/pause")
    def pause() -> ResponseReturnValue:
        name, reason = request.form.get("name", ""), request.form.get("reason")
        with databases.open(name) as (connection, operations):
            is_changed = set_paused(connection, operations, paused=True, by=acting_user(), reason=reason)
        if is_changed:
            flash(f"Paused consumer {name}.")
        else:
            flash(f"Consumer {name} had already been paused.", "warning")
        return actions.go_back(url_for(".overview"))

    @blueprint.post("/resume")
    def resume() -> ResponseReturnValue:
        """End the pause that the page showed. A later one has another reason, which the user has not seen."""
        name = request.form.get("name", "")
        paused_at = posted_time("paused_at") or actions.refuse_unbound()
        with databases.open(name) as (connection, operations):
            is_changed = set_paused(connection, operations, paused=False, paused_at=paused_at)
            idle = idle_consumers.find(connection, operations.schema, name)
        if is_changed:
            flash(f"Resumed consumer {name}.")
        else:
            flash(f"Consumer {name} had already been resumed.", "warning")
        report_idle(idle)
        return actions.go_back(url_for(".overview"))

    @blueprint.post("/<name>/run")
    def run_schedule(name: str) -> ResponseReturnValue:
        """Add a run. The form names the last job, so that submitting it again adds none."""
        type, previous = request.form.get("type", ""), request.form.get("previous", type=uuid.UUID)
        with databases.open(name) as (connection, operations):
            queries = Schedules(name, operations.schema)
            now, stored = queries.load(connection)
            if type in stored and queries.run_now(connection, type, now, previous):
                flash(f"Added a run of {type}.")
                report_idle(idle_consumers.find(connection, operations.schema, name))
            else:
                schedule = next((each for each in _read_schedules(connection, operations) if each.type == type), None)
                flash(explain_refusal(schedule, previous, posted_time("next_run")), "warning")
        return actions.go_back(url_for(".consumer", name=name))

    return blueprint


def _consumer_status(snapshot: StatusSnapshot | None, name: str) -> ConsumerStatus:
    consumers = snapshot.found.status.consumers if snapshot else ()
    return next((each for each in consumers if each.name == name), ConsumerStatus(name, []))


def _reuses(consumer: ConsumerStatus) -> list[tuple[Finding, list[str]]]:
    """Return the problems about reused versions, with their keys. These leave no waiting event or dead letter."""
    keys = [reuse.keys for reuse in consumer.reused_versions]
    return list(zip(reuse_problems(consumer), keys, strict=True))


def _rate(snapshot: StatusSnapshot | None, name: str) -> float | None:
    """Return the events that a consumer acknowledges per second, or None if that is unknown."""
    if snapshot is None or snapshot.rates is None:
        return None
    return snapshot.rates.applied_by(name)


def _read_pauses(connection: Connection, schema: str) -> dict[str, Pause | None]:
    """Return the pause, or None, of each consumer that is registered or paused."""
    return {**dict.fromkeys(Operations("", schema).registered_consumers(connection)), **list_pauses(connection, schema)}


def _read_details(databases: ConsumerDatabases, idle_consumers: IdleConsumers, name: str) -> Details:
    (after,) = paging.cursor("after", int) or (0,)
    with databases.open(name) as (connection, operations), read_timeout(connection, QUERY_TIMEOUT_SECONDS):
        read_at = operations.now(connection)
        with connection.transaction():
            waiting = list(operations.waiting(connection, Selection(blocked=False, after=after, limit=_ROWS + 1)))
        blocked = operations.blocked_keys(connection, _ROWS + 1, paging.cursor("blocked_after", int, str, str))
        groups = operations.error_groups(connection, Selection(blocked=False), waiting=True)
        return Details(
            read_at,
            idle_consumers.find(connection, operations.schema, name),
            [group for group in groups if group.error != SCHEDULED],  # these jobs have not failed
            paging.query_page(waiting, "after", _ROWS, lambda row: (row.number,)),
            paging.query_page(blocked, "blocked_after", _ROWS, lambda key: (key.behind, key.topic, key.key)),
            _read_schedules(connection, operations),
        )


def _read_schedules(connection: Connection, operations: Operations) -> list[ScheduleSummary]:
    return (schedules(connection, operations.schema) or {}).get(operations.consumer, [])


def _count_events(databases: ConsumerDatabases, name: str, by_minute: bool) -> PeriodCounts:
    # A ledger that is not cached takes a disk read per sampled page.
    with databases.open(name) as (connection, operations), read_timeout(connection, 6 * QUERY_TIMEOUT_SECONDS):
        activity = Activity(name, operations.schema)
        return activity.last_hour(connection) if by_minute else activity.last_day(connection)
