"""Pages for searching and viewing dead letters."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from flask import Blueprint, abort, render_template, request
from flask.typing import ResponseReturnValue

from consumer.dashboard import paging, search
from consumer.dashboard.database import QUERY_TIMEOUT_SECONDS, ConsumerDatabases, read_timeout
from consumer.dashboard.failure_actions import add_actions
from consumer.dashboard.idle import IdleConsumers
from consumer.ledger import Connection, Operations, Selection
from consumer.ledger.operator.inspection import count_dead_letters
from consumer.ledger.operator.selection import ErrorGroup, FailedMessage

#: Dead letters per page.
_PAGE_SIZE: Final = 25


def create_blueprint(databases: ConsumerDatabases, idle_consumers: IdleConsumers) -> Blueprint:
    """Create the blueprint for ``/dead``."""
    blueprint = Blueprint("dead", __name__, url_prefix="/dead")
    blueprint.add_app_template_global(search.context_filter)
    add_actions(blueprint, databases, idle_consumers)

    @blueprint.get("/")
    def consumers() -> ResponseReturnValue:
        totals, errors = databases.query_by_consumer(_totals)
        return render_template("dead_letter_totals.html", totals=dict(sorted(totals.items())), errors=errors)

    @blueprint.get("/<name>/")
    def list_dead_letters(name: str) -> ResponseReturnValue:
        filters = search.filters()
        with databases.open(name) as (connection, operations), read_timeout(connection, QUERY_TIMEOUT_SECONDS):
            hints = search.hints(connection, operations, filters)
            rows, groups = ([], []) if hints else _find(connection, operations, filters)
            totals = {reason: count for kind, reason, count, *_ in operations.totals(connection) if kind == "dead"}
            idle = idle_consumers.find(connection, operations.schema, name)
            noun = "job" if operations.reads_queues(connection) else "event"
        page = render_template(
            "dead_letters.html",
            name=name,
            noun=noun,
            page=paging.query_page(rows, "after", _PAGE_SIZE, lambda row: (row.number,)),
            search=filters,
            hints=hints,
            groups=groups,
            totals=totals,
            idle=idle,
        )
        return page, 400 if hints else 200

    @blueprint.get("/<name>/<int:number>")
    def detail(name: str, number: int) -> ResponseReturnValue:
        payload = "payload" in request.args
        with (
            databases.open(name) as (connection, operations),
            read_timeout(connection, QUERY_TIMEOUT_SECONDS),
            connection.transaction(),
        ):
            row = next(operations.dead_letters_with_fields(connection, Selection(numbers=(number,))), None)
            idle = idle_consumers.find(connection, operations.schema, name)
        if row is None:
            abort(404)
        letter, parts = row
        return render_template(
            "dead_letter.html", name=name, dead_letter=letter, parts=parts, payload=payload, idle=idle
        )

    return blueprint


def _totals(connection: Connection, schema: str) -> dict[str, Any]:
    """Return `Operations.totals` for each consumer that has dead letters."""
    names = {name for _, name in count_dead_letters(connection, schema) or ()}
    return {name: Operations(name, schema).totals(connection) for name in names}


def _find(
    connection: Connection, operations: Operations, filters: dict[str, str]
) -> tuple[list[FailedMessage], list[ErrorGroup]]:
    """Return a page of the matching dead letters, with one more if there is a next page, and the groups of all."""
    selection = search.select(connection, operations, filters)
    (after,) = paging.cursor("after", int) or (0,)
    page = replace(selection, after=after, limit=_PAGE_SIZE + 1)
    with connection.transaction():
        rows = list(operations.dead_letters(connection, page))
    return rows, operations.error_groups(connection, selection)
