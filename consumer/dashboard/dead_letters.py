"""Pages for searching and viewing dead letters, and the actions on dead letters and waiting events."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from flask import Blueprint, abort, flash, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue

from consumer.dashboard.database import QUERY_TIMEOUT_SECONDS, ConsumerDatabases
from consumer.dashboard.formatting import position
from consumer.dashboard.payloads import check_selection
from consumer.dashboard.security import require_write_access
from consumer.ledger import Connection, Operations, Selection
from consumer.ledger.operator.inspection import count_dead_letters
from consumer.ledger.pauses import list_pauses
from consumer.operations.dead_letters import Progress, SelectedDeadLetters, choose, discard, requeue
from consumer.operations.filters import parse_selection
from consumer.operations.jobs import open_queues
from consumer.operations.views import SKIP_EXPLANATIONS
from consumer.operations.waiting import give_up, retry, skip_gap, without_blocked
from outbox import clock
from outbox.envelope import is_queue
from outbox.postgres.connections import response_timeout
from outbox.settings import Settings
from outbox.text.counts import format_count
from outbox.transport import queue_of

#: Dead letters per page.
_PAGE_SIZE: Final = 25
#: Time limits for an action and for its preview, after which the page reports partial progress.
_ACTION_SECONDS, _PREVIEW_SECONDS = 10.0, 0.2
#: Search filters, as in `consumer dead list`.
_FILTERS: Final = ("reason", "type", "topic", "key", "since", "until", "error", "place", "context")
_ACTION_PATH: Final = "/<name>/<any(requeue, discard, retry, 'give-up', 'skip-gap'):action>"


@dataclass(frozen=True, slots=True)
class Action:
    """The display text of an action on dead letters or, if `waiting` is set, on waiting events.

    Attributes:
        queue: The queue that the request selects, if any. Its rows are called jobs.
    """

    verb: str
    past_tense: str
    description: str
    job_description: str = ""
    waiting: bool = False
    name: str = ""
    queue: str | None = None

    @property
    def noun(self) -> str:
        if self.queue:
            return "waiting job" if self.waiting else "dead-lettered job"
        return "waiting event" if self.waiting else "dead letter"

    def list_url(self, consumer: str) -> str:
        """Return the URL of the list that shows the action's rows."""
        if self.queue:
            status = "waiting" if self.waiting else "failed"
            return url_for("jobs.list_jobs", queue=self.queue, status=status, type=_filters().get("type"))
        return url_for("consumers.consumer" if self.waiting else "dead.list_dead_letters", name=consumer)


_ACTIONS: Final = {
    "requeue": Action(
        "Requeue",
        "requeued",
        "The handler runs again immediately, with the same event ID and a reset attempt count. "
        "Events that were already applied are skipped.",
        "The job runs again immediately, with the same ID and a reset attempt count.",
    ),
    "discard": Action(
        "Discard",
        "discarded",
        "Discarding permanently deletes a dead letter and its payload. "
        "The event is never applied, even if it is delivered again.",
        "Discarding permanently deletes a dead-lettered job and its arguments. The job never runs again.",
    ),
    "retry": Action(
        "Retry",
        "due now",
        "The handler runs again without waiting for the backoff. A failure counts as an attempt.",
        waiting=True,
    ),
    "give-up": Action(
        "Give up",
        "given up",
        "The events become dead letters. In an ordered handler, each blocks its key until you requeue or discard it.",
        "The jobs are dead-lettered without further attempts. You can requeue them later.",
        waiting=True,
    ),
    "skip-gap": Action(
        "Release",
        "released",
        "The event is applied without the missing versions of its key, and the later versions follow. "
        "A skipped version is never applied, even if it arrives.",
        waiting=True,
    ),
}


def create_blueprint(databases: ConsumerDatabases) -> Blueprint:
    """Create the blueprint for ``/dead``."""
    blueprint = Blueprint("dead", __name__, url_prefix="/dead")

    @blueprint.get("/")
    def consumers() -> ResponseReturnValue:
        totals, errors = databases.query_by_consumer(_totals)
        return render_template("dead_letter_totals.html", totals=dict(sorted(totals.items())), errors=errors)

    @blueprint.get("/<name>/")
    def list_dead_letters(name: str) -> ResponseReturnValue:
        with databases.open(name) as (connection, operations), response_timeout(connection, QUERY_TIMEOUT_SECONDS):
            selection = _selection(connection, operations)
            with connection.transaction():
                rows = list(operations.dead_letters(connection, replace(selection, limit=_PAGE_SIZE + 1)))
            groups = operations.error_groups(connection, replace(selection, after=0))
            totals = {reason: count for kind, reason, count, *_ in operations.totals(connection) if kind == "dead"}
        return render_template(
            "dead_letters.html",
            name=name,
            dead_letters=rows[:_PAGE_SIZE],
            has_more=len(rows) > _PAGE_SIZE,
            search=_filters(),
            groups=groups,
            totals=totals,
        )

    @blueprint.get("/<name>/<int:number>")
    def detail(name: str, number: int) -> ResponseReturnValue:
        payload = "payload" in request.args
        with (
            databases.open(name) as (connection, operations),
            response_timeout(connection, QUERY_TIMEOUT_SECONDS),
            connection.transaction(),
        ):
            row = next(operations.dead_letters_with_fields(connection, Selection(numbers=(number,))), None)
        if row is None:
            abort(404)
        letter, parts = row
        return render_template("dead_letter.html", name=name, dead_letter=letter, parts=parts, payload=payload)

    @blueprint.get(_ACTION_PATH)
    def confirm(name: str, action: str) -> ResponseReturnValue:
        """Preview the action and the number of rows affected."""
        require_write_access()
        requested = _requested(action)
        with databases.open(name) as (connection, operations):
            with response_timeout(connection, QUERY_TIMEOUT_SECONDS):
                selected = _choose(connection, operations, requested)
            preview = Progress()
            if action == "requeue":
                preview = _run_steps(requeue(connection, operations, selected, dry_run=True), _PREVIEW_SECONDS)
        return render_template(
            "confirm.html",
            name=name,
            action=requested,
            list_url=requested.list_url(name),
            selected=selected,
            preview=preview,
            skip_reasons=SKIP_EXPLANATIONS,
            search=_filters() | _bounds(selected, 0),
            ids=request.args.getlist("id"),
        )

    @blueprint.post(_ACTION_PATH)
    def apply(name: str, action: str) -> ResponseReturnValue:
        """Run the action up to the time limit. Return to the list, or to the confirmation of the remaining rows."""
        requested = _requested(action)
        with databases.open(name) as (connection, operations):
            selected = _choose(connection, operations, requested)
            progress = _apply(connection, operations, selected, action, databases.default.settings)
            awaits_worker = action == "give-up" and operations.waiting_actions.may_have_callback(connection)
            is_paused = bool(list_pauses(connection, operations.schema, name))
        flash(f"{format_count(progress.done, requested.noun)} {requested.past_tense}.")
        if progress.done and awaits_worker:
            flash(f"They leave this list when a worker has run the on_dead callback of {name}, if any.")
        if progress.done and is_paused and action != "discard":
            flash(f"{name} is paused, and runs nothing until you resume it.", "warning")
        _flash_skipped(progress, requested)
        if remaining := len(selected) - progress.seen:
            flash(f"The time limit was reached with {remaining:,} remaining. Confirm to continue.", "warning")
            rest: dict[str, Any] = _filters() | _bounds(selected, progress.seen)
            return redirect(url_for(".confirm", name=name, action=action, id=request.form.getlist("id"), **rest), 303)
        return redirect(requested.list_url(name), 303)

    return blueprint


def _requested(action: str) -> Action:
    topic = _filters().get("topic", "")
    return replace(_ACTIONS[action], name=action, queue=queue_of(topic) if is_queue(topic) else None)


def _flash_skipped(progress: Progress, action: Action) -> None:
    for reason, count in progress.kept.items():
        numbers = ", ".join(map(str, progress.examples[reason])) + (", …" * (count > len(progress.examples[reason])))
        examples = "" if action.queue else f" ({numbers})"  # the job pages show no row numbers
        flash(f"{count:,} skipped{examples}: {SKIP_EXPLANATIONS[reason]}.", "warning")


def _totals(connection: Connection, schema: str) -> dict[str, Any]:
    """Return `Operations.totals` for each consumer that has dead letters."""
    names = {name for _, name in count_dead_letters(connection, schema) or ()}
    return {name: Operations(name, schema).totals(connection) for name in names}


def _apply(
    connection: Connection, operations: Operations, selected: SelectedDeadLetters, action: str, settings: Settings
) -> Progress:
    if action == "give-up":
        with open_queues(settings) as queues:
            return _run_steps(give_up(connection, operations, selected, queues=queues), _ACTION_SECONDS)
    if action == "skip-gap":
        return _run_steps(skip_gap(connection, operations, selected), _ACTION_SECONDS)
    run = requeue if action == "requeue" else discard if action == "discard" else retry
    return _run_steps(run(connection, operations, selected), _ACTION_SECONDS)


def _run_steps(steps: Iterator[Progress], seconds: float) -> Progress:
    """Run steps until `seconds` have passed, and return the latest progress."""
    deadline = clock.monotonic() + seconds
    progress = next(steps, Progress())
    while clock.monotonic() < deadline and (step := next(steps, None)):
        progress = step
    return progress


def _filters() -> dict[str, str]:
    """Return the request's non-empty search filters."""
    filters = {name: value for name in _FILTERS if (value := request.values.get(name, "").strip())}
    if "context" in filters:
        filters["context"] = request.values["context"].lstrip()  # a value can end with a space
    return filters


def _bounds(selected: SelectedDeadLetters, seen: int) -> dict[str, str]:
    """Return the form fields that limit the next request to the unseen rows, and so exclude later failures."""
    return {"after": str(selected[seen] - 1), "through": str(selected[-1])} if seen < len(selected) else {}


def _selection(connection: Connection, operations: Operations) -> Selection:
    """Select the checked rows, or else those that match the search."""
    search, ids, through = _filters(), request.values.getlist("id") or None, position("through")
    reason, type, topic, key, since, until, error, place, context = (search.get(name) for name in _FILTERS)
    allow_all = request.method == "GET" or through is not None  # a GET changes nothing, and a preview sets the bound
    selection = parse_selection(
        connection, operations, ids, reason, type, topic, key, since, until,
        allow_all=allow_all, error=error, context=[context] if context else None,
    )  # fmt: skip
    check_selection(selection)
    return replace(selection, place=place or selection.place, after=position("after") or 0, through=through)


def _choose(connection: Connection, operations: Operations, action: Action) -> SelectedDeadLetters:
    selection = _selection(connection, operations)
    return choose(
        connection, operations, without_blocked(selection) if action.waiting else selection, waiting=action.waiting
    )
