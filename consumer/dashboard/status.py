"""The read-only pages: overview, topics, workers and doctor."""

from __future__ import annotations

from flask import Flask, Response, render_template, request
from flask.typing import ResponseReturnValue

from consumer.dashboard import event_types, problems, summary
from consumer.dashboard.database import ConsumerDatabases
from consumer.dashboard.formatting import sparkline_points
from consumer.dashboard.payloads import redact
from consumer.dashboard.security import is_read_only
from consumer.dashboard.sources import StatusCache
from outbox.diagnostics.judge.losses import repaired_losses
from outbox.diagnostics.models import Status
from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.text.formatting import plain

#: Maximum topics on the overview.
_OVERVIEW_TOPICS = 10


def register_status_pages(app: Flask, cache: StatusCache, databases: ConsumerDatabases) -> None:
    """Add the read-only pages to `app`."""

    @app.after_request
    def expire_after_action(response: Response) -> Response:
        if request.method == "POST" and not is_read_only():
            cache.snapshot.expire()
        return response

    @app.get("/")
    def overview() -> ResponseReturnValue:
        result = redact(cache.snapshot.get())  # a problem can quote an error
        findings = cache.findings.get(0)
        status = result.value.found.status if result.value else None
        topics = summary.topics(result.value.found) if result.value else []
        return render_template(
            "overview.html",
            result=result,
            errors=databases.errors(),
            stages=summary.stages(result.value) if result.value else [],
            topics=summary.most_delayed(topics, _OVERVIEW_TOPICS),
            omitted_topics=max(0, len(topics) - _OVERVIEW_TOPICS),
            states=summary.states(result.value),
            queues=summary.queues(status) if status else [],
            has_queues=status and any(is_queue(stream.stream) for stream in status.streams),
            problems=problems.merge(result.value, findings.value or [], read_only=is_read_only()),
            repaired_losses=repaired_losses(status.redis_losses) if status else [],
            findings=findings,
            remedy=problems.remedy,
            links=problems.links,
            sparkline=lambda name: sparkline_points(list(cache.history.series(name))),
        )

    @app.get("/topics")
    def topics() -> ResponseReturnValue:
        result, search = cache.snapshot.get(), request.args.get("search", "").strip()
        all_topics = summary.topics(result.value.found) if result.value else []
        matching = [
            topic for topic in all_topics if search in topic.name or any(search in group.name for group in topic.groups)
        ]
        return render_template(
            "topics.html",
            result=result,
            states=summary.states(result.value),
            search=search,
            total=len(all_topics),
            topics=matching,
            readers=event_types.readers,
            type_rows=event_types.type_rows,
        )

    @app.get("/workers")
    def workers() -> ResponseReturnValue:
        result = cache.workers.get()
        snapshot = cache.snapshot.get()
        status = snapshot.value.found.status if snapshot.value else None
        listed = result.value or []
        if status and not status.has_outbox:  # the other workers on this Redis belong to other services
            own = {each.name for each in status.consumers} | databases.names()
            listed = [worker for worker in listed if worker.consumer in own]
        paused = {name: state for name, state in summary.states(snapshot.value).items() if state.state == "paused"}
        return render_template(
            "workers.html", result=result, snapshot=snapshot, workers=listed, paused=paused, queue_prefix=QUEUE_PREFIX
        )

    @app.get("/outages")
    def outages() -> ResponseReturnValue:
        """Name the unavailable servers, for the pages that do not refresh themselves."""
        name, queue = request.args.get("name"), request.args.get("queue")
        errors = databases.errors(QUEUE_PREFIX + queue if queue else name)
        if not name:
            result = cache.snapshot.get()
            if result.error:
                errors.append(f"Cannot read the status from PostgreSQL: {result.error}")
            elif queue and result.value and result.value.found.status.redis_error:
                errors.append(result.value.found.status.redis_error)
        return [plain(error) for error in errors]

    @app.get("/doctor")
    def doctor() -> ResponseReturnValue:
        result = cache.findings.get(10)
        levels = {"error": 0, "warning": 1, "ok": 2}
        findings = sorted(result.value or [], key=lambda finding: levels[finding.level])
        return render_template("doctor.html", result=result, findings=findings, status=_latest_status(cache))


def _latest_status(cache: StatusCache) -> Status | None:
    """Return the status for a page that can do without it. Waits only for the first attempt to read it."""
    result = cache.snapshot.get(0)
    snapshot = result.value if result.value or result.error else cache.snapshot.get().value
    return snapshot.found.status if snapshot else None
