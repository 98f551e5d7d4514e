"""Other sessions' open transactions and their ages, for a role without ``pg_read_all_stats``.

That role would show every session's statements, in every database. Without it, PostgreSQL hides the start and the state
of another role's transaction, but not its IDs. Its age is therefore the greatest of three lower bounds:

* The time since its start, if that is visible.
* The time since this process first saw its virtual ID, which every transaction has.
* The age of an event with a later transaction ID, if it has written. This one needs no earlier observation.

The queries lock no application tables.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from psycopg import sql
from psycopg.rows import namedtuple_row

from outbox.postgres.schema import is_readable
from outbox.store.statements import Connection

#: Autovacuum has no user. The type of another role's backend is hidden.
_TRANSACTIONS: Final = """
    SELECT pid, application_name, usename::text, virtualxid, backend_xid::text, xact_start, state_change,
           starts_with(state, 'idle') AS is_idle, greatest(age(backend_xid), age(backend_xmin)) AS horizon_age,
           pg_postmaster_start_time() AS server_start, clock_timestamp() AS now
    FROM pg_catalog.pg_stat_activity JOIN pg_catalog.pg_locks USING (pid)
    WHERE datname = current_database() AND pid <> pg_backend_pid() AND virtualxid = virtualtransaction
      AND usename IS NOT NULL AND coalesce(backend_type, 'client backend') = 'client backend'
    ORDER BY backend_xid IS NULL
"""

#: One probe of outbox_xid for each running transaction and partition. The other conditions exclude events that were
#: restored from another cluster, whose IDs the relay has yet to replace.
_LATER_EVENTS: Final = """
    SELECT running::xid::text, later.created_at
    FROM pg_snapshot_xip(pg_current_snapshot()) AS running, LATERAL (
        SELECT created_at FROM {outbox}
        WHERE xid > running AND xid < pg_snapshot_xmax(pg_current_snapshot()) ORDER BY xid LIMIT 1
    ) later
    WHERE running::xid::text = ANY (%s) AND later.created_at > pg_postmaster_start_time()
"""

#: The server's start, the process ID and the virtual transaction ID.
_Identity = tuple[datetime, int, str]
#: By database address, when each transaction of the last observation was first seen, by the server's clock.
_first_seen: dict[tuple[str, int, str], dict[_Identity, datetime]] = {}


@dataclass(frozen=True, slots=True)
class OpenTransaction:
    """Another session's transaction in the current database.

    Attributes:
        seconds: A lower bound of its age, which is exact if the current role can see the session.
        idle_seconds: Time since its last statement finished. None while one is running, or if the session is hidden.
        horizon_age: The age, in transactions, of its snapshot or ID, which prevents VACUUM from removing newer dead
            rows. None if it has neither.
    """

    pid: int
    application: str
    role: str
    seconds: float
    idle_seconds: float | None
    horizon_age: int | None


def open_transactions(connection: Connection, outbox_schema: str | None = None) -> list[OpenTransaction]:
    """Return other sessions' transactions in this database, oldest first.

    Args:
        outbox_schema: The schema whose events date the transactions, if it has a readable outbox.
    """
    rows: list[Any] = connection.cursor(row_factory=namedtuple_row).execute(_TRANSACTIONS).fetchall()
    hidden_ids = [row.backend_xid for row in rows if row.backend_xid and not row.xact_start]
    later_events = _later_events(connection, outbox_schema, hidden_ids)
    address = connection.info.host, connection.info.port, connection.info.dbname
    seen_before = _first_seen.get(address, {})
    seen_now = {}
    found = []
    for row in rows:
        identity = row.server_start, row.pid, row.virtualxid
        seen_now[identity] = seen_before.get(identity, row.now)
        started_by = row.xact_start or min(seen_now[identity], later_events.get(row.backend_xid, row.now))
        seconds = (row.now - started_by).total_seconds()
        idle_seconds = (row.now - row.state_change).total_seconds() if row.is_idle else None
        found.append(
            OpenTransaction(row.pid, row.application_name, row.usename, seconds, idle_seconds, row.horizon_age)
        )
    _first_seen[address] = seen_now
    return sorted(found, key=lambda transaction: -transaction.seconds)


def _later_events(connection: Connection, schema: str | None, ids: list[str]) -> dict[str, datetime]:
    """Return, by running transaction ID, the time of the first event with a later one."""
    if not (ids and schema and is_readable(connection, schema, "outbox")):
        return {}
    query = sql.SQL(_LATER_EVENTS).format(outbox=sql.Identifier(schema, "outbox"))
    return dict(connection.execute(query, [ids]).fetchall())


def prepared_transactions(connection: Connection) -> list[tuple[str, str, float]]:
    """Return the identifier, owner and age in seconds of this database's prepared transactions."""
    return connection.execute(
        """
        SELECT gid, owner::text, extract(epoch FROM clock_timestamp() - prepared)::float8
        FROM pg_catalog.pg_prepared_xacts WHERE database = current_database() ORDER BY prepared
        """
    ).fetchall()
