"""Report and revoke implicit grants outside a migration: in the doctor, the roles scripts and new partitions.

See `outbox.postgres.implicit_grants` for the terms, and `outbox.postgres.closing` for the rule.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg import sql

from outbox.postgres.closing import Choices, Closing
from outbox.postgres.implicit_grants import grants_clause
from outbox.postgres.schema import Branch, do_block

_REPORT_LOGINS: Final = """
    DECLARE
        kept name;
    BEGIN
        FOR kept IN {grants} SELECT role FROM implicit WHERE has_login ORDER BY role LOOP
            RAISE WARNING 'role % keeps its access to the % tables, because an application may log in with it',
                kept, {branch} USING HINT = 'Run the roles command again with --revoke ROLE or --keep ROLE.';
        END LOOP;
    END;"""


@dataclass(frozen=True, slots=True)
class ImplicitGrantee:
    """A role, or ``PUBLIC``, with implicit grants.

    Attributes:
        objects: The number of tables, views, partitions, sequences and functions that it has privileges on.
        has_login: It can log in, or a login role inherits its privileges, so an application may depend on them.
        is_blanket: Its grants include the version table, as those of a restore or of ``GRANT … ON ALL TABLES`` do.
    """

    role: str
    objects: int
    has_login: bool
    is_blanket: bool


def implicit_grantees(
    connection: psycopg.Connection[Any], branch: Branch, schema: str, tables: Collection[str]
) -> list[ImplicitGrantee]:
    """Return the roles with implicit grants on `tables` and their related objects. Reads only the catalogs."""
    grants = grants_clause(branch, schema, tables)
    query = sql.SQL("{} SELECT role, objects, has_login, is_blanket FROM implicit ORDER BY role").format(grants)
    return [ImplicitGrantee(*row) for row in connection.execute(query)]


def closing_refusal(connection: psycopg.Connection[Any], branch: Branch, schema: str) -> str | None:
    """Return why a migration would refuse to close the tables, or None. Reads only the catalogs, at any revision."""
    row = connection.execute(Closing(branch, schema).refusal_query().encode()).fetchone()
    return str(row[0]) if row else None


def revoke_statements(
    branch: Branch, schema: str, tables: Collection[str], keep: Sequence[str], revoke: Sequence[str]
) -> list[str]:
    """Return statements that close the objects as a migration does, and report the roles with a login.

    Args:
        keep, revoke: See `Choices`.
    """
    closing = Closing(branch, schema, tables)
    report = sql.SQL(_REPORT_LOGINS).format(grants=grants_clause(branch, schema, tables), branch=branch)
    steps = closing.apply(Choices(keep, revoke)), closing.refuse("roles"), closing.close(), report.as_string(None)
    return [do_block(step) for step in steps if step]


def restrict_to_parent(connection: psycopg.Connection[Any], partition: sql.Identifier, parent: sql.Identifier) -> None:
    """Revoke the default privileges on a new partition that their grantees do not have on its parent.

    The others stay, because tools such as pg_dump read partitions directly.
    """
    excess = connection.execute(
        """
        SELECT role, string_agg(privilege_type, ', ')
        FROM pg_catalog.pg_class c, aclexplode(relacl) LEFT JOIN pg_catalog.pg_roles r ON r.oid = grantee,
             coalesce(rolname, 'public') AS role
        WHERE c.oid = %s::regclass AND grantee <> relowner AND NOT has_table_privilege(role, %s::text, privilege_type)
        GROUP BY role
        """,
        (partition.as_string(connection), parent.as_string(connection)),
    ).fetchall()
    for role, privileges in excess:
        grantee = sql.Identifier(role)  # quoted or not, `public` means every role
        connection.execute(sql.SQL("REVOKE {} ON {} FROM {}").format(sql.SQL(privileges), partition, grantee))
