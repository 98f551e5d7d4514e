"""Checks of the built-in PostgreSQL functions that hosted services may refuse."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from outbox.diagnostics.findings import Finding, error, ok, warning
from outbox.store import Connection
from outbox.store.functions import refused_functions


@dataclass(frozen=True, slots=True)
class _Functions:
    """Functions with a common purpose. `consequence` is empty if nothing works without them."""

    signatures: tuple[str, ...]
    consequence: str = ""
    remedy: str = "GRANT EXECUTE on them to this role, or choose a service that supports them."


_COMMON: Final = (
    _Functions(
        (
            "pg_postmaster_start_time()",
            "pg_backend_pid()",
            "pg_is_in_recovery()",
            "pg_try_advisory_xact_lock(bigint)",
        )
    ),
    _Functions(("pg_advisory_xact_lock(bigint)",), "migrations fail"),
    _Functions(("pg_total_relation_size(regclass)", "pg_partition_tree(regclass)"), "table sizes cannot be reported"),
)
_FUNCTIONS: Final = {
    "outbox": (
        *_COMMON,
        _Functions(
            (
                "pg_current_xact_id()",
                "pg_current_snapshot()",
                "pg_visible_in_snapshot(xid8, pg_snapshot)",
                "pg_snapshot_xmin(pg_snapshot)",
                "pg_snapshot_xmax(pg_snapshot)",
                "pg_snapshot_xip(pg_snapshot)",
            )
        ),
        _Functions(
            ("pg_current_wal_lsn()", "pg_walfile_name(pg_lsn)"),
            "the relay cannot read the timeline to detect a failover",
            "After each failover, run `outbox new-epoch` before a relay starts "
            '(see "PostgreSQL failover, restore and move" in the manual).',
        ),
        _Functions(("pg_control_system()",), "the relay cannot distinguish clusters by their system identifier"),
        _Functions(
            (
                "pg_try_advisory_lock(bigint)",
                "pg_advisory_unlock_all()",
                "pg_try_advisory_xact_lock_shared(bigint)",
                "pg_lock_status()",
                "pg_notification_queue_usage()",
                "pg_notify(text, text)",
            ),
            "an idle relay finds new events only at its next poll",
        ),
    ),
    "consumer": (*_COMMON, _Functions(("pg_relation_size(regclass)",), "retention cleanup fails")),
}
_CALLED: Final = frozenset(
    {"pg_postmaster_start_time()", "pg_current_snapshot()", "pg_current_wal_lsn()", "pg_control_system()"}
)


def check_functions(connection: Connection, side: Literal["outbox", "consumer"], standby: bool) -> Iterator[Finding]:
    """Check that the current role can use the built-in functions that `side` needs.

    Args:
        standby: The server is in recovery, where WAL functions fail on any service.
    """
    signatures = [signature for group in _FUNCTIONS[side] for signature in group.signatures]
    refused = refused_functions(connection, signatures, () if standby else _CALLED)
    for group in _FUNCTIONS[side]:
        names = ", ".join(f"{name} ({refused[name]})" for name in group.signatures if name in refused)
        if names and group.consequence:
            yield warning("database-functions", f"the server refuses {names}, so {group.consequence}", group.remedy)
        elif names:
            yield error("database-functions", f"the server refuses {names}", group.remedy)
    if not refused:
        yield ok("database-functions", "all required functions are available")
