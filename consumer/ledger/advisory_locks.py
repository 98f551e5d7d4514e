"""Keep the application's session advisory locks until the event's transaction ends.

An application commits and then unlocks. In a handler, its commit waits for the event's, so the lock must wait too.

PostgreSQL grants a lock at once to a session that already holds it in the same mode, so no statement here waits.
pg_locks does not distinguish session locks from transaction locks, so each statement covers both. Reading it briefly
blocks the server's lock manager, so keep these statements off an event's usual path.
"""

from __future__ import annotations


def _for_each_lock(function: str) -> str:
    """Return a query that calls `function`, or its shared variant, for each advisory lock of the session."""
    one_key = "classid::bigint << 32 | objid::bigint"
    two_keys = "classid::integer, objid::integer"
    return f"""
        SELECT CASE
            WHEN objsubid = 1 AND mode = 'ExclusiveLock' THEN pg_catalog.{function}({one_key})::text
            WHEN objsubid = 1 THEN pg_catalog.{function}_shared({one_key})::text
            WHEN mode = 'ExclusiveLock' THEN pg_catalog.{function}({two_keys})::text
            ELSE pg_catalog.{function}_shared({two_keys})::text
        END
        FROM pg_catalog.pg_locks WHERE locktype = 'advisory' AND pid = pg_catalog.pg_backend_pid()
    """  # noqa: S608 - constants


#: Takes each lock again as a transaction lock, which no unlock releases.
LOCK_FOR_TRANSACTION = _for_each_lock("pg_advisory_xact_lock")
#: Takes each lock again as a session lock, which no rollback releases.
LOCK_FOR_SESSION = _for_each_lock("pg_advisory_lock")
#: Undoes `LOCK_FOR_SESSION`. PostgreSQL counts how often a session has taken a lock, so the application's remain.
UNLOCK_FOR_SESSION = _for_each_lock("pg_advisory_unlock")
UNLOCK_ALL = "SELECT pg_catalog.pg_advisory_unlock_all()"
