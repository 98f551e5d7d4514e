"""Partition maintenance for the outbox and the ledger: create partitions in advance and drop expired ones.

Partitions and their bounds come from the catalog, never from names, because a DBA may attach, detach or move them. Only
managed partitions (`Partition.ours`) are dropped. Failures are logged periodically and retried with backoff. Meanwhile,
rows of the affected range go to the default partition and processing continues.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, LiteralString, NamedTuple

import psycopg
from psycopg import sql

from outbox.retry import is_database_unavailable
from outbox.text.formatting import one_line

Connection = psycopg.Connection[Any]

_log = logging.getLogger("outbox.partitions")

#: Maximum rows moved from the default partition to a new one. A range with more stays in the default partition.
MOVED_ROWS: Final = 10_000
#: Exponential backoff: initial delay, maximum after lock contention, and maximum after other failures.
_FIRST_PAUSE_SECONDS, _LOCK_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 5.0, 30.0, 600.0
_REMIND_SECONDS = 600.0
#: Lock failures after which the log level becomes WARNING.
_PATIENCE = 10
_UNBOUNDED: Final = {"MINVALUE": -(1 << 63), "MAXVALUE": 1 << 63}


class Partition(NamedTuple):
    """An attached partition.

    Attributes:
        low, high: Its range [low, high), in whole partitioning units. Empty for the default partition.
        default: It is the default partition.
        ours: It is managed: a plain table in its parent's schema, named after its bounds, and owned by the parent's
            owner or by a role whose privileges the current role has.
    """

    schema: str
    name: str
    low: int
    high: int
    default: bool
    ours: bool


class _NeedsLock(Exception):
    """A range that was assumed to be idle has received rows."""


@contextmanager
def _brief(connection: Connection) -> Iterator[None]:
    """Open a transaction for locks that block all writers.

    Lock waits are short, and PostgreSQL terminates the session if this process freezes or its host fails.

    Raises:
        psycopg.OperationalError: PostgreSQL terminated the idle transaction.
    """
    try:
        with connection.transaction():
            connection.execute("SET LOCAL lock_timeout = '250ms'")
            connection.execute("SET LOCAL idle_in_transaction_session_timeout = '2s'")
            yield
    except psycopg.errors.IdleInTransactionSessionTimeout as error:
        raise psycopg.OperationalError(f"PostgreSQL did not wait for this process: {one_line(error)}") from error


class Partitions:
    """Maintains the partitions of one table and tracks recent failures.

    Args:
        column: The partition key.
        unit: Converts a bound, as PostgreSQL prints it, to the whole unit that contains it.
        bound: Converts a unit to its lower bound.
    """

    def __init__(
        self, schema: str, table: str, column: str, unit: Callable[[str], int] = int, bound: Callable[[int], str] = str
    ) -> None:
        self.schema, self.table, self.column = schema, table, column
        self._unit, self._bound = unit, bound
        self._failures, self._due = 0, 0.0
        self._told: dict[str, float] = {}

    def present(self, connection: Connection) -> list[Partition]:
        """Return the attached partitions in ascending order."""
        rows = connection.execute(
            r"""
            SELECT n.nspname, child.relname, expression = 'DEFAULT',
                   child.relkind = 'r' AND n.oid = parent.relnamespace AND NOT inhdetachpending
                   AND (child.relowner = parent.relowner OR pg_has_role(child.relowner, 'USAGE')),
                   regexp_match(expression, $$FROM \('?([^')]+)'?\) TO \('?([^')]+)'?\)$$)
            FROM pg_catalog.pg_inherits
            JOIN pg_catalog.pg_class parent ON parent.oid = inhparent
            JOIN pg_catalog.pg_namespace home ON home.oid = parent.relnamespace
            JOIN pg_catalog.pg_class child ON child.oid = inhrelid
            JOIN pg_catalog.pg_namespace n ON n.oid = child.relnamespace,
            LATERAL pg_catalog.pg_get_expr(child.relpartbound, child.oid) AS expression
            WHERE home.nspname = %s AND parent.relname = %s AND expression IS NOT NULL
            """,
            (self.schema, self.table),
        )
        return sorted((self._partition(*row) for row in rows), key=lambda found: (found.low, found.high, found.name))

    def _partition(self, schema: str, name: str, default: bool, plain: bool, bounds: list[str] | None) -> Partition:
        if bounds is None:
            return Partition(schema, name, 0, 0, default, False)
        (low, low_exact), (high, high_exact) = map(self._read, bounds)
        high += not high_exact  # round a partial unit up
        ours = plain and low_exact and high_exact and name == self._name(low, high)
        return Partition(schema, name, low, high, default, ours)

    def _read(self, bound: str) -> tuple[int, bool]:
        """Return the unit that contains `bound`, and whether the bound is the start of that unit."""
        if bound in _UNBOUNDED:
            return _UNBOUNDED[bound], True
        unit = self._unit(bound)
        return unit, self._bound(unit) == bound

    def _name(self, low: int, high: int) -> str:
        return f"{self.table}_{low}_{high}"

    # --- creating --- ------------------------------------------------------------------------------------------------

    def make(self, connection: Connection, low: int, last: int, width: int, busy: int) -> int:
        """Create the missing partitions that start between `low` and `last`, and return the number created.

        Each is created in its own transaction, which also moves its rows out of the default partition, as PostgreSQL
        requires. A range with more than `MOVED_ROWS` such rows is skipped, to avoid blocking writers.

        Lock waits time out after 250 ms. Locks are held for the move and for PostgreSQL's scan of the default
        partition, limited to 1 s per statement (2 s if this process freezes). Slower work is left for a later call. If
        several processes run concurrently, one creates the partition and the others skip it.

        Args:
            connection: Must be in autocommit mode.
            width: Units per partition; fewer if an existing partition starts earlier.
            busy: Ranges that start at or before this unit may have concurrent readers or writers.

        Raises:
            psycopg.errors.InsufficientPrivilege: The current role cannot manage partitions.
            psycopg.OperationalError: PostgreSQL is unavailable.
        """
        present = self.present(connection)
        default = next((found for found in present if found.default), None)
        if default is None:
            self._say(
                logging.ERROR, "default_partition_missing",
                "%s has no default partition: a row beyond the other ones is refused, and its transaction fails. Attach "
                "what was detached (ALTER TABLE %s ATTACH PARTITION %s DEFAULT), or make one (CREATE TABLE %s PARTITION OF "
                "%s DEFAULT)",
                self._shown(), self._shown(), self._shown("default"), self._shown("default"), self._shown(),
            )  # fmt: skip
        if time.monotonic() < self._due:
            return 0
        made, failed, longest = 0, False, _LONGEST_PAUSE_SECONDS
        for start, end in _gaps(present, low, last, width):
            try:
                if self._is_taken(connection, start, end):
                    continue
                made += self._make(connection, default, start, end, start <= busy)
            except (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected, _NeedsLock):
                self._say(
                    logging.WARNING if self._failures > _PATIENCE else logging.INFO, "partition_waits",
                    "partition %s of %s waits for a writer or a long reader; its rows go to the default partition meanwhile. "
                    "If it lasts, end the longest transactions (the doctor names them)",
                    self._name(start, end), self._shown(),
                )  # fmt: skip
                failed, longest = True, _LOCK_PAUSE_SECONDS
                break
            except psycopg.errors.QueryCanceled:
                self._say(
                    logging.WARNING, "partition_too_slow",
                    "partition %s of %s cannot be attached within a second, for which writers wait: %s is too large to be "
                    "looked through. Its rows go to the default partition meanwhile, nothing is lost. Let retention empty "
                    "it and VACUUM FULL it, or attach the partition by hand when nobody writes",
                    self._name(start, end), self._shown(), default.name if default else "the partition",
                )  # fmt: skip
                failed = True
                break
            except psycopg.errors.InsufficientPrivilege:
                raise
            except psycopg.Error as error:
                if is_database_unavailable(error):
                    raise
                failed = True
                self._say(
                    logging.WARNING, "partition_refused",
                    "partition %s of %s cannot be made, its rows go to the default partition: %s. See what else is "
                    "attached to %s",
                    self._name(start, end), self._shown(), one_line(error), self._shown(),
                )  # fmt: skip
        self._failures = 0 if not failed else 1 if made else self._failures + 1
        if failed:
            self._due = time.monotonic() + min(_FIRST_PAUSE_SECONDS * 2 ** min(self._failures - 1, 10), longest)
        return made

    def _is_taken(self, connection: Connection, low: int, high: int) -> bool:
        """Whether another relation has the name that the partition would get."""
        name = self._name(low, high)
        row = connection.execute(
            "SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace "
            "WHERE n.nspname = %s AND c.relname = %s",
            (self.schema, name),
        ).fetchone()
        if row is None or any(found.name == name for found in self.present(connection)):  # created concurrently
            return row is not None
        self._say(
            logging.WARNING, "partition_detached",
            "%s.%s is there, but is no partition of %s with these bounds (it was detached, or is another relation): rows of "
            "its range go to the default partition. Attach it again, move it to another schema, rename it or drop it",
            self.schema, name, self._shown(),
        )  # fmt: skip
        return True

    def _make(self, connection: Connection, default: Partition | None, low: int, high: int, busy: bool) -> bool:
        """Create a table and attach it, which locks the default partition. Return whether it was created.

        If rows are being moved or written, take ACCESS EXCLUSIVE on the parent first. Otherwise a query blocked on the
        default partition would continue with a stale partition list: a reader would miss the moved rows, and a writer
        would fail because its row no longer belongs in the default partition.
        """
        parts: dict[str, sql.Composable] = {
            "parent": sql.Identifier(self.schema, self.table), "column": sql.Identifier(self.column),
            "child": sql.Identifier(self.schema, self._name(low, high)),
            "low": sql.Literal(self._bound(low)), "high": sql.Literal(self._bound(high)),
        }  # fmt: skip
        if default:
            parts["default"] = sql.Identifier(default.schema, default.name)

        def run(statement: LiteralString) -> psycopg.Cursor[Any]:
            return connection.execute(sql.SQL(statement).format(**parts, limit=sql.Literal(MOVED_ROWS + 1)))

        if default:
            row = run("""
                SELECT count(*) FROM (
                    SELECT FROM {default} WHERE {column} >= {low} AND {column} < {high} LIMIT {limit}) held
            """).fetchone()
            assert row is not None
            if row[0] > MOVED_ROWS:
                return False
            busy = busy or row[0] > 0
        with _brief(connection):
            connection.execute("SET LOCAL statement_timeout = '1s'")
            if not self._alone(connection, "make"):
                return False
            present = self.present(connection)
            if any(found.low < high and low < found.high for found in present):
                return False
            if default != next((found for found in present if found.default), None):
                return False  # the default partition changed concurrently; retry later
            if busy:
                run("LOCK TABLE ONLY {parent} IN ACCESS EXCLUSIVE MODE")
            if default:
                run("LOCK TABLE {default} IN ACCESS EXCLUSIVE MODE")
            run("CREATE TABLE {child} (LIKE {parent} INCLUDING ALL EXCLUDING IDENTITY)")
            if (owner := self._owner(connection)) is not None:
                connection.execute(sql.SQL("ALTER TABLE {} OWNER TO {}").format(parts["child"], sql.Identifier(owner)))
            if default:
                moved = run("""
                    WITH moved AS (DELETE FROM {default} WHERE {column} >= {low} AND {column} < {high} RETURNING *)
                    INSERT INTO {child} SELECT * FROM moved
                """)
                if moved.rowcount and not busy:  # rows arrived after the count; retry with the parent lock
                    raise _NeedsLock
            run("ALTER TABLE {parent} ATTACH PARTITION {child} FOR VALUES FROM ({low}) TO ({high})")
        return True

    def _owner(self, connection: Connection) -> str | None:
        """Return the parent's owner, which should own new partitions so that any of its members can drop them.

        Returns None if that is the current role or the transfer is not permitted.
        """
        row = connection.execute(
            """
            SELECT owner.rolname FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
            JOIN pg_catalog.pg_roles owner ON owner.oid = c.relowner
            WHERE n.nspname = %s AND c.relname = %s AND owner.rolname <> current_user
              AND has_schema_privilege(owner.oid, n.oid, 'CREATE')
              AND pg_has_role(owner.oid, CASE WHEN current_setting('server_version_num')::integer < 160000
                                              THEN 'MEMBER' ELSE 'SET' END)
            """,
            (self.schema, self.table),
        ).fetchone()
        return row[0] if row else None

    # --- dropping ---

    def drop_oldest(self, connection: Connection, is_old: Callable[[Partition], bool]) -> str | None:
        """Drop the lowest managed partition that satisfies `is_old`, and return its name.

        Checks without a lock, then again under ACCESS EXCLUSIVE on the parent and the partition. Partitions with
        dependent objects are skipped. Returns None if none qualifies, a lock wait exceeds 250 ms, the partition was
        detached meanwhile, or another process is dropping one.

        Args:
            connection: Must be in autocommit mode.

        Raises:
            psycopg.errors.InsufficientPrivilege, psycopg.OperationalError: See `make`.
        """
        parent = sql.Identifier(self.schema, self.table)
        try:
            for old in self.present(connection):
                if not old.ours or not is_old(old):
                    continue
                child = sql.Identifier(old.schema, old.name)
                try:
                    with _brief(connection):
                        if not self._alone(connection, "drop"):
                            return None
                        connection.execute(sql.SQL("LOCK TABLE ONLY {} IN ACCESS EXCLUSIVE MODE").format(parent))
                        connection.execute(sql.SQL("LOCK TABLE {} IN ACCESS EXCLUSIVE MODE").format(child))
                        if old not in self.present(connection) or not is_old(old):
                            return None
                        connection.execute(sql.SQL("DROP TABLE {}").format(child))
                except psycopg.errors.DependentObjectsStillExist as error:
                    self._say(
                        logging.WARNING, "partition_kept",
                        "partition %s of %s is old but cannot be dropped: %s. Drop what depends on it, or detach it",
                        old.name, self._shown(), one_line(error),
                    )  # fmt: skip
                    continue
                return old.name
        except (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected, psycopg.errors.UndefinedTable):
            pass
        return None

    def _alone(self, connection: Connection, what: str) -> bool:
        """Try to take a transaction-level advisory lock for the operation.

        Processes that fail skip the work, instead of queueing for table locks and blocking other queries.
        """
        row = connection.execute(
            "SELECT pg_try_advisory_xact_lock(hashtextextended(%s, 0))", (f"{what} {self.schema} {self.table}",)
        ).fetchone()
        return row is not None and bool(row[0])

    def default(self, connection: Connection) -> sql.Identifier | None:
        """The default partition, None if there is none."""
        return next((sql.Identifier(p.schema, p.name) for p in self.present(connection) if p.default), None)

    # --- logging --- -------------------------------------------------------------------------------------------------

    def _shown(self, suffix: str = "") -> str:
        return f"{self.schema}.{self.table}_{suffix}" if suffix else f"{self.schema}.{self.table}"

    def _say(self, level: int, action: str, message: str, *values: object) -> None:
        """Log a message at most once per ten minutes per action."""
        now = time.monotonic()
        if now - self._told.get(action, -_REMIND_SECONDS) >= _REMIND_SECONDS:
            self._told[action] = now
            _log.log(level, message, *values, extra={"action": action, "table": self.table})


def covered_until(present: Sequence[Partition], start: int) -> int:
    """Return the first unit at or after `start` that no partition covers."""
    for found in present:
        if found.low <= start < found.high:
            start = found.high
    return start


def _gaps(present: Sequence[Partition], low: int, last: int, width: int) -> Iterator[tuple[int, int]]:
    """Yield uncovered ranges of at most `width` units that start between `low` and `last`."""
    while (low := covered_until(present, low)) <= last:
        high = min([low + width, *(found.low for found in present if found.low > low)])
        yield low, high
        low = high
