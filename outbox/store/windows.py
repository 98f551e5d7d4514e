"""Read new and sealed events through snapshot windows.

Invariants:

* The relay reads **windows between two snapshots**, as PgQ does: the rows visible in `snap` and not in `prev`, ordered
  by position. Positions are assigned before commit, so a last-position cursor would miss late commits. Reading up to
  the oldest running transaction would stall on any open transaction and break per-key order.
* Windows miss nothing, because every committed row first becomes visible in some snapshot. They preserve per-key commit
  order, because transactions that change the same key block each other: the later event is never in an earlier window,
  and has the higher position within a window.
* A **sealed** batch is (prev, snap, after, last]. Every read returns the same rows in the same order, because
  visibility in a given snapshot never changes.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache, partial
from operator import itemgetter
from typing import Final, NamedTuple

import psycopg

from outbox.errors import AlreadySealed
from outbox.store.statements import DATA, POSITION, Connection, Queries, Row, fetch_rows
from outbox.store.wakeups import QUEUED_COMMITS

#: Maximum events that `WindowQueries.poll` fetches in a single statement.
_SMALL_WINDOW: Final = 20
#: A snapshot in which nothing is visible.
BEGINNING: Final = "1:1:"

#: `WindowQueries.poll`. The payloads that exceed their share of the byte limit are left out.
_POLL: Final = """
    WITH fresh AS MATERIALIZED (
        (SELECT * FROM {outbox}
         WHERE xid >= pg_snapshot_xmax(%(prev)s::pg_snapshot) AND xid < pg_snapshot_xmax(pg_current_snapshot())
         LIMIT %(small)s + 1)
        UNION ALL
        (SELECT * FROM {outbox} WHERE {committed_late} LIMIT %(small)s + 1)
    ){seal}
    SELECT page.*, pg_current_snapshot()::text, current_setting('synchronous_standby_names') <> '', {queued}, {token}
    FROM (SELECT) AS always
         LEFT JOIN (SELECT CASE WHEN octet_length(data) <= %(share)s THEN data END, {row} FROM fresh) page ON true
    WHERE {fence}
"""
#: Inserts what `BatchQueries.seal` would, if the poll returns its whole window with every payload. With a synchronous
#: standby, the relay must release the wake-up lock before it seals.
_SEAL: Final = """, sealed AS (
        INSERT INTO {outbox_batch} (seq, epoch, prev, snap, after, last, done, events, sealed_by)
        SELECT %(seq)s::bigint, %(epoch)s::int, %(prev)s::pg_snapshot, pg_current_snapshot(), min(position) - 1,
               max(position), true, count(*), pg_current_xact_id()
        FROM fresh
        HAVING count(*) BETWEEN 1 AND %(small)s AND every((octet_length(data) <= %(share)s) IS TRUE)
            AND current_setting('synchronous_standby_names') = ''
            AND (SELECT coalesce(max(seq), 0) FROM {outbox_batch}) + 1 = %(seq)s::bigint AND {fence}
        RETURNING seq, token
    ), parts AS (
        INSERT INTO {outbox_stream} (stream, seq, lanes, events)
        SELECT topic, seq, 1, count(*) FROM fresh, sealed GROUP BY topic, seq
    )"""


@dataclass(frozen=True, slots=True)
class Window:
    """The relay's read cursor: rows visible in `snap` and not in `prev`, at positions above `after`.

    `open` is true if such rows may remain. A closed window only carries `prev` forward.
    """

    prev: str
    snap: str
    after: int
    open: bool


#: The cursor of an outbox that has no batch.
INITIAL_WINDOW: Final = Window(prev=BEGINNING, snap=BEGINNING, after=0, open=False)


@dataclass(frozen=True, slots=True)
class Batch:
    """A sealed batch; `done` if it is the last of its window."""

    seq: int
    token: str
    epoch: int
    prev: str
    snap: str
    after: int
    last: int
    done: bool
    events: int

    @property
    def rest(self) -> Window:
        """The window from which to continue after this batch."""
        if self.done:
            return Window(prev=self.snap, snap=self.snap, after=self.last, open=False)
        return Window(prev=self.prev, snap=self.snap, after=self.last, open=True)


class NextBatch(NamedTuple):
    """The number and epoch of the batch that a poll may seal."""

    seq: int
    epoch: int


class Page(NamedTuple):
    """Consecutive rows of a window; `done` if they are its last. They have a `token` if they are already sealed."""

    rows: list[Row]
    done: bool
    token: str = ""


class Tail(NamedTuple):
    """A topic's events from a cursor onwards: how many are sealed, and the lowest version among all of them."""

    sealed: int
    lowest_version: int | None


@dataclass(frozen=True, slots=True)
class Poll:
    """The first page of the next window; `done` if no rows follow it.

    Attributes:
        has_synchronous_standby: ``synchronous_standby_names`` is set. `outbox.store.wakeups` needs this before every
            seal, and reading it here saves a round trip.
        queued_commits: The commits that wait for NOTIFY's lock, if they were counted. That saves a round trip too.
        token: The token of the batch, if the poll has sealed the rows.
    """

    window: Window
    rows: list[Row]
    done: bool
    has_synchronous_standby: bool
    queued_commits: int | None = None
    token: str = ""


class WindowQueries(Queries):
    """The relay's reads of outbox rows. Only `poll` can also write."""

    def force_generic_plans(self, connection: Connection) -> None:
        """Force generic plans, because planning over partitions takes three times as long as execution.

        Only index scans are enabled, since a plan may be cached while the tables are still small.
        """
        connection.execute(
            "SELECT set_config(name, value, false) FROM (VALUES ('plan_cache_mode', 'force_generic_plan'), "
            "('enable_seqscan', 'off'), ('enable_bitmapscan', 'off'), ('enable_sort', 'off'), ('jit', 'off')) "
            "AS settings (name, value)"
        )

    def advance(self, connection: Connection, window: Window) -> Window:
        """Return the window after a closed one: open if new rows are visible, otherwise closed with a newer `prev`.

        Scans outbox_xid twice (two probes per partition when idle) and locks no rows. Both xid bounds are needed, or
        every poll would scan a bulk transaction's uncommitted rows. MATERIALIZED prevents the planner from scanning the
        primary key for the minimum position.
        """
        [(snap, low)] = connection.execute(
            self._sql("""
            WITH fresh AS MATERIALIZED (
                SELECT position FROM {outbox}
                WHERE xid >= pg_snapshot_xmax(%(prev)s::pg_snapshot) AND xid < pg_snapshot_xmax(pg_current_snapshot())
                UNION ALL
                SELECT position FROM {outbox} WHERE {committed_late}
            )
            SELECT pg_current_snapshot()::text, min(position) FROM fresh WHERE {fence}
            """),
            {"prev": window.prev},
        )
        if low is None:
            return Window(prev=snap, snap=snap, after=window.after, open=False)
        return Window(prev=window.prev, snap=snap, after=low - 1, open=True)

    def poll(
        self,
        connection: Connection,
        window: Window,
        max_rows: int,
        max_bytes: int,
        count_queue: bool = False,
        seal_as: NextBatch | None = None,
    ) -> Poll:
        """Combine `advance` and the first `page`. A small window takes a single statement, which reduces latency.

        Args:
            seal_as: Let that statement also seal a small window, if it can. No topic may have lanes.

        Raises:
            AlreadySealed: Another relay has sealed that batch during the statement.
        """
        small_rows = min(_SMALL_WINDOW, max_rows)
        parameters = {"prev": window.prev, "small": small_rows, "share": max_bytes // small_rows}
        if seal_as:
            parameters |= seal_as._asdict()
        statement = _poll_statement(counts_queue=count_queue, seals=seal_as is not None)
        try:
            fresh = fetch_rows(connection, self._sql(statement), parameters)
        except psycopg.errors.UniqueViolation as error:
            raise AlreadySealed("the next batch was already sealed by another relay") from error
        snap, has_standby, queued, token = fresh[0][-4:]
        result = partial(Poll, has_synchronous_standby=has_standby, queued_commits=queued)
        if fresh[0][POSITION] is None:
            closed = Window(prev=snap, snap=snap, after=window.after, open=False)
            return result(closed, rows=[], done=True)
        if len(fresh) <= small_rows and _have_payloads(fresh):
            fresh.sort(key=itemgetter(POSITION))
            small = Window(prev=window.prev, snap=snap, after=fresh[0][POSITION] - 1, open=True)
            return result(small, rows=fresh, done=True, token=token or "")
        large = self.advance(connection, window)
        page = self.page(connection, large, max_rows, max_bytes)
        return result(large, rows=page.rows, done=page.done)

    def page(self, connection: Connection, window: Window, max_rows: int, max_bytes: int) -> Page:
        """Return the next rows of an open window.

        Stops at `max_rows`, or after the row that reaches `max_bytes` of payload. Scans the primary key from `after`
        and locks no rows.
        """
        parameters = {
            "after": window.after,
            "prev": window.prev,
            "snap": window.snap,
            "rows": max_rows,
            "bytes": max_bytes,
            "share": max_bytes // max_rows,
        }
        # If no payload exceeds its share of the limit, skip the running total, which doubles the cost.
        fetched = fetch_rows(
            connection,
            self._sql("""
            SELECT CASE WHEN octet_length(data) <= %(share)s THEN data END, {row}
            FROM {outbox} WHERE position > %(after)s AND {in_window} AND {fence} ORDER BY position LIMIT %(rows)s
            """),
            parameters,
        )
        if _have_payloads(fetched):
            return Page(fetched, done=len(fetched) < max_rows)
        fetched = fetch_rows(
            connection,
            self._sql("""
            SELECT data, {row}, bytes
            FROM (
                SELECT *, sum(octet_length(data)) OVER (ORDER BY position ROWS UNBOUNDED PRECEDING) AS bytes
                FROM {outbox} WHERE position > %(after)s AND {in_window} AND {fence} ORDER BY position LIMIT %(rows)s
            ) page
            WHERE bytes - octet_length(data) < %(bytes)s
            ORDER BY position
            """),
            parameters,
        )
        if len(fetched) >= max_rows:
            return Page(fetched, done=False)
        total_bytes = fetched[-1][-1]
        return Page(fetched, done=total_bytes < max_bytes)

    def read_batch(self, connection: Connection, batch: Batch, topic: str) -> list[Row]:
        """Return one topic's rows of a sealed batch, in order. Scans a primary key range."""
        return fetch_rows(
            connection,
            self._sql("""
            SELECT data, {row}
            FROM {outbox}
            WHERE position > %(after)s AND position <= %(last)s AND {in_window} AND topic = %(topic)s AND {fence}
            ORDER BY position
            """),
            {"after": batch.after, "last": batch.last, "prev": batch.prev, "snap": batch.snap, "topic": topic},
        )

    def tail(self, connection: Connection, topic: str, start: Window, unsealed: Window, limit: int) -> Tail | None:
        """Summarize a topic's committed events from `start` onwards. Those before `unsealed` count as sealed.

        Scans outbox_xid as `advance` does. Returns None if that finds more than `limit` events of any topic.
        """
        statement = self._sql("""
            WITH scanned AS (
                SELECT xid, position, topic, version FROM {outbox}
                WHERE xid >= pg_snapshot_xmax(%(prev)s::pg_snapshot) AND xid < pg_snapshot_xmax(pg_current_snapshot())
                UNION ALL
                SELECT xid, position, topic, version FROM {outbox} WHERE {committed_late}
                LIMIT %(limit)s + 1
            )
            SELECT count(*), count(*) FILTER (WHERE is_wanted AND is_sealed), min(version) FILTER (WHERE is_wanted)
            FROM (
                SELECT version,
                    topic = %(topic)s
                        AND (position > %(after)s OR NOT pg_visible_in_snapshot(xid, %(snap)s::pg_snapshot)),
                    pg_visible_in_snapshot(xid, %(end_prev)s::pg_snapshot)
                        OR position <= %(end_after)s AND pg_visible_in_snapshot(xid, %(end_snap)s::pg_snapshot)
                FROM scanned
            ) AS events (version, is_wanted, is_sealed)
            WHERE {fence}
        """)
        parameters = {
            "topic": topic,
            "limit": limit,
            "prev": start.prev,
            "snap": start.snap,
            "after": start.after,
            "end_prev": unsealed.prev,
            "end_snap": unsealed.snap,
            "end_after": unsealed.after,
        }
        [(scanned, sealed, lowest_version)] = connection.execute(statement, parameters)
        if scanned > limit:
            return None
        return Tail(sealed, lowest_version)


@cache
def _poll_statement(*, counts_queue: bool, seals: bool) -> str:
    """Omit the unused parts. PostgreSQL checks their privileges, and logs an INSERT even if it inserts no row."""
    statement = _POLL.replace("{queued}", QUEUED_COMMITS if counts_queue else "NULL")
    statement = statement.replace("{seal}", _SEAL if seals else "")
    return statement.replace("{token}", "(SELECT token::text FROM sealed)" if seals else "NULL")


def _have_payloads(rows: list[Row]) -> bool:
    """Return whether the query returned every payload. It omits those that exceed their share of the byte limit."""
    return all(row[DATA] is not None for row in rows)
