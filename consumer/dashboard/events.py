"""The search page: the trace of one event, the history of a key or context value, or the tasks with a name."""

from __future__ import annotations

import uuid
from dataclasses import dataclass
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
from outbox.diagnostics.trace import EventHistory, correlation_filter
from outbox.envelope import is_queue
from outbox.envelope.context import parse_context_option
from outbox.envelope.event_filter import EventFilter
from outbox.errors import SettingsError
from outbox.transport import queue_of

#: Time limits for scanning the outbox, which has no index on IDs, keys or context values: at first, and on request.
_QUICK_SECONDS: Final = 0.25
_LONG_SECONDS: Final = 10.0


@dataclass(frozen=True, slots=True)
class Search:
    """The search for one meaning of a text.

    Attributes:
        kind: The meaning, as the pages name it.
        parameters: The query parameters that request only this search.
    """

    kind: str
    parameters: dict[str, str]
    found: EventHistory

    @property
    def has_results(self) -> bool:
        return bool(self.found.traces or self.found.versions)


def register_event_page(app: Flask, sources: Sources, cache: StatusCache, databases: ConsumerDatabases) -> None:
    """Add ``/event``. Its parameter ``id`` is an event ID, a key, a context value, a correlation ID or a task's name.

    Unless it is an event's ID, each meaning is searched, within its own time limit. The page shows the first that has
    results, and links to the others.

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
        if trace and trace.known:
            return render_template("event.html", trace=trace, query=query, searches=[])
        searches = [
            Search(kind, _parameters(wanted), sources.trace_history(wanted, **options))
            for kind, wanted in _filters(query, is_key=bool(key), is_context=bool(context)).items()
        ]
        for search in searches:
            if key or context or search.has_results:
                others = [each for each in searches if each is not search]
                return render_template("history.html", search=search, others=others, query=query)
        if trace:
            return render_template("event.html", trace=trace, query=query, searches=searches)
        status = current_status() if query else None
        tasks, errors = find_tasks(databases, _queue_sizes(status), query) if status else ([], [])
        all_errors = dict.fromkeys(chain(*(each.found.database_errors for each in searches), errors))
        return render_template("search.html", query=query, searches=searches, tasks=tasks, errors=list(all_errors))


def _filters(text: str, *, is_key: bool, is_context: bool) -> dict[str, EventFilter]:
    """Return a filter for each meaning that the text can have. ``order:9``, for example, can have all three."""
    filters = {}
    if text and not is_context:
        filters["key"] = EventFilter(key=text)
    if is_key:
        return filters
    if value := _parse_context(text):
        filters["context value"] = EventFilter(context=(value,))
    elif is_context:
        abort(400, "A context value must be NAME=VALUE, such as correlationid=req-7.")
    if not is_context and (correlated := correlation_filter(text)):
        filters["correlation ID"] = correlated
    return filters


def _parameters(wanted: EventFilter) -> dict[str, str]:
    if wanted.key is not None:
        return {"key": wanted.key}
    return {"context": context_filter(*wanted.context[0])}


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
