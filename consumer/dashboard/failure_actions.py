"""The actions on dead letters and waiting events, and their confirmation."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final

from flask import Blueprint, flash, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue

from consumer.dashboard import actions, search
from consumer.dashboard.database import QUERY_TIMEOUT_SECONDS, ConsumerDatabases, read_timeout
from consumer.dashboard.formatting import position, posted_time
from consumer.dashboard.idle import IdleConsumers, report_idle
from consumer.dashboard.security import require_write_access
from consumer.ledger import Connection, Operations, Selection
from consumer.ledger.operator.selection import FailedMessage
from consumer.operations.dead_letters import Progress, SelectedDeadLetters, SkipReason, choose, discard, requeue
from consumer.operations.jobs import open_queues
from consumer.operations.views import SKIP_EXPLANATIONS
from consumer.operations.waiting import give_up, retry, skip_gap, without_blocked
from outbox import clock
from outbox.envelope import is_queue
from outbox.settings import Settings
from outbox.text.counts import format_count
from outbox.transport import queue_of

#: Time limits for an action and for its preview, after which the page reports partial progress.
_ACTION_SECONDS, _PREVIEW_SECONDS = 10.0, 0.2
_ACTION_PATH: Final = "/<name>/<any(requeue, discard, retry, 'give-up', 'skip-gap'):action>"


@dataclass(frozen=True, slots=True)
class Action:
    """The display text of an action on dead letters or, if `waiting` is set, on waiting events.

    Attributes:
        earlier: Completes "had already", for the rows that no longer need the action.
        runs_handler: Whether a worker must finish what the action begins.
        queue: The queue that the request selects, if any.
        has_jobs: Whether the rows are jobs, even if no queue is selected.
    """

    verb: str
    past_tense: str
    earlier: str
    description: str
    job_description: str = ""
    waiting: bool = False
    runs_handler: bool = True
    name: str = ""
    queue: str | None = None
    has_jobs: bool = False

    @property
    def noun(self) -> str:
        if self.has_jobs:
            return "waiting job" if self.waiting else "dead-lettered job"
        return "waiting event" if self.waiting else "dead letter"

    def list_url(self, consumer: str) -> str:
        """Return the URL of the list that shows the action's rows, with the request's filters."""
        filters: dict[str, Any] = search.filters()
        if self.queue:
            status = "waiting" if self.waiting else "failed"
            return url_for("jobs.list_jobs", queue=self.queue, status=status, type=filters.get("type"))
        if self.waiting:
            return url_for("consumers.consumer", name=consumer)
        return url_for("dead.list_dead_letters", name=consumer, **filters)


_ACTIONS: Final = {
    "requeue": Action(
        "Requeue",
        "requeued",
        "been requeued or discarded",
        "The handler runs again, with the same event ID and a reset attempt count. "
        "Events that were already applied are skipped.",
        "The job runs again, with the same ID and a reset attempt count.",
    ),
    "discard": Action(
        "Discard",
        "discarded",
        "been discarded or requeued",
        "Discarding permanently deletes a dead letter and its payload. "
        "The handler does not run for the event, even if it is delivered again.",
        "Discarding permanently deletes a dead-lettered job and its arguments. The job never runs again.",
        runs_handler=False,
    ),
    "retry": Action(
        "Retry",
        "due now",
        "been retried or become due",
        "The handler runs again without waiting for the backoff. A failure counts as an attempt.",
        waiting=True,
    ),
    "give-up": Action(
        "Give up",
        "given up",
        "been given up or retried",
        "The events become dead letters. In an ordered handler, each blocks its key until you requeue or discard it.",
        "The jobs are dead-lettered without further attempts. You can requeue them later.",
        waiting=True,
        runs_handler=False,
    ),
    "skip-gap": Action(
        "Release",
        "released",
        "been released",
        "The event is applied without the missing versions of its key, and the later versions follow. "
        "A skipped version is never applied, even if it arrives.",
        waiting=True,
    ),
}


def add_actions(blueprint: Blueprint, databases: ConsumerDatabases, idle_consumers: IdleConsumers) -> None:
    """Add the routes to the blueprint for ``/dead``."""

    @blueprint.get(_ACTION_PATH)
    def confirm(name: str, action: str) -> ResponseReturnValue:
        """Show the filter and the rows that match it, and bind the form to them."""
        require_write_access()
        with databases.open(name) as (connection, operations):
            with read_timeout(connection, QUERY_TIMEOUT_SECONDS):
                requested = _requested(connection, operations, action)
                shown_at = operations.now(connection)
                selection = _selection(connection, operations, requested)
                selected = choose(connection, operations, selection, waiting=requested.waiting)
                only = _only_row(connection, operations, selected, requested)
                idle = idle_consumers.find(connection, operations.schema, name)
                skipped_versions = range(0)
                if only and action == "skip-gap":
                    skipped_versions = operations.waiting_actions.skipped_versions(connection, only.number)
            preview = _preview(connection, operations, selected, action)
        return render_template(
            "confirm.html",
            name=name,
            action=requested,
            back=actions.return_url(requested.list_url(name)),
            selection=selection,
            selected=selected,
            only=only,
            idle=idle if requested.runs_handler else None,
            preview=preview,
            skipped_versions=skipped_versions,
            is_blocked=preview.kept[SkipReason.BLOCKED] == len(selected),
            skip_reasons=SKIP_EXPLANATIONS,
            search=search.with_fixed_times(search.filters(), selection),
            bound=_bounds(selected, 0) | {"shown_at": shown_at.isoformat(), "digest": selected.digest()},
            ids=request.args.getlist("id"),
        )

    @blueprint.post(_ACTION_PATH)
    def apply(name: str, action: str) -> ResponseReturnValue:
        """Run the action up to the time limit. Return to the page, or to the confirmation of the remaining rows."""
        with databases.open(name) as (connection, operations):
            requested = _requested(connection, operations, action)
            selection = _selection(connection, operations, requested)
            if selection.through is None:
                actions.refuse_unbound()
            selected = choose(connection, operations, selection, waiting=requested.waiting)
            actions.confirm_again_if_more(len(selected), _confirmation_url(name, requested, _bounds(selected, 0)))
            idle = idle_consumers.find(connection, operations.schema, name)
            awaits_callback = action == "give-up" and operations.waiting_actions.may_have_callback(connection)
            progress = _apply(connection, operations, selected, action, databases.default.settings)
        _report(progress, requested, missing=actions.shown_count() - len(selected))
        if progress.done and awaits_callback:
            flash(f"They leave this list when a worker has run the on_dead callback of {name}, if any.")
        if progress.done and (requested.runs_handler or awaits_callback):
            report_idle(idle)
        if remaining := len(selected) - progress.seen:
            flash(f"The time limit was reached with {remaining:,} remaining. Confirm to continue.", "warning")
            return redirect(_confirmation_url(name, requested, _bounds(selected, progress.seen)), 303)
        if progress.blockers:  # the confirmation links to them
            return redirect(_confirmation_url(name, requested, {}), 303)
        return actions.go_back(requested.list_url(name))


def _requested(connection: Connection, operations: Operations, action: str) -> Action:
    topic = search.filters().get("topic", "")
    queue = queue_of(topic) if is_queue(topic) else None
    has_jobs = queue is not None or operations.reads_queues(connection)
    return replace(_ACTIONS[action], name=action, queue=queue, has_jobs=has_jobs)


def _selection(connection: Connection, operations: Operations, action: Action) -> Selection:
    """Select the checked rows, or else those that match the search, within the request's bounds."""
    selection = search.select(connection, operations, search.filters(), request.values.getlist("id"))
    selection = replace(selection, after=position("after") or 0, through=position("through"))
    return without_blocked(selection) if action.waiting else selection


def _bounds(selected: SelectedDeadLetters, seen: int) -> dict[str, str]:
    """Return the form fields that limit the next request to the unseen rows, and so exclude later failures."""
    return {"after": str(selected[seen] - 1), "through": str(selected[-1])} if seen < len(selected) else {}


def _confirmation_url(name: str, action: Action, bounds: dict[str, str]) -> str:
    query: dict[str, Any] = search.filters() | bounds
    back = actions.return_url(action.list_url(name))
    return url_for(".confirm", name=name, action=action.name, id=request.form.getlist("id"), back=back, **query)


def _only_row(
    connection: Connection, operations: Operations, selected: SelectedDeadLetters, action: Action
) -> FailedMessage | None:
    """Return the selected row, if there is exactly one."""
    if len(selected) != 1:
        return None
    read = operations.waiting if action.waiting else operations.dead_letters
    with connection.transaction():
        rows = list(read(connection, Selection(numbers=(selected[0],))))
    return rows[0] if rows else None


def _preview(connection: Connection, operations: Operations, selected: SelectedDeadLetters, action: str) -> Progress:
    if action == "requeue":
        return _run_steps(requeue(connection, operations, selected, dry_run=True), _PREVIEW_SECONDS)
    if action == "skip-gap":
        return _run_steps(skip_gap(connection, operations, selected, dry_run=True), _PREVIEW_SECONDS)
    return Progress()


def _apply(
    connection: Connection, operations: Operations, selected: SelectedDeadLetters, action: str, settings: Settings
) -> Progress:
    if action == "give-up":
        # A waiting row keeps its number when its error changes, so it can take the place of a row that has left.
        has_same_rows = request.form.get("digest") == selected.digest()
        shown_at = None if has_same_rows else _shown_at()
        with open_queues(settings) as queues:
            steps = give_up(connection, operations, selected, queues=queues, shown_at=shown_at)
            return _run_steps(steps, _ACTION_SECONDS)
    if action == "retry":
        return _run_steps(retry(connection, operations, selected, shown_at=_shown_at()), _ACTION_SECONDS)
    if action == "skip-gap":
        return _run_steps(skip_gap(connection, operations, selected), _ACTION_SECONDS)
    run = requeue if action == "requeue" else discard
    return _run_steps(run(connection, operations, selected), _ACTION_SECONDS)


def _shown_at() -> datetime:
    return posted_time("shown_at") or actions.refuse_unbound()


def _run_steps(steps: Iterator[Progress], seconds: float) -> Progress:
    """Run steps until `seconds` have passed, and return the latest progress."""
    deadline = clock.monotonic() + seconds
    progress = next(steps, Progress())
    while clock.monotonic() < deadline and (step := next(steps, None)):
        progress = step
    return progress


def _report(progress: Progress, action: Action, missing: int) -> None:
    """Say what became of each row that was shown. `missing` of them no longer matched."""
    if progress.done:
        flash(f"{format_count(progress.done, action.noun)} {action.past_tense}.")
    skipped = progress.kept.copy()
    actions.report_earlier(missing + skipped.pop(SkipReason.REPEATED, 0), action.noun, action.earlier)
    for reason, count in skipped.items():
        numbers = ", ".join(map(str, progress.examples[reason])) + (", …" * (count > len(progress.examples[reason])))
        examples = "" if action.queue else f" ({numbers})"  # the job pages show no row numbers
        flash(f"{count:,} skipped{examples}: {SKIP_EXPLANATIONS[reason]}.", "warning")
