"""Error pages."""

from __future__ import annotations

import psycopg
from flask import Flask, render_template
from flask.typing import ResponseReturnValue
from flask_wtf.csrf import CSRFError
from werkzeug.exceptions import HTTPException

from consumer.dashboard.database import ConsumerElsewhere
from consumer.dashboard.payloads import hides_payloads
from outbox.errors import OutboxError, SettingsError, TransportError
from outbox.text.formatting import one_line

#: Title and message by HTTP status.
_ERRORS = {
    401: ("Login required", "Nothing was changed. Log in and try again."),
    404: ("Page not found", "The item may have been requeued, discarded or removed by retention."),
    421: (
        "Host name not allowed",
        "The dashboard rejects unknown host names to prevent DNS rebinding. Use an IP address or localhost, "
        "or set OUTBOX_DASHBOARD_URL to the dashboard's public URL.",
    ),
    500: ("Internal error", "See the dashboard log for details."),
}


def register_error_pages(app: Flask) -> None:
    """Render HTTP, PostgreSQL and outbox errors as pages."""

    @app.errorhandler(HTTPException)
    def http_error(error: HTTPException) -> ResponseReturnValue:
        code = error.code or 500
        title, message = _ERRORS.get(code, (error.name, error.description or ""))
        return render_template("message.html", title=title, message=message), code

    @app.errorhandler(CSRFError)
    def invalid_csrf_token(_error: CSRFError) -> ResponseReturnValue:
        message = "Nothing was changed. The form predates your login or came from another site. Reload and try again."
        return render_template("message.html", title="Invalid or expired form", message=message), 400

    @app.errorhandler(psycopg.errors.InsufficientPrivilege)
    def permission_denied(error: psycopg.Error) -> ResponseReturnValue:
        message = f"Nothing was changed. The dashboard's database role lacks a required privilege: {one_line(error)}"
        return render_template("message.html", title="Permission denied", message=message), 403

    @app.errorhandler(psycopg.Error)
    def database_error(error: psycopg.Error) -> ResponseReturnValue:
        message = one_line(error)
        if hides_payloads() and error.diag.message_primary:  # the detail can quote a row
            message = error.diag.message_primary
        return render_template("message.html", title="PostgreSQL request failed", message=message, is_outage=True), 503

    @app.errorhandler(ConsumerElsewhere)
    def consumer_elsewhere(error: ConsumerElsewhere) -> ResponseReturnValue:
        return render_template("message.html", title="Consumer not found", message=str(error)), 404

    @app.errorhandler(OutboxError)
    def outbox_error(error: OutboxError) -> ResponseReturnValue:
        code = 400 if isinstance(error, SettingsError) else 503
        message = one_line(error).removeprefix("--")
        title = "Redis request failed" if isinstance(error, TransportError) else "Request failed"
        return render_template("message.html", title=title, message=message, is_outage=code == 503), code
