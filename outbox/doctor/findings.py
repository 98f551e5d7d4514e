"""The doctors' warning thresholds, and which findings prevent a start."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from outbox.defaults import TRANSACTION_SECONDS as TRANSACTION_SECONDS
from outbox.diagnostics.findings import Finding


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


#: Outages, after which the checks must be repeated.
_OUTAGES: Final = frozenset({"database-unavailable", "redis-unavailable"})
#: Transient errors. The relay and consumers log them and wait for recovery.
_TRANSIENT: Final = frozenset({"redis-memory", "redis-aof", "redis-snapshot", "stream-unusable", "stale-relay"})
#: Warnings that can mean lost events, stalled streams or undetected errors.
_UNSAFE_WARNINGS: Final = frozenset({"database-synchronous-commit", "redis-cluster", "redis-info"})
#: Errors with which delivery works. Refusing to start would prevent the repair, or stop the unaffected events too.
#: ``checkpoints`` is not one, because it cannot tell a restored database from a copy of production.
_ADVISORY_ERRORS: Final = frozenset(
    {"consumer-gap", "default-partition-missing", "default-privileges", "table-unrecorded"}
)
#: Warnings that startup checks log, but that allow a strict start.
_ADVISORY_WARNINGS: Final = frozenset(
    {
        "concurrency-limit",
        "connection-limit",
        "database-copy",
        "database-fsync",
        "database-rights",
        "outbox-refused",
        "publication",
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
