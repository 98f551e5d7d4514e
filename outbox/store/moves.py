"""Detect and adopt an outbox that was moved to another PostgreSQL cluster.

Transaction ids and snapshots are valid only in the cluster that issued them. Elsewhere, a new event can get an id
that an old snapshot treats as already published. Snapshots exist in two places:

* In sealed batches. Each batch stores the id of the transaction that inserted it, which equals the row's ``xmin``
  until a dump or logical replication inserts the row again. `locate` compares them; `adopt` replaces the ids.
* In a relay's memory. A pooler can switch servers between any two statements, so each statement that depends on the
  relay's state contains a `fence`.

If the two ids match by coincidence, the new counter had already passed the batch's snapshot, which then hides no later
event. A batch that is stored without an id counts as moved if ``xmin`` precedes its snapshot. An event or
snapshot ahead of the cluster's counter also proves a move, which covers an outbox without batches.

See INTERNALS.md#batches-reveal-a-move-to-another-cluster.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from decimal import Decimal
from typing import Any, Final, LiteralString

import psycopg
from psycopg import sql

from outbox.errors import AlreadySealed
from outbox.loggers import Logger
from outbox.postgres import row_security

_log = Logger("outbox.relay")  # the name is public: applications configure it

#: Longest time for which a frozen relay can hold the adoption lock.
_IDLE_TIMEOUT_SECONDS = 2
#: Transaction ids that an adoption uses up per statement, which must end within any ``statement_timeout``.
_IDS_PER_STATEMENT = 10_000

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
        -- Further batches without an id may have been sealed after the move.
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
               true),
           '{outbox_batch}'::regclass::oid
"""

# Plain SQL has no RAISE, and a function would need a new grant, so the error comes from a failing cast.
_FENCE: Final = """(
    SELECT CASE
        WHEN extract(epoch FROM pg_postmaster_start_time()) = {server_started}
         AND '{outbox_batch}'::regclass::oid = {table_oid}::oid
         AND (SELECT sealed_by::xid = xmin FROM {outbox_batch} ORDER BY seq DESC LIMIT 1) IS NOT FALSE
         AND NOT EXISTS (SELECT FROM {outbox_epoch} WHERE epoch > {epoch} AND adopted)
        THEN 'true' ELSE {changed} END
)::boolean"""

# `_RENUMBER` needs id 1, one finished id per batch, and one more as the bound of the last snapshot.
_MISSING_IDS: Final = """
    SELECT (SELECT coalesce(max(seq) - min(seq) + 1, 0) FROM {outbox_batch}) + 2
           + (SELECT count(*) FROM pg_snapshot_xip(pg_current_snapshot()))
           - least(pg_snapshot_xmax(pg_current_snapshot()), pg_current_xact_id())::text::bigint
"""

# A copy that is not one snapshot can have a batch without its streams, or progress without its batches.
_DISCARD_INCOMPLETE: Final = (
    """
    DELETE FROM {outbox_batch} WHERE seq >= (
        SELECT min(seq) FROM (SELECT seq FROM {outbox_batch} EXCEPT SELECT seq FROM {outbox_stream}) AS incomplete)
    """,
    "DELETE FROM {outbox_stream} WHERE seq > (SELECT coalesce(max(seq), 0) FROM {outbox_batch})",
    """
    UPDATE {outbox_group} SET acked = newest
    FROM (SELECT coalesce(max(seq), 0) AS newest FROM {outbox_batch}) AS batches WHERE acked > newest
    """,
)

# The copied ids and snapshots still agree with each other, so they identify each batch's events one last time. Each
# batch then becomes a window with a single id from this cluster's past. One statement, because a transaction that is
# running in its snapshot keeps its id, which therefore must not be visible in any batch.
_RENUMBER: Final = """
    WITH running AS (
        SELECT x::text::bigint AS id FROM pg_snapshot_xip(pg_current_snapshot()) x
    ), oldest AS (
        SELECT * FROM {outbox_batch} ORDER BY seq LIMIT 1
    ), ids AS (
        SELECT id, (SELECT seq FROM oldest) + row_number() OVER (ORDER BY id) - 1 AS seq
        FROM generate_series(
            2, (SELECT max(seq) - min(seq) + 2 FROM {outbox_batch}) + (SELECT count(*) FROM running)) AS id
        WHERE id NOT IN (SELECT id FROM running)
    ), candidates AS (
        SELECT position, id FROM ids JOIN {outbox_batch} b USING (seq), LATERAL (
            SELECT position FROM {outbox}
            WHERE position > b.after AND position <= b.last
              AND NOT pg_visible_in_snapshot(xid, b.prev) AND pg_visible_in_snapshot(xid, b.snap)
            OFFSET 0  -- keeps the range scan per batch
        ) AS sealed
        UNION ALL
        -- Other events are unsealed, unless retention has deleted their batch. The id alone does not show that,
        -- because an event that was recorded in this cluster can have any id.
        SELECT position, CASE
            WHEN (pg_visible_in_snapshot(xid, prev) OR pg_visible_in_snapshot(xid, snap) AND position <= after)
             AND created_at <= sealed_at AND position <= (SELECT max(last) FROM {outbox_batch})
            THEN 1 ELSE pg_current_xact_id()::text::bigint END
        FROM {outbox} LEFT JOIN oldest ON true
    ), renumbered AS (
        UPDATE {outbox} o SET xid = new.id::text::xid8
        FROM (SELECT position, min(id) AS id FROM candidates GROUP BY position) AS new WHERE o.position = new.position
    ), deleted AS (
        -- The relay's role cannot update batches.
        DELETE FROM {outbox_batch} b USING ids WHERE b.seq = ids.seq RETURNING b.*, id
    )
    INSERT INTO {outbox_batch} (seq, token, epoch, prev, snap, after, last, done, events, sealed_at, sealed_by)
    SELECT seq, token, epoch, concat(least(first, id), ':', id, ':', xip)::pg_snapshot,
           concat(least(first, id + 1), ':', id + 1, ':', xip)::pg_snapshot,
           after, last, true, events, sealed_at, pg_current_xact_id()
    FROM deleted, LATERAL (
        SELECT min(r.id) AS first, string_agg(r.id::text, ',' ORDER BY r.id) AS xip
        FROM running r WHERE r.id < deleted.id
    ) AS earlier
"""


@dataclass(frozen=True, slots=True)
class Location:
    """The server on which an outbox was found, and its state there.

    Attributes:
        server_started: Start time of the server in Unix seconds, to the microsecond. Unlike the system identifier, it
            differs between physical copies.
        epoch: The newest epoch.
        moved: The outbox holds another cluster's transaction ids and must be adopted.
        table_oid: The OID of ``outbox_batch``, which changes when a restore recreates the table.
    """

    server_started: Decimal
    epoch: int
    moved: bool
    table_oid: int


def locate(connection: psycopg.Connection[Any], schema: str) -> Location:
    """Identify the server and check for a move, in one read-only statement. Probes indexes only."""
    [row] = connection.execute(_compose(_LOCATE, schema))
    return Location(*row)


def fence(schema: str, location: Location) -> sql.SQL:
    """Return an SQL condition that fails its statement if state read at `location` is no longer valid.

    That is the case on another server, after a restore in place, and after another relay's adoption. The condition
    raises instead of being false because an empty result would mean "no more events". See `fenced`.
    """
    return _compose(_FENCE, schema, **asdict(location), changed=_CHANGED)


def is_fence_error(error: BaseException) -> bool:
    """Return whether a `fence` raised this error. PostgreSQL quotes the rejected value in every locale."""
    return isinstance(error, psycopg.errors.InvalidTextRepresentation) and _CHANGED in str(error)


@contextmanager
def fenced() -> Iterator[None]:
    """Translate the error of a failed `fence`.

    Raises:
        AlreadySealed: A fence failed; the relay must reload its state.
    """
    try:
        yield
    except psycopg.errors.InvalidTextRepresentation as error:
        if not is_fence_error(error):
            raise
        _log.warning("%s; reloading the state of the outbox", _CHANGED, extra={"action": "database_changed"})
        raise AlreadySealed(_CHANGED) from error


def adopt(connection: psycopg.Connection[Any], schema: str, timeline: int | None) -> None:
    """Give a moved outbox transaction ids and snapshots of this cluster, and open an epoch.

    Every batch keeps its number, token and events, so the groups' progress and the consumers' positions remain valid.
    The change is one transaction, which blocks other relays but not producers. Does nothing if another relay was first,
    or if batches are still being copied.

    Args:
        connection: In autocommit mode.
        timeline: The server's timeline, stored with the new epoch.
    """

    def execute(statement: LiteralString) -> psycopg.Cursor[Any]:
        return connection.execute(_compose(statement, schema, timeline=timeline))

    def missing_ids() -> int:
        [(missing,)] = execute(_MISSING_IDS).fetchall()
        return int(missing)

    while (missing := missing_ids()) > 0:  # a new cluster can have run fewer transactions than there are batches
        use_ids = sql.SQL("DO $$ BEGIN FOR i IN 1..{} LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$")
        connection.execute(use_ids.format(min(missing, _IDS_PER_STATEMENT)))
    with connection.transaction():
        milliseconds = round(_IDLE_TIMEOUT_SECONDS * 1000)
        connection.execute(sql.SQL("SET LOCAL idle_in_transaction_session_timeout = {}").format(milliseconds))
        execute("LOCK TABLE {outbox_batch} IN ACCESS EXCLUSIVE MODE")
        if not locate(connection, schema).moved or missing_ids() > 0:
            return
        for statement in (*_DISCARD_INCOMPLETE, _RENUMBER):
            execute(statement)
        execute("""
            INSERT INTO {outbox_epoch} (epoch, timeline, adopted)
            SELECT max(epoch) + 1, {timeline}, true FROM {outbox_epoch}
        """)
        [(events,)] = execute("SELECT count(*) FROM {outbox}").fetchall()
    _log.error(
        "the outbox was moved or restored from a dump: adopted its %d retained events in a new epoch; "
        "republishing unacknowledged events",
        events,
        extra={"action": "rebased", "events": events},
    )


def _compose(statement: LiteralString, schema: str, **literals: object) -> sql.SQL:
    tables = {table: sql.Identifier(schema, table) for table in _TABLES}
    return sql.SQL(row_security.compose(statement, {**tables, **literals}, _TABLES))
