"""What the system catalogs say about the application's transactions. Read-only."""

from __future__ import annotations

from dataclasses import dataclass

from consumer.ledger.statements import TABLES, Connection, execute, with_literals
from outbox.scheduler import Timer

#: Age at which a `Catalog` is out of date. Until then, a new deferred constraint fails the event at its real commit.
_MAX_AGE_SECONDS = 10.0
#: Interval for `CatalogCache.refresh`. The margin allows for a blocking read, which delays it by up to a second.
CATALOG_REFRESH_SECONDS = 8.0

#: The transaction and each open savepoint hold one such lock once they, or a savepoint inside them, have written or
#: locked a row. Reading pg_locks briefly blocks the server's lock manager, so keep this off an event's usual path.
COUNT_TRANSACTION_IDS = (
    "SELECT count(*) FROM pg_catalog.pg_locks WHERE locktype = 'transactionid' AND pid = pg_catalog.pg_backend_pid()"
)
HAS_TRANSACTION_ID = "SELECT pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL"
#: What a transaction that has an ID has written. A row lock, a sequence or a temporary table also gives it one, but
#: only a write leaves one of these locks: that of a statement that changes rows, or that of a relation which it has
#: created, changed or dropped. A dropped relation may have been temporary, if the session has had such tables.
WRITTEN_TABLES = """
    SELECT DISTINCT coalesce(relname::text, 'a dropped table')
    FROM pg_catalog.pg_locks LEFT JOIN pg_catalog.pg_class c ON c.oid = relation
    WHERE pid = pg_catalog.pg_backend_pid() AND locktype = 'relation' AND CASE
        WHEN c.oid IS NULL THEN mode = 'AccessExclusiveLock' AND pg_catalog.pg_my_temp_schema() = 0
        WHEN relpersistence = 't' THEN false
        WHEN mode = 'RowExclusiveLock' THEN relkind IN ('r', 'p')
            AND (relnamespace <> 'pg_catalog'::regnamespace OR relname = 'pg_largeobject')
        ELSE mode = 'AccessExclusiveLock' AND relkind <> 't' AND pg_catalog.age(c.xmin) <= 0
    END
    ORDER BY 1
"""
#: Gives the transaction and all open savepoints an ID, without a privilege or a lasting effect.
ASSIGN_TRANSACTION_IDS = (
    "SAVEPOINT consumer_ids",
    "SELECT pg_catalog.pg_logical_emit_message(true, '', '')",
    "ROLLBACK TO SAVEPOINT consumer_ids",
    "RELEASE SAVEPOINT consumer_ids",
)
#: PostgreSQL lets only volatile functions write, and a query cannot call a trigger function.
_FROM_WRITING_FUNCTIONS = """
    FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_language l ON l.oid = prolang
    WHERE provolatile = 'v' AND lanname NOT IN ('c', 'internal') AND pronamespace <> 'pg_catalog'::regnamespace
        AND prorettype NOT IN ('pg_catalog.trigger'::regtype, 'pg_catalog.event_trigger'::regtype)
"""
_OUTBOX_FUNCTIONS = "^(_outbox_.*|outbox_record|outbox_record_changes|outbox_stop_recording)$"
#: Runs each pending check once. Afterwards every deferrable constraint is deferred.
_CHECK_AND_DEFER = ("SET CONSTRAINTS ALL IMMEDIATE", "SET CONSTRAINTS ALL DEFERRED")
#: Keeps each constraint's mode, but leaves the checks pending, so that every later check repeats them.
_CHECK_AND_ROLL_BACK = (
    "SAVEPOINT consumer_check",
    "SET CONSTRAINTS ALL IMMEDIATE",
    "ROLLBACK TO SAVEPOINT consumer_check",
    "RELEASE SAVEPOINT consumer_check",
)


@dataclass(frozen=True, slots=True)
class Catalog:
    """Facts about the whole database.

    Attributes:
        constraint_check: Statements that check deferred constraints as COMMIT would. Empty if none is deferrable.
        writing_functions: The lower-case names of the application's functions that are declared volatile. A query
            that calls one must wait for its turn, because afterwards the server cannot show a lock that it shared.
    """

    constraint_check: tuple[str, ...] = ()
    writing_functions: frozenset[str] = frozenset()


class CatalogCache:
    """The latest `Catalog`, which all threads of a worker share. Any connection to the database can read it."""

    def __init__(self) -> None:
        self._catalog = Catalog()
        self._expiry = Timer()

    def current(self, connection: Connection) -> Catalog:
        """Return the catalog, and read it first if it is out of date."""
        if self._expiry.is_due():
            self.refresh(connection)
        return self._catalog

    def refresh(self, connection: Connection) -> None:
        self._catalog = read_catalog(connection)
        self._expiry.reset(_MAX_AGE_SECONDS)

    def expire(self) -> None:
        self._expiry.trigger()


def read_catalog(connection: Connection) -> Catalog:
    """Scan pg_constraint and pg_proc."""
    statement = f"""
        SELECT (SELECT bool_and(condeferred) FROM pg_catalog.pg_constraint WHERE condeferrable),
            ARRAY(SELECT DISTINCT lower(proname)::text {_FROM_WRITING_FUNCTIONS})
    """  # noqa: S608 - a constant
    [(all_deferred, functions)] = execute(connection, statement)
    check: tuple[str, ...]
    if all_deferred is None:  # no constraint is deferrable
        check = ()
    elif all_deferred:
        check = _CHECK_AND_DEFER
    else:
        check = _CHECK_AND_ROLL_BACK
    return Catalog(check, frozenset(functions))


def write_evidence(schema: str) -> str:
    """Return a query for two conditions, both of which hold if a query of this transaction has written to a table.

    The transaction holds a write lock outside the ledger in `schema`, and the application has a function that can
    write. Every outbox has such functions, so they count only if a view or another object depends on them. The query
    reads pg_locks and scans pg_proc.
    """
    query = f"""
        SELECT EXISTS (
            SELECT FROM pg_catalog.pg_locks
            WHERE pid = pg_catalog.pg_backend_pid() AND locktype = 'relation'
                AND mode NOT IN ('AccessShareLock', 'RowShareLock') AND NOT EXISTS (
                    SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
                    WHERE c.oid = coalesce(pg_catalog.pg_partition_root(relation), relation)
                        AND (relkind IN ('i', 'I', 't', 'S') OR nspname = %s AND relname = ANY (%s::name[])))
        ), EXISTS (
            SELECT {_FROM_WRITING_FUNCTIONS} AND (proname !~ '{_OUTBOX_FUNCTIONS}' OR EXISTS (
                SELECT FROM pg_catalog.pg_depend WHERE refclassid = p.tableoid AND refobjid = p.oid)))
    """  # noqa: S608 - a constant
    return with_literals(query, [schema, list(TABLES)])
