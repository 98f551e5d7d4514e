"""The application factory, read-only pages, error handlers and template filters."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import psycopg
from flask import Flask, render_template, request
from flask.typing import ResponseReturnValue
from flask_wtf.csrf import CSRFError
from markupsafe import Markup, escape
from werkzeug.exceptions import HTTPException

from consumer.dashboard import jobs, letters, summary
from consumer.dashboard.guard import protect
from consumer.dashboard.looks import CachedQuery, History
from consumer.dashboard.reach import impatient
from outbox import doctor, operations
from outbox.errors import OutboxError, SettingsError
from outbox.operations import rates as watch
from outbox.operations.trace import Newest, Trace, newest_events, trace
from outbox.settings import DashboardSettings
from outbox.text.formatting import format_duration, one_line, plain


@dataclass(frozen=True, slots=True)
class Sources:
    """The data sources of the pages."""

    look: Callable[[watch.StatusSnapshot | None], watch.StatusSnapshot]
    queues: Callable[[], list[operations.QueueStatus]]
    findings: Callable[[], list[doctor.Finding]]
    trace: Callable[[uuid.UUID, bool], Trace]
    of_key: Callable[[str], Newest]

    @classmethod
    def of(cls, settings: DashboardSettings, consumer_schema: str) -> Sources:
        """Create sources that query the configured servers."""
        return cls(
            lambda before: watch.look(settings, consumer_schema, before),
            lambda: operations.queues(settings, consumer_schema),
            lambda: doctor.examine(settings, None, consumer_schema),
            lambda id, payload: trace(settings, id, consumer_schema, payload=payload, search_seconds=_SEARCH_SECONDS),
            lambda key: newest_events(settings, None, key, search_seconds=_SEARCH_SECONDS),
        )


def create_app(
    settings: DashboardSettings,
    token: str,
    consumer_schema: str = "public",
    sources: Sources | None = None,
    history: History | None = None,
) -> Flask:
    """Create the dashboard's WSGI application.

    Args:
        token: The login token.
        consumer_schema: Schema of the consumer tables, if they are in the same database.
        sources: Data sources. Defaults to the configured servers.
        history: Initial sparkline data. Empty by default.
    """
    app = Flask(__name__)
    settings = impatient(settings)
    sources = sources or Sources.of(settings, consumer_schema)
    history = history or History()

    def see() -> watch.StatusSnapshot:
        found = sources.look(look.last)
        history.add({station.name: station.number for station in summary.stations(found) if station.number is not None})
        return found

    look = CachedQuery(see, fresh_seconds=1)
    queues = CachedQuery(sources.queues, fresh_seconds=1)
    findings = CachedQuery(sources.findings, fresh_seconds=60)
    app.extensions["outbox_look"] = look
    app.jinja_env.trim_blocks = app.jinja_env.lstrip_blocks = True
    app.jinja_env.finalize = _shown
    app.jinja_env.filters.update(
        count=_count, exact=_exact, lines=_lines, moment=_moment, rate=_rate, span=_span, when=_when
    )
    protect(app, settings, token)
    app.register_blueprint(letters.pages(settings, consumer_schema))
    app.register_blueprint(jobs.pages(settings, consumer_schema, queues.newest))

    @app.context_processor
    def common() -> dict[str, Any]:
        return {"read_only": settings.dashboard_read_only}

    @app.get("/")
    def overview() -> ResponseReturnValue:
        seen = look.newest()
        topics = summary.topics(seen.answer.found.status) if seen.answer else []
        troubles = summary.troubles(seen.answer, findings.newest(0).answer or [])
        return render_template(
            "overview.html",
            seen=seen,
            stations=summary.stations(seen.answer) if seen.answer else [],
            topics=summary.foremost(topics, _FOREMOST),
            more=max(0, len(topics) - _FOREMOST),
            queues=queues.newest().answer or [],
            troubles=troubles,
            pages=summary.PAGES,
            spark=lambda name: _spark(list(history.of(name))),
        )

    @app.get("/topics")
    def topics() -> ResponseReturnValue:
        seen, search = look.newest(), request.args.get("search", "").strip()
        known = summary.topics(seen.answer.found.status) if seen.answer else []
        found = [each for each in known if search in each.name or any(search in group.name for group in each.groups)]
        return render_template(
            "topics.html",
            seen=seen,
            search=search,
            known=len(known),
            found=len(found),
            topics=summary.foremost(found, _SHOWN),
        )

    @app.get("/event")
    def event() -> ResponseReturnValue:
        given, payload = request.args.get("id", "").strip(), "payload" in request.args
        try:
            wanted = uuid.UUID(given)
        except ValueError:
            newest = sources.of_key(given) if given else Newest()
            return render_template("event.html", given=given, trace=None, newest=newest)
        found = sources.trace(wanted, payload)
        return render_template("event.html", given=str(wanted), trace=found)

    @app.get("/doctor")
    def doctor() -> ResponseReturnValue:
        seen = findings.newest(10)
        levels = {"error": 0, "warning": 1, "ok": 2}
        return render_template(
            "doctor.html", seen=seen, findings=sorted(seen.answer or [], key=lambda each: levels[each.level])
        )

    @app.errorhandler(HTTPException)
    def refused(error: HTTPException) -> ResponseReturnValue:
        code = error.code or 500
        title, says = _ERRORS.get(code, (error.name, error.description or ""))
        if code == 403 and error.description:
            says = error.description
        return render_template("message.html", title=title, says=says), code

    @app.errorhandler(CSRFError)
    def forged(_error: CSRFError) -> ResponseReturnValue:
        says = "Nothing was changed. The page was from before the last login, or from elsewhere: load it anew, and try again."
        return render_template("message.html", title="That form is not good any more", says=says), 400

    @app.errorhandler(psycopg.errors.InsufficientPrivilege)
    def not_allowed(error: psycopg.Error) -> ResponseReturnValue:
        says = f"Nothing was changed. The database role of this dashboard may not do that: {one_line(error)}"
        return render_template("message.html", title="PostgreSQL does not allow it", says=says), 403

    @app.errorhandler(psycopg.Error)
    def away(error: psycopg.Error) -> ResponseReturnValue:
        return render_template("message.html", title="PostgreSQL does not answer", says=one_line(error)), 503

    @app.errorhandler(OutboxError)
    def failed(error: OutboxError) -> ResponseReturnValue:
        code = 400 if isinstance(error, SettingsError) else 503
        return render_template("message.html", title="That did not work", says=one_line(error).removeprefix("--")), code

    return app


#: Maximum topics on the overview and on the topics page.
_FOREMOST, _SHOWN = 20, 100
#: Time limit for searching the outbox by key, or by an ID without a timestamp.
_SEARCH_SECONDS = 5.0
_ERRORS = {
    401: ("You are logged out", "Nothing was changed. Log in, and try again."),
    404: ("There is no such page", "What it showed may be gone: requeued, discarded, or too old."),
    421: (
        "This is not the address of the dashboard",
        "Requests for names that it does not know are refused, so that no stranger's page can reach it. Use an IP address or "
        "localhost, or set OUTBOX_DASHBOARD_URL to the address that people use.",
    ),
    500: ("Something went wrong here", "The log of the dashboard says what."),
}


# --- formatting -------------------------------------------------------------------------------------------------------


def _shown(value: object) -> object:
    """Sanitize template output, so that untrusted text cannot change the text direction or hide characters."""
    return plain(value) if type(value) is str else "-" if value is None else value


def _exact(value: object) -> str:
    """Apply only HTML escaping, for form values that must round-trip unchanged."""
    return Markup(escape(value))  # safe: escaped first


def _lines(text: str) -> str:
    """Sanitize text, preserving line breaks."""
    return Markup("\n").join(map(plain, text.split("\n")))


def _moment(instant: datetime) -> str:
    """Format a time with millisecond precision."""
    utc = instant.astimezone(UTC)
    shown = f"{utc:%Y-%m-%d %H:%M:%S}.{utc.microsecond // 1000:03} UTC"
    return Markup('<time datetime="{}">{}</time>').format(utc.isoformat(), shown)


def _count(number: int | None) -> str:
    return "?" if number is None else f"{number:,}"


def _rate(number: float) -> str:
    return f"{number:,.0f}" if number >= 10 or number == 0 else f"{number:.1f}"


def _span(seconds: float | None) -> str:
    return "-" if seconds is None else format_duration(seconds)


def _when(instant: datetime | str | None) -> str:
    if instant is None:
        return "-"
    utc = (datetime.fromisoformat(instant) if isinstance(instant, str) else instant).astimezone(UTC)
    return Markup('<time datetime="{}">{}</time>').format(utc.isoformat(), utc.strftime("%Y-%m-%d %H:%M:%S UTC"))


#: Sparkline size in SVG user units.
_WIDTH, _HEIGHT = 240, 40
#: Maximum and minimum time span of a sparkline.
_LONGEST_SECONDS, _SHORTEST_SECONDS = 600.0, 60.0


def _spark(points: list[tuple[float, float]]) -> str:
    """Return SVG polyline points, or an empty string for fewer than two samples."""
    points = [(at, number) for at, number in points if at >= time.monotonic() - _LONGEST_SECONDS]
    if len(points) < 2:
        return ""
    last, most = points[-1][0], max(1.0, *(number for _, number in points))
    shown = max(_SHORTEST_SECONDS, last - points[0][0])
    return " ".join(
        f"{_WIDTH * (1 - (last - at) / shown):.1f},{_HEIGHT - 2 - (_HEIGHT - 4) * number / most:.1f}"
        for at, number in points
    )
