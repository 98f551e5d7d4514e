"""Diagnostic checks of the servers and their configuration, with remedies.

`examine` is read-only and reports an unavailable server as a finding instead of raising. Finding codes are stable and
documented in docs/reference/doctor.md. The server checks are shared with the consumer.

- `findings`: the warning thresholds, and which findings prevent a start.
- `examination`: the PostgreSQL connection for the checks, and the collector of their findings.
- `postgres_checks`: checks of PostgreSQL settings, transactions, privileges and partitions.
- `search_path`: the check for a search path that the library's tables do not follow.
- `function_checks`: checks of the built-in PostgreSQL functions that hosted services may refuse.
- `redis_checks`: checks of Redis settings, persistence, replication and ACL permissions.
- `clock_checks`: the check for clock skew.
- `outbox_checks`: checks of the outbox tables, retention, consumer groups and publishing.
- `table_checks`: checks of the tables that record their own changes.
- `relay`: the sequence of checks for a relay.
- `consumer_database`: the checks that the dashboard runs on a database that has only consumer tables.
- `preflight`: running the checks at startup.
"""

from typing import TYPE_CHECKING

from outbox.diagnostics.findings import Finding, error, ok, warning
from outbox.doctor.clock_checks import clocks
from outbox.doctor.examination import Examination, connect
from outbox.doctor.findings import TRANSACTION_SECONDS, Limits, dangerous
from outbox.doctor.function_checks import check_functions
from outbox.doctor.postgres_checks import check_grants

__all__ = [
    "TRANSACTION_SECONDS",
    "Examination",
    "Finding",
    "Limits",
    "check_functions",
    "check_grants",
    "clocks",
    "connect",
    "dangerous",
    "error",
    "examine",
    "ok",
    "warning",
]

if TYPE_CHECKING:
    from outbox.doctor.relay import examine
else:

    def __getattr__(name: str) -> object:
        """Import on first use, because a worker needs the shared checks but not the relay's."""
        if name != "examine":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from outbox.doctor.relay import examine

        return examine
