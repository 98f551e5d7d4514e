"""Find the warnings, errors and tracebacks of relays and workers that no injected fault justifies."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

import psycopg

#: The actions that a fault justifies, by a pattern for its tally key. No fault changes a permission, so none justifies
#: an action such as `checkpoints_denied`.
JUSTIFIED = {
    # Any fault delays some process, and so does a busy machine.
    "": "relay_waits relay_goes_on consumer_waits consumer_goes_on start_waits stream_failed claim_lost ledger_held",
    "frozen|deaf|paused": "handler_slow drain_expired not_handed_back",
    "(PostgreSQL|databases?) (frozen|deaf)": "connection_dropped snapshot_failed resync_stalled",
    "PostgreSQL|database|frozen|paused": "renewal_suspended",
    "Redis (frozen|deaf)": "deaf backfill_failed registration_failed",  # a Redis command times out
    # Its connection is closed, or the cluster is down.
    "(Redis|primaries) .*killed|lagging replica|replicas? takes? over": "deaf backfill_failed registration_failed",
    "Redis full|evictions": "stream_paused description_failed",  # it refuses the write
    "delet|trims": "pending_deleted",
    # Redis loses data.
    "flush|delet|trims|evictions|wrong type|destroyed|Redis .*(killed|restored|loading|replaced)|replica|empty": (
        "group_lost entries_missing jobs_lost redis_data_lost"
    ),
    "before a barrier|PostgreSQL (killed|failovers)|database (killed|restored|frozen and)": "commit_lost",
    # Another server becomes the primary.
    "PostgreSQL failovers|in a failover|database (restored|moved|frozen and)|outbox moved|during a backfill": (
        "epoch_opened rebased database_changed lease_acquired lease_waiting "
        "relay_missing"  # the relays are stopped meanwhile, or wait for the lease
    ),
    # It lacks commits. `Alarms` also checks that each report follows such a loss.
    "some lost|in a failover|database (restored|frozen and)|during a backfill": (
        "database_restored gap_backfilling backfill_failed events_lost lost_events_recorded "
        "copy_rows_kept"  # `KeptCopy` checks that the insertion of each such row was lost
    ),
    "dismissed": "gap_needs_start",
}
#: The error that the handlers raise at random.
INJECTED = "injected failure"
#: If the server or PgBouncer explains a lost connection, the error is named after its SQLSTATE.
_DISCONNECTS = ["OperationalError"] + [
    error.__name__
    for error in psycopg.OperationalError.__subclasses__()
    if (error.sqlstate or "").startswith(("08", "57P"))
]
#: An event is rerun silently after its first lost connection. The second is logged as a failure.
_LOST_CONNECTION = re.compile(rf"handler failed \(start \d.*({'|'.join(_DISCONNECTS)})")
_REUSED = re.compile(r"moved to dead_letters \(version_reused\): \w+ ([\w-]+)")
_RECORD = re.compile(r"^\S.*(?:\n[ \t].*)*", re.MULTILINE)  # continuation lines are indented
_LEVEL = re.compile(r"[\d-]+ [\d:,]+ ([A-Z]+) ")
_ACTION = re.compile(r" action=(\w+)$", re.MULTILINE)


def false_warnings(log: str, faults: Iterable[str], reusing: Collection[str] = ()) -> list[str]:
    """Return the unjustified records of a text log, and any output that is not a record.

    Args:
        faults: The tally keys of the injected faults.
        reusing: The IDs of the events that may be dead-lettered for their version.
    """
    names = "\n".join(faults)
    justified = {action for fault, each in JUSTIFIED.items() if re.search(fault, names) for action in each.split()}
    justified.add("start_danger")  # the servers are not configured for production, and faults change their settings
    justified.add("version_reused")  # the writers repeat some versions on purpose

    def is_false(record: str) -> bool:
        level, action = (found and found[1] for found in (_LEVEL.match(record), _ACTION.search(record)))
        if action in ("handler_failed", "failure_superseded") and INJECTED in record:
            return False
        if (reused := _REUSED.search(record)) and reused[1] in reusing:
            return False
        if _LOST_CONNECTION.search(record) and "PostgreSQL" in names:
            return False
        return "Traceback (most recent call last)" in record or not (level in ("DEBUG", "INFO") or action in justified)

    return [record for record in _RECORD.findall(log) if is_false(record)]


def describe(records: Iterable[str]) -> list[str]:
    """Return the start of the first false warning with each action."""
    first: dict[str | None, str] = {}
    for record in records:
        first.setdefault((found := _ACTION.search(record)) and found[1], f"false warning: {record[:1000]}")
    return list(first.values())
