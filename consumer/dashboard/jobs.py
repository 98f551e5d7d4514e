"""Pages for browsing queues by task, and for viewing and cancelling jobs."""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final, NoReturn

import psycopg
from flask import Blueprint, abort, flash, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue
from werkzeug.exceptions import HTTPException

from consumer.dashboard import actions, paging, summary
from consumer.dashboard.cache import CachedQuery
from consumer.dashboard.database import ConsumerDatabases, ConsumerElsewhere
from consumer.dashboard.formatting import position
from consumer.dashboard.idle import Idle, IdleConsumers
from consumer.dashboard.security import require_write_access
from consumer.ledger import Operations
from consumer.ledger.operator.inspection import schedules
from consumer.operations.jobs import FINISHED, OPEN, JobAdmin, JobDetails, cancel, open_job_admin, status_of
from consumer.operations.jobs.by_task import (
    CANCELLABLE,
    JobFilter,
    QueueContents,
    SelectedJobs,
    cancel_selected,
    position_types,
    select,
)
from consumer.operations.jobs.lookup import STORED
from consumer.operations.views import describe_cancellations, job_fields
from outbox import clock
from outbox.diagnostics.rates import StatusSnapshot
from outbox.envelope import QUEUE_PREFIX
from outbox.errors import OutboxError, SettingsError
from outbox.store import Store
from outbox.text.formatting import one_line

#: Jobs per page, and tasks in a queue's table of counts.
_PAGE_SIZE, _TASKS = 50, 15
#: Time limit for a cancellation, after which the remaining jobs need another confirmation.
_ACTION_SECONDS: Final = 10.0
#: The most jobs with which a queue is searched and its page refreshes itself. Both read the type of every job.
_LIVE_JOBS: Final = 25_000


def create_blueprint(
    databases: ConsumerDatabases, snapshot: CachedQuery[StatusSnapshot], idle_consumers: IdleConsumers
) -> Blueprint:
    """Create the blueprint for ``/jobs``."""
    blueprint = Blueprint("jobs", __name__, url_prefix="/jobs")

    @blueprint.get("/")
    def overview() -> ResponseReturnValue:
        result = snapshot.get()
        queues = summary.queues(result.value.found.status) if result.value else []
        return render_template("queues.html", result=result, queues=queues, states=summary.states(result.value))

    @blueprint.get("/<queue>/")
    def list_jobs(queue: str) -> ResponseReturnValue:
        status, task = request.args.get("status"), request.args.get("type") or None
        if status not in (None, *OPEN, *FINISHED):
            abort(404)
        with _open_queue(databases, queue, needs_consumer=status in STORED) as (admin, has_ledger):
            contents = QueueContents(admin, queue)
            counts = {each: contents.counts(each) for each in _known_statuses(admin, has_ledger)}
            totals = {each: by_task[task] if task else by_task.total() for each, by_task in counts.items()}
            status = status or _default_status(totals)
            jobs, last = contents.page(status, task, paging.cursor("after", *position_types(status)), _PAGE_SIZE)
            idle = _find_idle(idle_consumers, admin, queue) if has_ledger else None
        return render_template(
            "jobs.html",
            queue=queue,
            status=status,
            task=task,
            statuses=OPEN + FINISHED,
            counts=counts,
            totals=totals,
            tasks=_largest_first(counts),
            max_tasks=_TASKS,
            is_live=sum(by_task.total() for by_task in counts.values()) <= _LIVE_JOBS,
            cancellable=CANCELLABLE if has_ledger and not admin.redis_error else (),
            page=paging.linked_page(jobs, "after", last, status=status),
            idle=idle,
            redis_error=admin.redis_error,
        )

    @blueprint.get("/<queue>/<uuid:id>")
    def job(queue: str, id: uuid.UUID) -> ResponseReturnValue:
        payload = "payload" in request.args
        with _open_queue(databases, queue, needs_consumer=False) as (admin, has_ledger):
            details = _find_job(admin, queue, id)
            task = details.type or _scheduled_task(admin, id)
            idle = _find_idle(idle_consumers, admin, queue) if has_ledger else None
        return render_template(
            "job.html",
            task=task,
            queue=queue,
            job=details,
            key=dict(job_fields(details)).get(b"subject", b"").decode(errors="replace"),
            status=status_of(details),
            can_cancel=has_ledger and status_of(details) in CANCELLABLE,
            consumer=next(iter(details.outcomes), min(admin.owners[queue], default=None)),
            redis_error=admin.redis_error,
            payload=payload,
            idle=idle,
        )

    @blueprint.get("/<queue>/<uuid:id>/cancel")
    def confirm(queue: str, id: uuid.UUID) -> ResponseReturnValue:
        require_write_access()
        with _open_for_cancellation(databases, queue) as admin:
            details = _find_job(admin, queue, id)
        status = status_of(details)
        counts = Counter([(details.type, status)] if status in CANCELLABLE else [])
        return render_template("cancel.html", queue=queue, counts=counts, search={}, ids=(), job_id=id)

    @blueprint.post("/<queue>/<uuid:id>/cancel")
    def cancel_job(queue: str, id: uuid.UUID) -> ResponseReturnValue:
        with _open_for_cancellation(databases, queue) as admin:
            details = _find_job(admin, queue, id)
            consumer = next(iter(details.outcomes), admin.ledger_name(queue))
            result = cancel(admin.connection, Operations(consumer, admin.schema), admin.lists, queue, id)
        if status_of(details) == "cancelled":
            actions.report_earlier(1, "job", "been cancelled")
        else:
            _report(Counter([result.status]))
        return actions.go_back(url_for(".list_jobs", queue=queue))

    @blueprint.get("/<queue>/cancel")
    def confirm_many(queue: str) -> ResponseReturnValue:
        """Count the selected jobs. The form excludes jobs that are added later."""
        require_write_access()
        with _open_for_cancellation(databases, queue) as admin:
            wanted = _filter()
            added_by_ms = wanted.added_by_ms or admin.lists.bulk.now_ms(queue)
            selected, recorded_by = _select(databases, admin, queue, replace(wanted, added_by_ms=added_by_ms))
        search = _search() | {"added_by": added_by_ms, "through": selected.through, "recorded_by": recorded_by}
        if selected.warning:
            flash(selected.warning, "warning")
        return render_template("cancel.html", queue=queue, counts=selected.counts, search=search, ids=wanted.ids)

    @blueprint.post("/<queue>/cancel")
    def cancel_many(queue: str) -> ResponseReturnValue:
        wanted, results = _filter(), Counter[str]()
        if None in (wanted.added_by_ms, wanted.through, wanted.recorded_by):
            actions.refuse_unbound()
        with _open_for_cancellation(databases, queue) as admin:
            selected, _ = _select(databases, admin, queue, wanted)
            actions.confirm_again_if_more(len(selected), _confirmation_url(queue))
            deadline = clock.monotonic() + _ACTION_SECONDS
            for batch in cancel_selected(admin, selected):
                results += batch
                if clock.monotonic() > deadline:
                    break
        _report(results)
        actions.report_earlier(actions.shown_count() - len(selected), "job", "been cancelled, or had left this list")
        if results.total() < len(selected):
            flash("The time limit was reached. Confirm again to cancel the rest.", "warning")
            return redirect(_confirmation_url(queue), 303)
        if selected.warning:
            flash(selected.warning, "warning")
        return actions.go_back(url_for(".list_jobs", queue=queue, **_search()))

    return blueprint


def find_tasks(
    databases: ConsumerDatabases, sizes: Mapping[str, int], text: str
) -> tuple[list[tuple[str, str]], list[str]]:
    """Return each task and queue with jobs whose type contains `text`, and the errors. Reads every job's type."""
    found = set[tuple[str, str]]()
    errors = []
    for queue, size in sorted(sizes.items()):
        if size > _LIVE_JOBS:
            errors.append(f"Queue {queue} has too many jobs to search. Its page lists its tasks.")
            continue
        try:
            with _open_queue(databases, queue, needs_consumer=False) as (admin, has_ledger):
                for status in _known_statuses(admin, has_ledger):
                    found.update((task, queue) for task in QueueContents(admin, queue).counts(status))
        except (psycopg.Error, OutboxError, HTTPException) as error:
            errors.append(f"Cannot search queue {queue}: {one_line(error)}")
    return sorted(each for each in found if text.casefold() in each[0].casefold()), errors


def _known_statuses(admin: JobAdmin, has_ledger: bool) -> list[str]:
    return [each for each in OPEN + FINISHED if (has_ledger if each in STORED else not admin.redis_error)]


@contextmanager
def _open_queue(databases: ConsumerDatabases, queue: str, *, needs_consumer: bool) -> Iterator[tuple[JobAdmin, bool]]:
    """Open the database of a queue's consumer, or else the outbox's, and tell whether it has the queue's ledger.

    Args:
        needs_consumer: Refuse a queue whose consumer is in another database. Redis alone lacks its waiting and failed
            jobs, and only its own ledger can record a cancellation.
    """
    try:
        database, elsewhere = databases.locate(QUEUE_PREFIX + queue), False
    except ConsumerElsewhere:
        if databases.default.names.cached is None:
            raise
        database, elsewhere = databases.default, True
    with open_job_admin(database.settings, database.schema) as admin:
        if not admin.has_queue(queue):
            _not_found(admin)
        has_ledger = not (elsewhere and admin.owners[queue])
        if needs_consumer and not has_ledger:
            raise ConsumerElsewhere(min(admin.owners[queue]))
        yield admin, has_ledger


@contextmanager
def _open_for_cancellation(databases: ConsumerDatabases, queue: str) -> Iterator[JobAdmin]:
    with _open_queue(databases, queue, needs_consumer=True) as (admin, _):
        admin.check_outbox(admin.ledger_name(queue))
        yield admin


def _select(databases: ConsumerDatabases, admin: JobAdmin, queue: str, wanted: JobFilter) -> tuple[SelectedJobs, int]:
    """Select with the dashboard's outbox. Also return the bound on its jobs, by default now, in Unix microseconds."""
    store = Store(databases.default.settings.schema_name)
    with databases.default.connect() as connection:
        recorded_by = wanted.recorded_by or store.events.now(connection)
        selected = select(admin, queue, replace(wanted, recorded_by=recorded_by), (connection, store))
    return selected, round(recorded_by.timestamp() * 1e6)


def _confirmation_url(queue: str) -> str:
    """Return the URL that confirms the posted selection again, within the same bounds."""
    names = ("status", "type", "id", "added_by", "through", "recorded_by", "back")
    query: dict[str, Any] = {name: request.form.getlist(name) for name in names}
    return url_for(".confirm_many", queue=queue, **query)


def _find_idle(idle_consumers: IdleConsumers, admin: JobAdmin, queue: str) -> Idle | None:
    """Return why a consumer of the queue runs nothing, unless another one can run its jobs."""
    found = [idle_consumers.find(admin.connection, admin.schema, name) for name in sorted(admin.owners[queue])]
    return found[0] if found and all(found) else None


def _find_job(admin: JobAdmin, queue: str, id: uuid.UUID) -> JobDetails:
    (job,) = admin.find_jobs([str(id)], sorted(admin.owners[queue]), [queue], unseen=True)
    return job or _not_found(admin)


def _not_found(admin: JobAdmin) -> NoReturn:
    """Abort with 404, unless Redis, which may have the item, is unavailable."""
    if admin.redis_error:
        raise admin.redis_error
    abort(404)


def _scheduled_task(admin: JobAdmin, id: uuid.UUID) -> str | None:
    """Return the type of the schedule whose last job this is. Only the ledger knows a completed periodic job."""
    by_consumer = schedules(admin.connection, admin.schema) or {}
    return next((each.type for found in by_consumer.values() for each in found if each.last_job_id == str(id)), None)


def _default_status(totals: dict[str, int]) -> str:
    """Return the first status that has jobs. A backlog comes first, because there are always few running jobs."""
    statuses = [each for each in ("ready", "waiting", "failed", *OPEN, *FINISHED) if each in totals] or ["ready"]
    return next((each for each in statuses if totals.get(each)), statuses[0])


def _largest_first(counts: dict[str, Counter[str]]) -> list[str]:
    """Return the tasks, those with the most unfinished jobs first."""
    unfinished = sum((by_task for status, by_task in counts.items() if status in OPEN), Counter[str]())
    return sorted(set().union(*counts.values()), key=lambda task: (-unfinished[task], task))


def _search() -> dict[str, Any]:
    """Return the request's non-empty list filters."""
    return {name: value for name in ("status", "type") if (value := request.values.get(name))}


def _filter() -> JobFilter:
    """Select the checked jobs, whatever their status is by now, or else all that match the list's filters."""
    search, ids = _search(), frozenset(request.values.getlist("id"))
    if "selected" in request.values and not ids:
        raise SettingsError("No job is selected. Go back, and select the jobs to cancel.")
    statuses = [search["status"]] if "status" in search and not ids else CANCELLABLE
    microseconds = position("recorded_by")
    recorded_by = None if microseconds is None else datetime.fromtimestamp(microseconds / 1e6, UTC)
    return JobFilter(statuses, search.get("type"), ids, position("added_by"), position("through"), recorded_by)


def _report(results: Counter[str]) -> None:
    if results:
        flash(describe_cancellations(results) + ".", "ok" if results["cancelled"] == results.total() else "warning")
