"""The result of a check, for the status and the doctors."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Literal

Level = Literal["ok", "warning", "error"]


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    Attributes:
        code: Stable identifier of the check.
        level: ``ok``; ``warning`` if the system works but with loss, slowness or risk; ``error`` if it does not work or
            the transport can lose events repeatedly.
        what: Description of the result.
        do: The remedy, or empty if none is needed.
        consumer, topics: What a problem of `outbox status` concerns, if known. A queue's topic is ``queue/NAME``.
    """

    code: str
    level: Level
    what: str
    do: str = ""
    consumer: str | None = None
    topics: list[str] = field(default_factory=list, hash=False)

    def about(self, consumer: str | None = None, topics: Iterable[str] = ()) -> Finding:
        """Return a copy that names its subject."""
        return replace(self, consumer=consumer, topics=sorted(set(topics)))


def ok(code: str, what: str) -> Finding:
    """Create a finding that needs no action."""
    return Finding(code, "ok", what)


def warning(code: str, what: str, do: str) -> Finding:
    """Create a non-urgent finding."""
    return Finding(code, "warning", what, do)


def error(code: str, what: str, do: str) -> Finding:
    """Create a finding that needs immediate action."""
    return Finding(code, "error", what, do)


def split_remedy(message: str, do: str = "") -> tuple[str, str]:
    """Split an error message after its first sentence into problem and remedy. The remedy defaults to `do`."""
    what, _, rest = message.partition(". ")
    return what, rest or do
