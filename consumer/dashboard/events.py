"""The search page: the trace of one event, the history of a key or context value, or the tasks with a name."""

from __future__ import annotations

import uuid
from functools import partial
from itertools import chain
from typing import Final

from flask import Flask, abort, render_template, request
from flask.typing import ResponseReturnValue

from consumer.dashboard.database import ConsumerDatabases
from consumer.dashboard.formatting import position
from consumer.dashboard.jobs import find_tasks
from consumer.dashboard.search import context_filter, exact_context
from consumer.dashboard.sources import Sources, StatusCache
from outbox.diagnostics.models import Status
from outbox.diagnostics.trace import EventHistory
from outbox.envelope import is_queue
from outbox.envelope.context import parse_context_option
from outbox.envelope.event_filter import EventFilter
from outbox.errors import SettingsError
from outbox.transport import queue_of

#: Time limits for scanning the outbox, which has no index on IDs, keys or context values: at first, and on request.
_QUICK_SECONDS: Final = 0.25
_LONG_SECONDS: Final = 10.0


def register_event_page(app: Flask, sources: Sources, cache: StatusCache, databases: ConsumerDatabases) -> None:
    """Add ``/event``. Its parameter ``id`` is an event ID, a key, a context value or a task's name.

    ``key`` is always a key, and ``context`` always a context value. ``before`` is the outbox position below which the
    search starts, and ``older`` allows it more time.
    """

    def current_status() -> Status | None:
        result = cache.snapshot.get()
        return result.value.found.status if result.value and not result.error else None

    @app.get("/event")
    def event() -> ResponseReturnValue:
        key = request.args.get("key")
        context = None if key else request.args.get("context")
        query = key or context or request.args.get("id", "").strip()
        if "\0" in query:
            abort(400, "An event ID or key cannot contain a NUL character.")
        cache.snapshot.get(0)  # refreshes during the search
        options = {
            "before": position("before"),
            "search_seconds": _LONG_SECONDS if "older" in request.args else _QUICK_SECONDS,
            "databases": partial(databases.query_all, allow_elsewhere=True),  # their reports give the outcomes
            "cached_status": current_status,
        }
        event_id = None if key or context else _parse_id(query)
        trace = sources.trace(event_id, payload="payload" in request.args, **options) if event_id else None
        found = EventHistory()
        if query and not context and not (trace and trace.known):
            found = sources.trace_history(EventFilter(key=query), **options)
        if key or found.traces or found.versions:
            return render_template("history.html", search={"key": query}, found=found)
        searches = {"key": found}
        # A key can look like a context value, as order:9 does, so the key comes first.
        if value := _parse_context(query):
            by_context = sources.trace_history(EventFilter(context=(value,)), **options)
            if context or by_context.traces:
                return render_template("history.html", search={"context": context_filter(*value)}, found=by_context)
            searches["context"] = by_context
        elif context:
            abort(400, "A context value must be NAME=VALUE, such as correlationid=req-7.")
        if trace:
            searched = trace.searched and found.searched and not found.timed_out
            return render_template("event.html", trace=trace, query=query, searched=searched)
        status = current_status() if query else None
        tasks, errors = find_tasks(databases, _queue_sizes(status), query) if status else ([], [])
        all_errors = dict.fromkeys(chain(*(each.database_errors for each in searches.values()), errors))
        return render_template("search.html", query=query, searches=searches, tasks=tasks, errors=list(all_errors))


def _queue_sizes(status: Status) -> dict[str, int]:
    """Count the jobs in Redis by queue. A queue that a consumer reads may have only jobs in PostgreSQL."""
    read = {queue_of(topic): 0 for consumer in status.consumers for topic in consumer.topics if is_queue(topic)}
    return read | {each.queue: sum(each.counts.values()) for each in status.queues or ()}


def _parse_context(text: str) -> tuple[str, str] | None:
    try:
        return parse_context_option(exact_context(text))
    except SettingsError:
        return None


def _parse_id(text: str) -> uuid.UUID | None:
    try:
        return uuid.UUID(text)
    except ValueError:
        return None
