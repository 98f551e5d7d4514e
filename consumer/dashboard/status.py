"""The read-only pages: overview, topics, workers and doctor."""

from __future__ import annotations

from collections.abc import Mapping

from flask import Flask, Response, render_template, request
from flask.typing import ResponseReturnValue

from consumer.dashboard import event_types, problems, summary
from consumer.dashboard.database import ConsumerDatabases
from consumer.dashboard.formatting import sparkline_points
from consumer.dashboard.payloads import redact
from consumer.dashboard.security import is_read_only
from consumer.dashboard.sources import StatusCache
from outbox.diagnostics.cache import CachedResult
from outbox.diagnostics.judge.losses import repaired_losses
from outbox.diagnostics.rates import StatusSnapshot
from outbox.doctor import Finding
from outbox.doctor.findings import is_outage
from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.text.formatting import plain

#: Maximum topics on the overview.
_OVERVIEW_TOPICS = 10
#: Time that the Doctor page waits for its checks. With the wait for the status, it is below the timeout of a refresh.
_CHECKS_WAIT_SECONDS = 6.0
_DATABASE_OUTAGE = "database-unavailable"
_REDIS_OUTAGE = "redis-unavailable"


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

    def describe_outages(scope: Mapping[str, str]) -> list[str]:
        """Describe the unavailable servers that a page needs. See `_outage_scope`."""
        name, queue = scope.get("name"), scope.get("queue")
        errors = databases.errors(QUEUE_PREFIX + queue if queue else name)
        if not name:
            needs_redis = bool(queue) or "redis" in scope
            by_code = _server_outages(cache.snapshot.get())
            errors += [error for code, error in by_code.items() if needs_redis or code != _REDIS_OUTAGE]
        return [plain(error) for error in errors]

    @app.get("/outages")
    def outages() -> ResponseReturnValue:
        """Name the unavailable servers, for the pages that do not refresh themselves."""
        return describe_outages(request.args)

    app.add_template_global(_outage_scope, "outage_scope")

    @app.template_global()
    def has_outage() -> bool:
        return bool(describe_outages(_outage_scope()))

    # The outages that the checks found again although the status did not, as when one check exceeds a role's
    # statement_timeout. Repeating the checks at each refresh would not end them.
    persistent_outages: set[str] = set()

    @app.get("/doctor")
    def doctor() -> ResponseReturnValue:
        """Show the cached findings. They can be a minute old, so a new status decides which servers are available."""
        nonlocal persistent_outages
        cache.snapshot.expire()
        snapshot = cache.snapshot.get()
        current_outages = _server_outages(snapshot)
        ended_outages = _found_outages(cache.findings.cached) - current_outages.keys()
        if ended_outages - persistent_outages:
            cache.findings.expire()
        result = cache.findings.get() if current_outages else cache.findings.get(_CHECKS_WAIT_SECONDS)
        persistent_outages = ended_outages & _found_outages(result.value)
        levels = {"error": 0, "warning": 1, "ok": 2}
        return render_template(
            "doctor.html",
            result=result,
            findings=sorted(result.value or [], key=lambda finding: levels[finding.level]),
            outages=current_outages.values(),
            status=snapshot.value.found.status if snapshot.value else None,
        )


def _outage_scope() -> dict[str, str]:
    """Return which servers the current page needs, as the parameters of ``/outages``.

    By default, it needs all databases. ``name`` selects a consumer's database, and ``queue`` that of its consumer.
    ``queue`` and ``redis`` add Redis.
    """
    if request.endpoint in ("event", "doctor"):
        return {"redis": "1"}
    return {key: value for key, value in (request.view_args or {}).items() if key in ("name", "queue")}


def _found_outages(findings: list[Finding] | None) -> set[str]:
    return {finding.code for finding in findings or () if is_outage(finding)}


def _server_outages(result: CachedResult[StatusSnapshot]) -> dict[str, str]:
    """Describe the unavailable servers, by the doctor's code. Without PostgreSQL, the state of Redis is unknown."""
    if result.error:
        return {_DATABASE_OUTAGE: f"Cannot read the status from PostgreSQL: {result.error}"}
    redis_error = result.value.found.status.redis_error if result.value else None
    if redis_error:
        return {_REDIS_OUTAGE: f"Redis is unavailable: {redis_error.removeprefix('Redis: ')}"}
    return {}
