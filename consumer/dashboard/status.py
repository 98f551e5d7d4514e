"""The read-only pages: overview, topics and doctor."""

from __future__ import annotations

from flask import Flask, render_template, request
from flask.typing import ResponseReturnValue

from consumer.dashboard import summary
from consumer.dashboard.formatting import sparkline_points
from consumer.dashboard.sources import StatusCache

#: Maximum topics on the overview and on the topics page.
_OVERVIEW_TOPICS, _PAGE_SIZE = 20, 100


def register_status_pages(app: Flask, cache: StatusCache) -> None:
    """Add the read-only pages to `app`."""

    @app.get("/")
    def overview() -> ResponseReturnValue:
        result = cache.snapshot.get()
        topics = summary.topics(result.value.found.status) if result.value else []
        problems = summary.merge_problems(result.value, cache.findings.get(0).value or [])
        return render_template(
            "overview.html",
            result=result,
            stages=summary.stages(result.value) if result.value else [],
            topics=summary.most_delayed(topics, _OVERVIEW_TOPICS),
            omitted_topics=max(0, len(topics) - _OVERVIEW_TOPICS),
            states=summary.states(result.value),
            queues=cache.queues.get(),
            problems=problems,
            pages=summary.DETAIL_PAGES,
            sparkline=lambda name: sparkline_points(list(cache.history.series(name))),
        )

    @app.get("/topics")
    def topics() -> ResponseReturnValue:
        result, search = cache.snapshot.get(), request.args.get("search", "").strip()
        all_topics = summary.topics(result.value.found.status) if result.value else []
        matching = [
            topic for topic in all_topics if search in topic.name or any(search in group.name for group in topic.groups)
        ]
        return render_template(
            "topics.html",
            result=result,
            states=summary.states(result.value),
            search=search,
            total=len(all_topics),
            matches=len(matching),
            topics=summary.most_delayed(matching, _PAGE_SIZE),
        )

    @app.get("/doctor")
    def doctor() -> ResponseReturnValue:
        result = cache.findings.get(10)
        levels = {"error": 0, "warning": 1, "ok": 2}
        return render_template(
            "doctor.html", result=result, findings=sorted(result.value or [], key=lambda finding: levels[finding.level])
        )
