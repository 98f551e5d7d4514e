"""Template filters, request parameters and sparklines."""

from __future__ import annotations

import re
from datetime import UTC, datetime

from flask import Flask, request
from markupsafe import Markup, escape

from consumer.dashboard.paging import list_page
from consumer.operations.views import (
    describe_attempts,
    field_pairs,
    field_records,
    job_arguments,
    job_fields,
    job_summary,
)
from outbox import clock
from outbox.diagnostics.judge.copies import describe_copy, describe_source
from outbox.diagnostics.judge.failures import describe_job_status, describe_reason
from outbox.text.counts import format_number
from outbox.text.formatting import format_duration, plain


def configure_templates(app: Flask) -> None:
    """Install the filters and the sanitizer that applies to all template output."""
    app.jinja_env.trim_blocks = app.jinja_env.lstrip_blocks = True
    app.jinja_env.finalize = _sanitize
    app.jinja_env.filters.update(
        attempts=describe_attempts,
        commands=_commands,
        copy_source=describe_source,
        copy_state=describe_copy,
        count=format_number,
        duration=_duration,
        field_pairs=field_pairs,
        field_records=field_records,
        job_arguments=job_arguments,
        job_fields=job_fields,
        job_status=describe_job_status,
        job_summary=job_summary,
        lines=_lines,
        page=list_page,
        precise_time=_precise_time,
        rate=_rate,
        reason=describe_reason,
        short_count=_short_count,
        time=_time,
        verbatim=_verbatim,
    )


def _sanitize(value: object) -> object:
    """Sanitize template output, so that untrusted text cannot change the text direction or hide characters."""
    return plain(value) if type(value) is str else "-" if value is None else value


def _verbatim(value: object) -> str:
    """Apply only HTML escaping, for form values that must round-trip unchanged."""
    return Markup(escape(value))  # safe: escaped first


def _lines(text: str) -> str:
    """Sanitize text, preserving line breaks."""
    return Markup("\n").join(map(plain, text.split("\n")))


def _commands(text: str) -> str:
    """Sanitize text, and mark up the parts between backticks as code."""
    parts = re.split(r"`([^`]+)`", plain(text))
    return Markup().join(Markup("<code>{}</code>").format(part) if n % 2 else part for n, part in enumerate(parts))


def _precise_time(instant: datetime) -> str:
    """Format a time with millisecond precision."""
    utc = instant.astimezone(UTC)
    text = f"{utc:%Y-%m-%d %H:%M:%S}.{utc.microsecond // 1000:03} UTC"
    return Markup('<time datetime="{}">{}</time>').format(utc.isoformat(), text)


def _short_count(number: int) -> str:
    """Abbreviate a round number for an axis."""
    for unit, size in (("M", 1_000_000), ("k", 1_000)):
        if number >= size:
            return f"{number / size:g}{unit}"
    return str(number)


def _rate(number: float) -> str:
    return f"{number:,.0f}" if number >= 10 or number == 0 else f"{number:.1f}"


def _duration(seconds: float | None) -> str:
    return "-" if seconds is None else format_duration(seconds)


def _time(instant: datetime | str | None) -> str:
    if instant is None:
        return "-"
    utc = (datetime.fromisoformat(instant) if isinstance(instant, str) else instant).astimezone(UTC)
    return Markup('<time datetime="{}">{}</time>').format(utc.isoformat(), utc.strftime("%Y-%m-%d %H:%M:%S UTC"))


def position(parameter: str) -> int | None:
    """Return a request parameter that bounds a list, limited to what a bigint and a Lua number can hold."""
    number = request.values.get(parameter, type=int)
    return None if number is None else max(0, min(number, 2**53))


def posted_time(field: str) -> datetime | None:
    """Return a form field that holds a time with its offset, or None if it holds anything else."""
    time = request.form.get(field, type=datetime.fromisoformat)
    return time if time and time.tzinfo else None


#: Sparkline size in SVG user units.
_WIDTH, _HEIGHT = 240, 40
#: Maximum and minimum time span of a sparkline.
_MAX_SPAN_SECONDS, _MIN_SPAN_SECONDS = 600.0, 60.0


def sparkline_points(points: list[tuple[float, float]]) -> str:
    """Return SVG polyline points, or an empty string for fewer than two samples."""
    points = [(at, number) for at, number in points if at >= clock.monotonic() - _MAX_SPAN_SECONDS]
    if len(points) < 2:
        return ""
    last, peak = points[-1][0], max(1.0, *(number for _, number in points))
    span = max(_MIN_SPAN_SECONDS, last - points[0][0])
    return " ".join(
        f"{_WIDTH * (1 - (last - at) / span):.1f},{_HEIGHT - 2 - (_HEIGHT - 4) * number / peak:.1f}"
        for at, number in points
    )
