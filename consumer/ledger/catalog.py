"""What the system catalogs say about the application's commits and queries. Read-only, and takes no locks."""

from __future__ import annotations

from dataclasses import dataclass

from consumer.ledger.statements import Connection, execute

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
        writing_functions: The lower-case names of the application's functions that may write when a query calls them.
    """

    constraint_check: tuple[str, ...] = ()
    writing_functions: frozenset[str] = frozenset()


def read_catalog(connection: Connection) -> Catalog:
    """Scan pg_constraint and pg_proc. Only volatile functions can write."""
    statement = """
        SELECT (SELECT bool_and(condeferred) FROM pg_catalog.pg_constraint WHERE condeferrable), ARRAY(
            SELECT DISTINCT lower(proname)::text
            FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_language l ON l.oid = prolang
            WHERE provolatile = 'v' AND lanname NOT IN ('c', 'internal') AND pronamespace <> 'pg_catalog'::regnamespace)
    """
    [(all_deferred, functions)] = execute(connection, statement)
    check = () if all_deferred is None else _CHECK_AND_DEFER if all_deferred else _CHECK_AND_ROLL_BACK
    return Catalog(check, frozenset(functions))
