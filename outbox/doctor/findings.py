"""Findings, their severity and the warning thresholds."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from outbox.defaults import TRANSACTION_SECONDS as TRANSACTION_SECONDS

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


@dataclass(frozen=True, slots=True)
class Limits:
    """Warning thresholds.

    Attributes:
        transaction_seconds: Age of any open transaction in the database. Default 1 hour.
        idle_seconds: Time spent idle in a transaction. Default 1 minute.
        clock_seconds: Clock skew between PostgreSQL, Redis and this machine. Default 5.
        silent_seconds: Time without an acknowledgement from a group that has a backlog. Default 1 day.
        memory_share: Redis memory usage as a fraction of the relay's pause threshold. Default 0.75.
    """

    transaction_seconds: float = TRANSACTION_SECONDS
    idle_seconds: float = 60
    clock_seconds: float = 5
    silent_seconds: float = 86_400
    memory_share: float = 0.75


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


#: Outages, after which the checks must be repeated.
_OUTAGES: Final = frozenset({"database-unavailable", "redis-unavailable"})
#: Transient errors. The relay and consumers log them and wait for recovery.
_TRANSIENT: Final = frozenset({"redis-memory", "redis-aof", "redis-snapshot", "stream-unusable", "stale-relay"})
#: Warnings that can mean lost events, stalled streams or undetected errors.
_UNSAFE_WARNINGS: Final = frozenset({"database-synchronous-commit", "redis-cluster", "redis-info"})
#: Errors with which delivery works. Refusing to start would prevent the repair, or stop the unaffected events too.
#: ``checkpoints`` is not one, because it cannot tell a restored database from a copy of production.
_ADVISORY_ERRORS: Final = frozenset({"consumer-gap", "default-partition-missing", "table-unrecorded"})
#: Warnings that startup checks log, but that allow a strict start.
_ADVISORY_WARNINGS: Final = frozenset(
    {
        "concurrency-limit",
        "connection-limit",
        "database-copy",
        "database-fsync",
        "database-rights",
        "publication",
        "search-path",
    }
)


def dangerous(finding: Finding) -> bool:
    """Return whether the finding is a persistent risk of loss or stalling, which prevents a strict start."""
    if finding.level == "error":
        return finding.code not in _OUTAGES | _TRANSIENT | _ADVISORY_ERRORS
    return finding.level == "warning" and finding.code in _UNSAFE_WARNINGS


def is_advisory(finding: Finding) -> bool:
    """Return whether startup checks log the finding although it does not prevent a strict start."""
    if finding.level == "error":
        return finding.code in _ADVISORY_ERRORS
    return finding.level == "warning" and finding.code in _ADVISORY_WARNINGS


def is_outage(finding: Finding) -> bool:
    """Return whether the finding reports an unavailable server, whose checks are therefore incomplete."""
    return finding.code in _OUTAGES
