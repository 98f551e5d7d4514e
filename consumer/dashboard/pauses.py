"""The page that lists, pauses and resumes consumers."""

from __future__ import annotations

from flask import Blueprint, abort, redirect, render_template, request, url_for
from flask.typing import ResponseReturnValue

from consumer.dashboard.database import QUERY_TIMEOUT_SECONDS, connect
from consumer.ledger import Operations
from consumer.ledger.pauses import list_pauses
from consumer.operations.pauses import set_paused
from outbox.postgres import schema as schemas
from outbox.postgres.connections import response_timeout
from outbox.settings import DashboardSettings
from outbox.transport import CONSUMER_NAME


def create_blueprint(settings: DashboardSettings, schema: str) -> Blueprint:
    """Create the blueprint for ``/consumers``."""
    blueprint = Blueprint("pauses", __name__, url_prefix="/consumers")

    @blueprint.get("/")
    def overview() -> ResponseReturnValue:
        with connect(settings) as connection, response_timeout(connection, QUERY_TIMEOUT_SECONDS):
            schemas.check_revision(connection, "consumer", schema)
            pauses = list_pauses(connection, schema)
            names = sorted({*Operations("", schema).registered_consumers(connection), *pauses})
        return render_template("pauses.html", names=names, pauses=pauses)

    @blueprint.post("/<any(pause, resume):action>")
    def change(action: str) -> ResponseReturnValue:
        name = request.form.get("name", "")
        if not CONSUMER_NAME.fullmatch(name):
            abort(404)
        with connect(settings) as connection:
            schemas.check_revision(connection, "consumer", schema)
            set_paused(connection, Operations(name, schema), paused=action == "pause")
        return redirect(url_for(".overview"), 303)

    return blueprint
