"""Catalog queries and DDL for a table that is partitioned by range.

Partitions and their bounds come from the catalog, never from names, because a DBA may attach, detach or move them. Each
change is one short transaction, because its locks block all writers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, LiteralString, NamedTuple

import psycopg
from psycopg import sql

from outbox.postgres import access, isolation, publications
from outbox.text.formatting import one_line

Connection = psycopg.Connection[Any]

#: Maximum rows moved from the default partition to a new one. A range with more stays in the default partition.
MOVED_ROWS: Final = 10_000
#: Limits for a transaction that blocks all writers: its idle time, and each statement that adds a partition.
_IDLE_TIMEOUT_SECONDS, _STATEMENT_TIMEOUT_SECONDS = 2, 1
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


class NeedsLock(Exception):
    """A range that was assumed to be idle has received rows."""


def _set_timeout(connection: Connection, setting: LiteralString, seconds: float) -> None:
    """Set a timeout until the end of the transaction."""
    connection.execute(sql.SQL("SET LOCAL {} = {}").format(sql.SQL(setting), round(seconds * 1000)))


@contextmanager
def _short_transaction(connection: Connection) -> Iterator[None]:
    """Open a transaction for locks that block all writers.

    Lock waits are short, and PostgreSQL terminates the session if this process freezes or its host fails.
    The commit does not wait for a standby, because the locks are held meanwhile. If a failover loses it, maintenance
    repeats the work.

    Raises:
        psycopg.OperationalError: PostgreSQL terminated the idle transaction.
    """
    try:
        with isolation.transaction(connection):
            connection.execute("SET LOCAL lock_timeout = '250ms'")
            connection.execute("SET LOCAL synchronous_commit = local")
            _set_timeout(connection, "idle_in_transaction_session_timeout", _IDLE_TIMEOUT_SECONDS)
            yield
    except psycopg.errors.IdleInTransactionSessionTimeout as error:
        raise psycopg.OperationalError(
            f"PostgreSQL terminated an idle maintenance transaction: {one_line(error)}"
        ) from error


class PartitionedTable:
    """Lists, adds and drops the partitions of one table.

    Args:
        column: The partition key.
        unit: Converts a bound, as PostgreSQL prints it, to the whole unit that contains it.
        bound: Converts a unit to its lower bound.
    """

    def __init__(
        self, schema: str, table: str, column: str, unit: Callable[[str], int], bound: Callable[[int], str]
    ) -> None:
        self.schema, self.table, self.column = schema, table, column
        self._unit, self._bound = unit, bound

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
        (low, low_exact), (high, high_exact) = map(self._parse_bound, bounds)
        high += not high_exact  # round a partial unit up
        ours = plain and low_exact and high_exact and name == self.partition_name(low, high)
        return Partition(schema, name, low, high, default, ours)

    def _parse_bound(self, bound: str) -> tuple[int, bool]:
        """Return the unit that contains `bound`, and whether the bound is the start of that unit."""
        if bound in _UNBOUNDED:
            return _UNBOUNDED[bound], True
        unit = self._unit(bound)
        return unit, self._bound(unit) == bound

    def partition_name(self, low: int, high: int) -> str:
        """Return the name of the managed partition for a range."""
        return f"{self.table}_{low}_{high}"

    def relation_exists(self, connection: Connection, name: str) -> bool:
        """Return whether the table's schema has a relation of that name."""
        row = connection.execute(
            "SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace "
            "WHERE n.nspname = %s AND c.relname = %s",
            (self.schema, name),
        ).fetchone()
        return row is not None

    def add(self, connection: Connection, default: Partition | None, low: int, high: int, busy: bool) -> bool:
        """Create a table and attach it, which locks the default partition. Return whether it was created.

        If rows are being moved or written, take ACCESS EXCLUSIVE on the parent first. Otherwise a query blocked on the
        default partition would continue with a stale partition list: a reader would miss the moved rows, and a writer
        would fail because its row no longer belongs in the default partition.

        Args:
            busy: The range may have concurrent readers or writers.

        Raises:
            NeedsLock: The range received rows although it was not `busy`.
        """
        parent, child = (
            sql.Identifier(self.schema, self.table),
            sql.Identifier(self.schema, self.partition_name(low, high)),
        )
        parts: dict[str, sql.Composable] = {
            "parent": parent,
            "column": sql.Identifier(self.column),
            "child": child,
            "staging": sql.Identifier(self.schema, f"{self.table}_moving_{low}"),
            "low": sql.Literal(self._bound(low)),
            "high": sql.Literal(self._bound(high)),
        }
        if default:
            parts["default"] = sql.Identifier(default.schema, default.name)

        def run(statement: LiteralString) -> psycopg.Cursor[Any]:
            composed = sql.SQL(statement).format(**parts, limit=sql.Literal(MOVED_ROWS + 1))
            return isolation.ReadCommittedCursor(connection).execute(composed)

        if default:
            [row] = run("""
                SELECT count(*) FROM (
                    SELECT FROM {default} WHERE {column} >= {low} AND {column} < {high} LIMIT {limit}) held
            """)
            if row[0] > MOVED_ROWS:
                return False
            busy = busy or row[0] > 0
        with _short_transaction(connection):
            _set_timeout(connection, "statement_timeout", _STATEMENT_TIMEOUT_SECONDS)
            if not self._try_lock(connection, "make"):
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
            access.restrict_to_parent(connection, child, parent)
            if (owner := self._owner(connection)) is not None:
                connection.execute(sql.SQL("ALTER TABLE {} OWNER TO {}").format(child, sql.Identifier(owner)))
            # Logical replication would publish rows inserted before ATTACH under the partition's own name, even with
            # publish_via_partition_root. It ignores unlogged tables.
            staged = default is not None and busy and publications.has_publications(connection)
            if staged:
                run("CREATE UNLOGGED TABLE {staging} (LIKE {parent})")
            parts["target"] = parts["staging"] if staged else child
            if default:
                moved = run("""
                    WITH moved AS (DELETE FROM {default} WHERE {column} >= {low} AND {column} < {high} RETURNING *)
                    INSERT INTO {target} SELECT * FROM moved
                """)
                if moved.rowcount and not busy:  # rows arrived after the count; retry with the parent lock
                    raise NeedsLock
            run("ALTER TABLE {parent} ATTACH PARTITION {child} FOR VALUES FROM ({low}) TO ({high})")
            if staged:
                run("INSERT INTO {child} OVERRIDING SYSTEM VALUE SELECT * FROM {staging}")
                run("DROP TABLE {staging}")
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

    def drop(
        self, connection: Connection, old: Partition, is_old: Callable[[Partition], bool], reinsert: sql.Composed | None
    ) -> bool:
        """Drop a partition if it is still attached and old under ACCESS EXCLUSIVE. Return whether it was dropped.

        Args:
            reinsert: A statement to run after the drop, in the same transaction.
        """
        parent, child = sql.Identifier(self.schema, self.table), sql.Identifier(old.schema, old.name)
        with _short_transaction(connection):
            if not self._try_lock(connection, "drop"):
                return False
            connection.execute(sql.SQL("LOCK TABLE ONLY {} IN ACCESS EXCLUSIVE MODE").format(parent))
            connection.execute(sql.SQL("LOCK TABLE {} IN ACCESS EXCLUSIVE MODE").format(child))
            if old not in self.present(connection) or not is_old(old):
                return False
            connection.execute(sql.SQL("DROP TABLE {}").format(child))
            if reinsert is not None:
                connection.execute(reinsert)
        return True

    def _try_lock(self, connection: Connection, operation: str) -> bool:
        """Try to take a transaction-level advisory lock for the operation.

        Processes that fail skip the work, instead of queueing for table locks and blocking other queries.
        """
        row = connection.execute(
            "SELECT pg_try_advisory_xact_lock(hashtextextended(%s, 0))", (f"{operation} {self.schema} {self.table}",)
        ).fetchone()
        return row is not None and bool(row[0])


def relation_sizes(connection: Connection, schema: str, tables: list[str]) -> dict[str, int]:
    """Return the size in bytes of each existing table, including indexes and partitions."""
    rows = connection.execute(
        """
        SELECT c.relname::text, sum(pg_total_relation_size(tree.relid))::bigint
        FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
             CROSS JOIN LATERAL (
                SELECT c.oid AS relid WHERE c.relkind = 'r'
                UNION ALL SELECT relid FROM pg_partition_tree(c.oid) WHERE c.relkind = 'p'
             ) tree
        WHERE n.nspname = %s AND c.relname = ANY(%s)
        GROUP BY c.relname
        """,
        (schema, tables),
    )
    return dict(rows.fetchall())
