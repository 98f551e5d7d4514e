"""The page that lists, pauses and resumes consumers."""

from __future__ import annotations

from flask import Blueprint, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue

from consumer.dashboard.database import ConsumerDatabases
from consumer.ledger import Connection, Operations
from consumer.ledger.pauses import Pause, list_pauses
from consumer.operations.pauses import set_paused


def create_blueprint(databases: ConsumerDatabases) -> Blueprint:
    """Create the blueprint for ``/consumers``."""
    blueprint = Blueprint("pauses", __name__, url_prefix="/consumers")

    @blueprint.get("/")
    def overview() -> ResponseReturnValue:
        results, errors = databases.query_all(_read_pauses)
        pauses = {name: pause for result in results for name, pause in result.items()}
        return render_template("pauses.html", names=sorted(pauses), pauses=pauses, errors=errors)

    @blueprint.post("/<any(pause, resume):action>")
    def change(action: str) -> ResponseReturnValue:
        with databases.open(request.form.get("name", "")) as (connection, operations):
            set_paused(connection, operations, paused=action == "pause")
        return redirect(url_for(".overview"), 303)

    return blueprint


def _read_pauses(connection: Connection, schema: str) -> dict[str, Pause | None]:
    """Return the pause, or None, of each consumer that is registered or paused."""
    return {**dict.fromkeys(Operations("", schema).registered_consumers(connection)), **list_pauses(connection, schema)}
