"""Text cleanup, durations and times for values from environment variables, files and options."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Final

_UNIT_SECONDS: Final = {
    name: Decimal(seconds)
    for names, seconds in {
        "ms": "0.001",
        "s sec secs second seconds": "1",
        "m min mins minute minutes": "60",
        "h hr hrs hour hours": "3600",
        "d day days": "86400",
        "w week weeks": "604800",
    }.items()
    for name in names.split()
}
_TERM: Final = re.compile(r"(\d+(?:\.\d+)?|\.\d+)\s*([a-z]+)\s*")
#: A number such as 1.200, whose point is a thousands separator in many languages.
_GROUPED: Final = re.compile(r"(?<![\w.])([1-9]\d{0,2})\.(\d{3})(?![\d.]|[eE])")


def clean(value: str) -> str:
    """Remove a byte order mark, surrounding whitespace and enclosing quotes, which ``docker --env-file`` passes on."""
    value = value.removeprefix("\ufeff").strip()
    if len(value) > 1 and value[0] + value[-1] in ('""', "''", "\u201c\u201d", "\u2018\u2019"):
        return value[1:-1].strip()
    return value


def ungrouped(value: str) -> str:
    """Remove each point that may be a thousands separator."""
    return _GROUPED.sub(r"\1\2", value)


def duration(value: str, unit: str) -> str:
    """Convert a duration such as ``30s`` or ``1h30m`` to a number of `unit`. A plain number is returned unchanged.

    Raises:
        ValueError: The value is neither a number nor a duration.
    """
    try:
        float(value)
    except ValueError:
        terms = _TERM.findall(value)
    else:
        return value
    if not terms or _TERM.sub("", value) or any(name not in _UNIT_SECONDS for _, name in terms):
        raise ValueError(f"must be a number of {unit}, or a duration such as 0.5s, 250ms, 5m, 1h30m or 7d")
    return f"{sum(Decimal(number) * _UNIT_SECONDS[name] for number, name in terms) / _UNIT_SECONDS[unit]:f}"


def point_in_time(value: str, now: datetime) -> datetime:
    """Convert an ISO 8601 time, or a duration such as ``2h``, which is counted back from `now`.

    Raises:
        ValueError: The value is neither. A plain number has no unit, and so is not a duration.
    """
    value = value.strip()
    try:
        if value and not _TERM.sub("", value):
            return now.astimezone(UTC) - timedelta(seconds=float(duration(value, "seconds")))
        return datetime.fromisoformat(value)
    except (ValueError, OverflowError):
        raise ValueError("must be a time such as 2026-01-31T12:00:00+03:00 or a duration such as 2h") from None
