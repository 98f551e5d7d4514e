"""Pages for browsing queues and for viewing and cancelling jobs, built on `consumer.jobs`."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Final

from flask import Blueprint, abort, render_template, request
from flask.typing import ResponseReturnValue

from consumer.dashboard.cache import CachedResult
from consumer.dashboard.database import ConsumerDatabases, ConsumerElsewhere
from consumer.dashboard.security import require_write_access
from consumer.ledger import Operations
from consumer.operations.jobs import (
    FINISHED,
    OPEN,
    JobAdmin,
    JobDetails,
    cancel,
    open_job_admin,
    predict_cancellation,
    status_of,
)
from consumer.operations.views import describe_cancellation, field_pairs, field_records, job_summary
from outbox.envelope import QUEUE_PREFIX
from outbox.errors import SettingsError
from outbox.operations import QueueStatus

#: Jobs per page.
_PAGE_SIZE: Final = 100


def create_blueprint(databases: ConsumerDatabases, queues: Callable[[], CachedResult[list[QueueStatus]]]) -> Blueprint:
    """Create the blueprint for ``/jobs``."""
    blueprint = Blueprint("jobs", __name__, url_prefix="/jobs")

    @contextmanager
    def open_queue(queue: str, *, needs_consumer: bool) -> Iterator[JobAdmin]:
        """Open the database of a queue's consumer, or else the outbox's.

        Args:
            needs_consumer: Refuse a queue whose consumer is in another database. Redis alone lacks its retries and
                dead letters, and only its own ledger can record a cancellation.
        """
        try:
            database, elsewhere = databases.locate(QUEUE_PREFIX + queue), False
        except ConsumerElsewhere:
            if databases.default.names.cached is None:
                raise
            database, elsewhere = databases.default, True
        with open_job_admin(database.settings, database.schema) as admin:
            if queue not in admin.owners:
                abort(404)
            if needs_consumer and elsewhere and admin.owners[queue]:
                raise ConsumerElsewhere(min(admin.owners[queue]))
            yield admin

    def find_job(admin: JobAdmin, queue: str, id: uuid.UUID) -> tuple[JobDetails, str | None]:
        """Return the job and the consumer whose ledger would record its cancellation."""
        owners = sorted(admin.owners[queue])
        try:
            (job,) = admin.find_jobs([str(id)], owners, [queue])
        except SettingsError:
            abort(404)
        return job, next(iter(job.outcomes), owners[0] if owners else None)

    @blueprint.get("/")
    def overview() -> ResponseReturnValue:
        return render_template("queues.html", result=queues())

    @blueprint.get("/<queue>/")
    def list_jobs(queue: str) -> ResponseReturnValue:
        status = request.args.get("status", OPEN[0])
        if status not in OPEN + FINISHED:
            abort(404)
        with open_queue(queue, needs_consumer=status in ("waiting", "failed")) as admin:
            jobs = list(islice(admin.jobs(queue, status), _PAGE_SIZE + 1))
        return render_template(
            "jobs.html",
            queue=queue,
            status=status,
            statuses=OPEN + FINISHED,
            jobs=list(map(job_summary, jobs[:_PAGE_SIZE])),
            has_more=len(jobs) > _PAGE_SIZE,
        )

    @blueprint.get("/<queue>/<uuid:id>")
    def job(queue: str, id: uuid.UUID) -> ResponseReturnValue:
        payload = "payload" in request.args
        with open_queue(queue, needs_consumer=False) as admin:
            details, consumer = find_job(admin, queue, id)
            redis_error = admin.redis_error
        raw = next((parts for _, _, parts in details.waiting + details.dead), None)
        pairs = field_pairs(raw) if raw else details.state.fields.items() if details.state else ()
        return render_template(
            "job.html",
            queue=queue,
            job=details,
            status=status_of(details),
            consumer=consumer,
            redis_error=redis_error,
            payload=payload,
            fields=field_records(pairs, payload),
        )

    @blueprint.get("/<queue>/<uuid:id>/cancel")
    def confirm(queue: str, id: uuid.UUID) -> ResponseReturnValue:
        """Preview the cancellation."""
        require_write_access()
        with open_queue(queue, needs_consumer=True) as admin:
            details, consumer = find_job(admin, queue, id)
        outcome = predict_cancellation(details, consumer) if consumer else None
        message = (
            describe_cancellation(outcome, details, consumer, True)
            if outcome and consumer
            else "has no consumer yet, so no ledger can record its cancellation"
        )
        return render_template("cancel.html", queue=queue, job=details, message=message, outcome=outcome)

    @blueprint.post("/<queue>/<uuid:id>/cancel")
    def cancel_job(queue: str, id: uuid.UUID) -> ResponseReturnValue:
        with open_queue(queue, needs_consumer=True) as admin:
            details, consumer = find_job(admin, queue, id)
            if consumer is None:
                abort(404)
            outcome = cancel(admin.connection, Operations(consumer, admin.schema), admin.lists, queue, id)
        message = describe_cancellation(outcome, details, consumer, False)
        return render_template("cancel.html", queue=queue, job=details, message=message, outcome=outcome, done=True)

    return blueprint
