"""Format durations, errors and untrusted text for display."""

from __future__ import annotations


def format_duration(seconds: float) -> str:
    """Format a duration in days, hours, minutes or seconds."""
    for unit, size in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def one_line(error: object) -> str:
    """Collapse an error message to one line. PostgreSQL messages often span several."""
    return " ".join(str(error).split())


def plain(text: str | None) -> str:
    """Escape control characters in untrusted text, so that a terminal does not interpret them."""
    if text is None:
        return "-"
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
