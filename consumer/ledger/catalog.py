"""What the system catalogs say about the application's transactions. Read-only."""

from __future__ import annotations

from dataclasses import dataclass

from consumer.ledger.statements import TABLES, Connection, execute, with_literals

#: The transaction and each open savepoint hold one such lock once they, or a savepoint inside them, have written or
#: locked a row. Reading pg_locks briefly blocks the server's lock manager, so keep this off an event's usual path.
COUNT_TRANSACTION_IDS = (
    "SELECT count(*) FROM pg_catalog.pg_locks WHERE locktype = 'transactionid' AND pid = pg_catalog.pg_backend_pid()"
)
#: Gives the transaction and all open savepoints an ID, without a privilege or a lasting effect.
ASSIGN_TRANSACTION_IDS = (
    "SAVEPOINT consumer_ids",
    "SELECT pg_catalog.pg_logical_emit_message(true, '', '')",
    "ROLLBACK TO SAVEPOINT consumer_ids",
    "RELEASE SAVEPOINT consumer_ids",
)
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


def read_catalog(connection: Connection) -> Catalog:
    """Scan pg_constraint and pg_proc."""
    statement = """
        SELECT (SELECT bool_and(condeferred) FROM pg_catalog.pg_constraint WHERE condeferrable), ARRAY(
            SELECT DISTINCT lower(proname)::text
            FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_language l ON l.oid = prolang
            WHERE provolatile = 'v' AND lanname NOT IN ('c', 'internal') AND pronamespace <> 'pg_catalog'::regnamespace)
    """
    [(all_deferred, functions)] = execute(connection, statement)
    check = () if all_deferred is None else _CHECK_AND_DEFER if all_deferred else _CHECK_AND_ROLL_BACK
    return Catalog(check, frozenset(functions))


def count_write_locks(schema: str) -> str:
    """Return a query for this transaction's locks that allow a write to a table outside the ledger in `schema`."""
    query = """
        SELECT count(*) FROM pg_catalog.pg_locks
        WHERE pid = pg_catalog.pg_backend_pid() AND locktype = 'relation'
            AND mode NOT IN ('AccessShareLock', 'RowShareLock') AND NOT EXISTS (
                SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
                WHERE c.oid = coalesce(pg_catalog.pg_partition_root(relation), relation)
                    AND (relkind IN ('i', 'I', 't', 'S') OR nspname = %s AND relname = ANY (%s::name[])))
    """
    return with_literals(query, [schema, list(TABLES)])
