"""Pages for browsing queues and for viewing and cancelling jobs, built on `consumer.jobs`."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from itertools import islice
from typing import Final

from flask import Blueprint, abort, render_template, request
from flask.typing import ResponseReturnValue

from consumer.dashboard.looks import Seen
from consumer.ledger import Operations
from consumer.operations.jobs import FINISHED, OPEN, JobAdmin, JobDetails, cancel, foreseen, opened, status_of
from consumer.operations.views import ended, fields_shown, pairs_of, summary
from outbox.errors import SettingsError
from outbox.operations import QueueStatus
from outbox.settings import DashboardSettings

#: Jobs per page.
_SHOWN: Final = 100


def pages(settings: DashboardSettings, schema: str, queues: Callable[[], Seen[list[QueueStatus]]]) -> Blueprint:
    """Create the blueprint for ``/jobs``."""
    found = Blueprint("jobs", __name__, url_prefix="/jobs")

    def known(desk: JobAdmin, queue: str, id: uuid.UUID) -> tuple[JobDetails, str | None]:
        """Return the job and the consumer whose ledger would record its cancellation."""
        if queue not in desk.owners:
            abort(404)
        owners = sorted(desk.owners[queue])
        try:
            (job,) = desk.all_known([str(id)], owners, [queue])
        except SettingsError:
            abort(404)
        return job, next(iter(job.outcomes), owners[0] if owners else None)

    @found.get("/")
    def overview() -> ResponseReturnValue:
        return render_template("queues.html", seen=queues())

    @found.get("/<queue>/")
    def of_queue(queue: str) -> ResponseReturnValue:
        status = request.args.get("status", OPEN[0])
        if status not in OPEN + FINISHED:
            abort(404)
        with opened(settings, schema) as desk:
            if queue not in desk.owners:
                abort(404)
            some = list(islice(desk.jobs(queue, status), _SHOWN + 1))
        return render_template(
            "jobs.html",
            queue=queue,
            status=status,
            statuses=OPEN + FINISHED,
            jobs=list(map(summary, some[:_SHOWN])),
            more=len(some) > _SHOWN,
        )

    @found.get("/<queue>/<uuid:id>")
    def job(queue: str, id: uuid.UUID) -> ResponseReturnValue:
        payload = "payload" in request.args
        with opened(settings, schema) as desk:
            one, consumer = known(desk, queue, id)
            away = desk.away
        raw = next((parts for _, _, parts in one.waiting + one.dead), None)
        pairs = pairs_of(raw) if raw else one.state.fields.items() if one.state else ()
        return render_template(
            "job.html", queue=queue, job=one, status=status_of(one), consumer=consumer, away=away, payload=payload,
            fields=fields_shown(pairs, payload),
        )  # fmt: skip

    @found.get("/<queue>/<uuid:id>/cancel")
    def confirm(queue: str, id: uuid.UUID) -> ResponseReturnValue:
        """Preview the cancellation."""
        if settings.dashboard_read_only:
            abort(403, "This dashboard is read-only.")
        with opened(settings, schema) as desk:
            one, consumer = known(desk, queue, id)
        end = foreseen(one, consumer) if consumer else None
        says = ended(end, one, consumer, True) if end and consumer else "has no consumer yet in whose ledger to say so"
        return render_template("cancel.html", queue=queue, job=one, says=says, end=end)

    @found.post("/<queue>/<uuid:id>/cancel")
    def act(queue: str, id: uuid.UUID) -> ResponseReturnValue:
        with opened(settings, schema) as desk:
            one, consumer = known(desk, queue, id)
            if consumer is None:
                abort(404)
            end = cancel(desk.connection, Operations(consumer, schema), desk.lists, queue, id)
        says = ended(end, one, consumer, False)
        return render_template("cancel.html", queue=queue, job=one, says=says, end=end, done=True)

    return found
