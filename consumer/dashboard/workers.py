"""The list of running workers."""

from __future__ import annotations

from flask import Flask, render_template, request
from flask.typing import ResponseReturnValue

from consumer.dashboard.sources import StatusCache
from outbox.envelope import QUEUE_PREFIX

_PAGE_SIZE = 50


def register_worker_page(app: Flask, cache: StatusCache) -> None:
    """Add ``/workers``."""

    @app.get("/workers")
    def workers() -> ResponseReturnValue:
        result = cache.workers.get()
        reports = result.value or []
        starts = range(0, len(reports) or 1, _PAGE_SIZE)
        page = min(max(1, request.args.get("page", 1, type=int)), len(starts))  # the list may have become shorter
        return render_template(
            "workers.html",
            result=result,
            workers=reports[starts[page - 1] :][:_PAGE_SIZE],
            page=page,
            pages=len(starts),
            queue_prefix=QUEUE_PREFIX,
        )
