"""Availability of built-in functions, which hosted services may revoke, omit or refuse to run."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import psycopg
from psycopg import sql

from outbox.retry import is_database_unavailable
from outbox.store.statements import Connection


def refused_functions(connection: Connection, signatures: Sequence[str], call: Collection[str]) -> dict[str, str]:
    """Return the reason for each function that the current role cannot use. Requires autocommit.

    Args:
        signatures: For example ``pg_walfile_name(pg_lsn)``.
        call: The signatures that are also called, because the catalog does not show that a service has disabled a
            function. They must take no arguments and have no effect.
    """
    rows = connection.execute(
        "SELECT signature, has_function_privilege(to_regprocedure('pg_catalog.' || signature)::oid, 'EXECUTE') "
        "FROM unnest(%s::text[]) AS signature",
        (list(signatures),),
    ).fetchall()
    refused = {}
    for signature, allowed in rows:
        if not allowed:
            refused[signature] = "does not exist" if allowed is None else "EXECUTE is denied"
        elif signature in call:
            try:
                connection.execute(sql.SQL("SELECT {}()").format(sql.Identifier(signature.removesuffix("()"))))
            except psycopg.Error as error:
                if is_database_unavailable(error):
                    raise
                refused[signature] = error.diag.message_primary or type(error).__name__
    return refused
