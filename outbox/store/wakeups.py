"""The lock and channel with which a relay asks producers for a notification.

NOTIFY serializes commits, so the trigger ``outbox_wake`` notifies only if it cannot take the lock in shared mode, and
then once per transaction.

Invariants:

* While a relay holds the lock, every producer has either ended its transaction or will notify at commit.
* A relay does not keep the lock under synchronous replication. A transaction that notifies holds a server-wide lock
  while it waits for the standby, and would block producers that commit locally. A reload can name a standby at any
  time, so every poll reads that setting (see `outbox.store.windows.Poll`).
* The holder commits locally, which makes no difference while no standby is named. Otherwise a reload between two polls
  could leave it waiting for a standby, unable to release the lock.
* The holder waits for its flushes even if ``synchronous_commit`` is off. Producers may still wait for theirs, and the
  duration of a seal is how `outbox.relay.sleep` knows the rate at which they would queue.
* The server ends the session of a holder that stops sending statements, inside or outside a transaction.
"""

from __future__ import annotations

from typing import Final

from psycopg import sql

from outbox.postgres.poolers import is_pooled
from outbox.store.statements import Connection

_ACQUIRE: Final = sql.SQL("""
    LISTEN {channel};
    SET idle_session_timeout = {timeout_ms};
    SET idle_in_transaction_session_timeout = {timeout_ms};
    SET synchronous_commit = local;
    SELECT pg_try_advisory_lock({key}) WHERE current_setting('synchronous_standby_names') = ''
""")
_RELEASE: Final = """
    SELECT pg_advisory_unlock_all();
    UNLISTEN *;
    RESET idle_session_timeout;
    RESET idle_in_transaction_session_timeout;
    RESET synchronous_commit
"""
#: The commits, in every database of the server, that wait for NOTIFY's lock: the one on "database 0". Counting briefly
#: blocks the lock manager. The function behind pg_locks is called directly, so that only one privilege is needed.
QUEUED_COMMITS: Final = """(
    SELECT count(*) FROM pg_lock_status()
    WHERE locktype = 'object' AND classid = 'pg_database'::regclass AND objid = 0 AND NOT granted)"""


def prepare_session(connection: Connection, schema: str) -> int | None:
    """Prepare a session for `acquire` and return the schema's lock key, or None if it must not take the lock.

    A pooler would pass the lock on to other clients, and PREPARE TRANSACTION fails after NOTIFY.
    """
    if is_pooled(connection):
        return None
    row = connection.execute(
        """
        SELECT hashtextextended(%s, 14) WHERE current_setting('max_prepared_transactions') = '0'
            AND has_function_privilege('pg_try_advisory_lock(bigint)', 'EXECUTE')
            AND has_function_privilege('pg_advisory_unlock_all()', 'EXECUTE')
            AND has_function_privilege('pg_lock_status()', 'EXECUTE')
        """,
        (schema,),
    ).fetchone()
    if row is None:
        return None
    # The idle timeouts cannot end a session that is blocked sending notifications or a result.
    connection.execute("SET tcp_user_timeout = '30s'")
    return int(row[0])


def acquire(connection: Connection, key: int, timeout_seconds: float) -> bool:
    """Take the lock and listen. Return False, with the session unchanged, if the lock is not available.

    An open producer transaction or another relay may have it, or a synchronous standby may be named.

    Args:
        timeout_seconds: The time without a statement after which the server ends the session.
    """
    statement = _ACQUIRE.format(
        channel=sql.Identifier(f"outbox_wake_{key % 2**64:x}"),
        timeout_ms=round(timeout_seconds * 1000),
        key=key,
    )
    cursor = connection.execute(statement, prepare=False)
    while cursor.nextset():  # the last statement has the result
        pass
    is_locked = cursor.fetchone() == (True,)
    if not is_locked:
        release(connection)
    return is_locked


def release(connection: Connection) -> None:
    """Undo `acquire`."""
    connection.execute(_RELEASE, prepare=False)


def read_notifications(connection: Connection) -> bool:
    """Discard the notifications that arrived after the last result, and return whether there were any. Never blocks.

    Raises:
        psycopg.OperationalError: The server has closed the connection.
    """
    connection.pgconn.consume_input()
    was_notified = False
    while connection.pgconn.notifies():
        was_notified = True
    return was_notified
