"""Pages for searching, viewing, requeuing and discarding dead letters, built on `consumer.dead_letters`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from flask import Blueprint, abort, render_template, request
from flask.typing import ResponseReturnValue

from consumer.dashboard.database import QUERY_TIMEOUT_SECONDS, ConsumerDatabases
from consumer.dashboard.security import require_write_access
from consumer.ledger import Connection, Operations, Selection
from consumer.ledger.inspection import count_dead_letters
from consumer.operations.dead_letters import Progress, choose, discard, requeue
from consumer.operations.filters import parse_selection
from consumer.operations.views import SKIP_EXPLANATIONS, field_pairs, field_records
from outbox.postgres.connections import response_timeout

#: Dead letters per page.
_PAGE_SIZE: Final = 100
#: Time limits for an action and for its preview, after which the page reports partial progress.
_ACTION_SECONDS, _PREVIEW_SECONDS = 10.0, 1.0
#: Search filters, as in `consumer dead list`.
_FILTERS: Final = ("reason", "type", "topic", "key", "since", "until")


@dataclass(frozen=True, slots=True)
class DeadLetterAction:
    """The display text of a dead-letter action."""

    name: str
    verb: str
    past_tense: str
    description: str


_ACTIONS: Final = {
    "requeue": DeadLetterAction(
        "requeue",
        "Requeue",
        "requeued",
        "The handler runs again immediately, with the same event ID and a reset attempt count. "
        "Events that were already applied are skipped.",
    ),
    "discard": DeadLetterAction(
        "discard",
        "Discard",
        "discarded",
        "Discarding permanently deletes a dead letter and its payload. "
        "The event is never applied, even if it is delivered again.",
    ),
}


def create_blueprint(databases: ConsumerDatabases) -> Blueprint:
    """Create the blueprint for ``/dead``."""
    blueprint = Blueprint("dead", __name__, url_prefix="/dead")

    @blueprint.get("/")
    def consumers() -> ResponseReturnValue:
        results, errors = databases.query_all(_totals)
        totals = {name: rows for result in results for name, rows in result.items()}
        return render_template("consumers.html", totals=dict(sorted(totals.items())), errors=errors)

    @blueprint.get("/<name>/")
    def list_dead_letters(name: str) -> ResponseReturnValue:
        after = min(request.args.get("after", 0, type=int), 2**63 - 1)
        with databases.open(name) as (connection, operations), response_timeout(connection, QUERY_TIMEOUT_SECONDS):
            selection = replace(_selection(connection, operations), after=after, limit=_PAGE_SIZE + 1)
            with connection.transaction():
                rows = list(operations.dead_letters(connection, selection))
            kinds = operations.kinds(connection, Selection(), 50)
        return render_template(
            "dead_letters.html",
            name=name,
            dead_letters=rows[:_PAGE_SIZE],
            has_more=len(rows) > _PAGE_SIZE,
            search=_filters(),
            reasons=sorted({reason for reason, _, _ in kinds}),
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
        fields = field_records(field_pairs(row[1]), payload)
        return render_template("dead_letter.html", name=name, dead_letter=row[0], fields=fields, payload=payload)

    @blueprint.get("/<name>/<any(requeue, discard):action>")
    def confirm(name: str, action: str) -> ResponseReturnValue:
        """Preview the action and the number of dead letters affected."""
        require_write_access()
        with databases.open(name) as (connection, operations):
            with response_timeout(connection, QUERY_TIMEOUT_SECONDS):
                now = operations.now(connection)
                selection = _selection(connection, operations)
                # Exclude events dead-lettered after this preview.
                until = min(now, selection.until or now)
                selected = choose(connection, operations, replace(selection, until=until))
            preview = Progress()
            if action == "requeue":
                preview = _run_steps(requeue(connection, operations, selected, dry_run=True), _PREVIEW_SECONDS)
        return render_template(
            "confirm.html",
            name=name,
            action=_ACTIONS[action],
            selected=selected,
            preview=preview,
            skip_reasons=SKIP_EXPLANATIONS,
            search=_filters() | {"until": until.isoformat()},
            ids=request.args.getlist("id"),
        )

    @blueprint.post("/<name>/<any(requeue, discard):action>")
    def apply(name: str, action: str) -> ResponseReturnValue:
        """Run the action up to the time limit. The result page has a button to continue."""
        with databases.open(name) as (connection, operations):
            selected = choose(connection, operations, _selection(connection, operations))
            steps = (requeue if action == "requeue" else discard)(connection, operations, selected)
            progress = _run_steps(steps, _ACTION_SECONDS)
        return render_template(
            "result.html",
            name=name,
            action=_ACTIONS[action],
            selected=selected,
            progress=progress,
            skip_reasons=SKIP_EXPLANATIONS,
            search=_filters(),
            ids=request.form.getlist("id"),
        )

    return blueprint


def _totals(connection: Connection, schema: str) -> dict[str, Any]:
    """Return `Operations.totals` for each consumer that has dead letters."""
    names = {name for _, name in count_dead_letters(connection, schema) or ()}
    return {name: Operations(name, schema).totals(connection) for name in names}


def _run_steps(steps: Iterator[Progress], seconds: float) -> Progress:
    """Run steps until `seconds` have passed, and return the latest progress."""
    deadline = time.monotonic() + seconds
    progress = next(steps, Progress())
    while time.monotonic() < deadline and (step := next(steps, None)):
        progress = step
    return progress


def _filters() -> dict[str, str]:
    """Return the request's non-empty search filters."""
    return {name: value for name in _FILTERS if (value := request.values.get(name, "").strip())}


def _selection(connection: Connection, operations: Operations) -> Selection:
    """Select the checked dead letters, or else those that match the search."""
    search, ids = _filters(), request.values.getlist("id") or None
    reason, type, topic, key, since, until = (search.get(name) for name in _FILTERS)
    allow_all = request.method == "GET"  # GET is read-only, so it needs no filter
    return parse_selection(connection, operations, ids, reason, type, topic, key, since, until, allow_all=allow_all)
