"""Checks that the generated roles reach no further than their database."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from outbox.diagnostics.findings import Finding, ok, warning
from outbox.postgres.role_scope import shared_roles, statement_readers
from outbox.postgres.roles import DEFAULT_PREFIX, Role
from outbox.postgres.schema import Branch
from outbox.store import Connection, read_only_transaction


def check_roles(connection: Connection, branch: Branch, roles: Mapping[str, Role]) -> Iterator[Finding]:
    """Check for roles that reach beyond this database. Only ``--prefix`` can have chosen another prefix."""
    with read_only_transaction(connection):
        shared = shared_roles(connection, [f"{DEFAULT_PREFIX}_{name}" for name in roles])
        readers = statement_readers(connection)
    for role, databases in shared:
        yield warning(
            "roles-shared",
            f"role {role} also has privileges in database {databases}, so its logins can use both databases",
            f'`{branch} roles` refuses this. Give each database its own roles (see "Roles and ACLs > Separate '
            'databases that share roles" in the manual).',
        )
    if not shared:
        yield ok("roles-shared", "this database shares no role of the default prefix with another")
    if readers:
        yield warning(
            "roles-statistics",
            f"pg_read_all_stats shows every session's statements, in every database, to {', '.join(readers)}",
            f"Apply the output of `{branch} roles` again, or run as a superuser: "
            f"REVOKE pg_read_all_stats FROM {', '.join(readers)}.",
        )
    else:
        yield ok("roles-statistics", "no generated role can read other sessions' statements")
