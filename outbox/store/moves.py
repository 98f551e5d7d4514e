"""Detect and adopt an outbox that was moved to another PostgreSQL cluster.

Transaction ids and snapshots are valid only in the cluster that issued them. Elsewhere, a new event can get an id
that an old snapshot treats as already published. Snapshots exist in two places:

* In sealed batches. Each batch stores the id of the transaction that inserted it, which equals the row's ``xmin``
  until a dump or logical replication inserts the row again. `locate` compares them; `adopt` discards the batches.
* In a relay's memory. A pooler can switch servers between any two statements, so each statement that depends on the
  relay's state contains a `fence`.

See docs/explanation/decisions.md#batches-reveal-a-move-to-another-cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final, LiteralString

import psycopg
from psycopg import sql

from outbox.errors import AlreadySealed

_log = logging.getLogger("outbox.relay")  # the name is public: applications configure it

#: Longest time for which a frozen relay can hold the adoption lock.
_IDLE_TIMEOUT_SECONDS = 2

#: Reported by status and doctor until a relay has adopted the outbox.
NOT_ADOPTED: Final = (
    "the outbox was moved from another PostgreSQL cluster, and no relay has adopted it yet. "
    "Start a relay once the copy is complete; if one is running, check its log"
)
_CHANGED: Final = "the database behind the relay connection has changed"
_TABLES: Final = ("outbox", "outbox_batch", "outbox_stream", "outbox_group", "outbox_epoch")

_LOCATE: Final = """
    WITH batches AS (
        (SELECT xmin, sealed_by, snap FROM {outbox_batch} ORDER BY seq DESC LIMIT 1)
        UNION ALL
        -- A relay that predates outbox_0007 may have sealed further batches without noticing the move.
        (SELECT xmin, sealed_by, snap FROM {outbox_batch} ORDER BY seq LIMIT 1)
    )
    SELECT extract(epoch FROM pg_postmaster_start_time()),
           (SELECT coalesce(max(epoch), 0) FROM {outbox_epoch}),
           EXISTS (
               SELECT FROM batches
               WHERE pg_snapshot_xmax(snap) > pg_snapshot_xmax(pg_current_snapshot())
                  OR coalesce(
                      sealed_by::xid <> xmin,
                      -- Without sealed_by: the row was inserted before its own snapshot was taken (modulo 2^32).
                      (xmin::text::bigint - pg_snapshot_xmax(snap)::text::bigint)::bit(32)::integer < 0)
           )
           -- An event whose transaction has not finished here: the only evidence if no batch was copied.
           OR NOT coalesce(
               pg_visible_in_snapshot((SELECT xid FROM {outbox} ORDER BY xid DESC LIMIT 1), pg_current_snapshot()),
               true)
"""

# Plain SQL has no RAISE, and a function would need a new grant, so the error comes from a failing cast.
_FENCE: Final = """(
    SELECT CASE
        WHEN extract(epoch FROM pg_postmaster_start_time()) = {server_started}
         AND (SELECT sealed_by::xid = xmin FROM {outbox_batch} ORDER BY seq DESC LIMIT 1) IS NOT FALSE
         AND NOT EXISTS (SELECT FROM {outbox_epoch} WHERE epoch > {epoch} AND adopted)
        THEN 'true' ELSE {changed} END
)::boolean"""


@dataclass(frozen=True, slots=True)
class Location:
    """The server on which an outbox was found, and its state there.

    Attributes:
        server_started: Start time of the server in Unix seconds, to the microsecond. Unlike the system identifier, it
            differs between physical copies.
        epoch: The newest epoch.
        moved: The outbox holds another cluster's transaction ids and must be adopted.
    """

    server_started: Decimal
    epoch: int
    moved: bool


def locate(connection: psycopg.Connection[Any], schema: str) -> Location:
    """Identify the server and check for a move, in one read-only statement. Probes indexes only."""
    row = connection.execute(_compose(_LOCATE, schema)).fetchone()
    assert row is not None
    return Location(*row)


def fence(schema: str, location: Location) -> sql.Composed:
    """Return an SQL condition that fails its statement if state read at `location` is no longer valid.

    That is the case on another server, after a restore in place, and after another relay's adoption. The condition
    raises instead of being false because an empty result would mean "no more events". See `fenced`.
    """
    return _compose(_FENCE, schema, server_started=location.server_started, epoch=location.epoch, changed=_CHANGED)


@contextmanager
def fenced() -> Iterator[None]:
    """Translate the error of a failed `fence`.

    Raises:
        AlreadySealed: A fence failed; the relay must reload its state.
    """
    try:
        yield
    except psycopg.errors.InvalidTextRepresentation as error:
        if _CHANGED not in str(error):  # PostgreSQL quotes the rejected value in every locale
            raise
        _log.warning("%s; reloading the state of the outbox", _CHANGED, extra={"action": "database_changed"})
        raise AlreadySealed(_CHANGED) from error


def adopt(connection: psycopg.Connection[Any], schema: str, timeline: int | None) -> None:
    """Reset a moved outbox so that every retained event is published in a new epoch, in order of position.

    Runs in one transaction, which blocks other relays but not producers. Does nothing if another relay was first.

    Args:
        connection: In autocommit mode.
        timeline: The server's timeline, stored with the new epoch.
    """

    def execute(statement: LiteralString) -> psycopg.Cursor[Any]:
        return connection.execute(_compose(statement, schema, timeline=timeline))

    with connection.transaction():
        milliseconds = round(_IDLE_TIMEOUT_SECONDS * 1000)
        connection.execute(sql.SQL("SET LOCAL idle_in_transaction_session_timeout = {}").format(milliseconds))
        execute("LOCK TABLE {outbox_batch} IN ACCESS EXCLUSIVE MODE")
        if not locate(connection, schema).moved:
            return
        # Ids that are unassigned or still running here would keep their events out of the first window.
        execute("""
            UPDATE {outbox} SET xid = pg_current_xact_id()
            WHERE xid >= pg_snapshot_xmin(pg_current_snapshot())
              AND NOT pg_visible_in_snapshot(xid, pg_current_snapshot())
        """)
        execute("DELETE FROM {outbox_stream}")
        execute("DELETE FROM {outbox_batch}")
        execute("UPDATE {outbox_group} SET acked = 0")
        execute("""
            INSERT INTO {outbox_epoch} (epoch, timeline, adopted)
            SELECT max(epoch) + 1, {timeline}, true FROM {outbox_epoch}
        """)
        [(events,)] = execute("SELECT count(*) FROM {outbox}").fetchall()
    _log.error(
        "the outbox was moved or restored from a dump: publishing all %d retained events in a new epoch; "
        "consumers skip those they have already applied",
        events,
        extra={"action": "rebased", "events": events},
    )


def _compose(statement: LiteralString, schema: str, **literals: object) -> sql.Composed:
    return sql.SQL(statement).format(**{table: sql.Identifier(schema, table) for table in _TABLES}, **literals)
