"""Find and revoke the access that ``ALTER DEFAULT PRIVILEGES`` gave other roles to the library's objects.

Such a grant is *implicit*: nobody chose it for these tables. The catalog does not record a grant's origin, so a grantee
counts if default privileges name it, or if it has TRUNCATE, which is left from ``GRANT ALL`` and which nothing needs.
Owners, superusers, the generated roles and roles that an operator chose to keep are exempt.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg import sql

from outbox.postgres.objects import objects_clause
from outbox.postgres.schema import Branch, do_block

#: Defines `grants`, with a row per object and grantee, and `implicit`, with a row per grantee. PUBLIC is OID 0.
#: PostgreSQL gives PUBLIC the use of every function; that is harmless, because these run with the caller's privileges,
#: except for one that only takes a version, and the readers of recorded tables, which check their caller themselves.
#: The triggers of a recorded table run as the role that owns their function, so that role counts as having a login.
#: A kept role is marked by a column privilege on the version table, which default privileges cannot produce.
_GRANTS: Final = """
    {objects}, grants AS (
        SELECT kind, name, grantee, coalesce(rolname, 'PUBLIC') AS role,
               bool_or(privilege_type = 'TRUNCATE') AS has_all
        FROM objects, aclexplode(acl) LEFT JOIN pg_catalog.pg_roles r ON r.oid = grantee
        WHERE grantee <> owner AND (grantee <> 0 OR kind <> 'FUNCTION') GROUP BY 1, 2, 3, 4
    ), others AS (
        SELECT oid, rolname, rolcanlogin FROM pg_catalog.pg_roles r
        WHERE NOT EXISTS (SELECT FROM objects WHERE pg_has_role(r.oid, owner, 'USAGE'))
    ), implicit AS (
        SELECT grantee, role, count(*) AS objects, grantee <> 0 AND EXISTS (
            SELECT FROM others o WHERE pg_has_role(o.oid, grantee, 'USAGE') AND (rolcanlogin OR o.oid IN (
                SELECT proowner FROM pg_catalog.pg_proc WHERE proname ~ '^_outbox_(recording|changes)_'))) AS has_login
        FROM grants
        WHERE (grantee = 0 OR grantee IN (SELECT oid FROM others))
            AND 2 > (SELECT count(*) FROM pg_catalog.pg_roles,
                         substring(role FROM '^(.+)_(?:writer|relay|consumer|operator|monitor)$') AS prefix
                     WHERE rolname IN (prefix || '_operator', prefix || '_monitor'))
            AND grantee NOT IN (
                SELECT kept.grantee FROM pg_catalog.pg_attribute, aclexplode(attacl) AS kept
                WHERE attrelid IN (TABLE tables) AND attname = 'version_num')
        GROUP BY grantee, role
        HAVING bool_or(has_all) OR grantee IN (
            SELECT given.grantee FROM pg_catalog.pg_default_acl, aclexplode(defaclacl) AS given, home
            WHERE defaclnamespace IN (0, home.oid) AND (given.grantee <> 0 OR defaclobjtype IN ('r', 'S')))
    )"""

_REVOKE: Final = """
    DECLARE
        item record;
    BEGIN
        FOR item IN {grants}
            SELECT role, coalesce(has_login, false) AND role <> ALL ({revoke}::name[]) AS in_use,
                   string_agg(format('REVOKE ALL ON %s %s FROM %s CASCADE', kind, name,
                       CASE grantee WHEN 0 THEN role ELSE quote_ident(role) END), '; ') AS statements
            FROM grants LEFT JOIN implicit USING (grantee, role)
            WHERE objects IS NOT NULL OR role = ANY ({revoke}::name[]) GROUP BY 1, 2 ORDER BY 1
        LOOP
            IF item.in_use THEN
                RAISE WARNING 'role % keeps its access to the % tables, because an application may log in with it',
                    item.role, {branch} USING HINT = 'Run the roles command again with --revoke ROLE or --keep ROLE.';
            ELSE
                EXECUTE item.statements;
                RAISE WARNING 'revoked the access of role % to the % tables', item.role, {branch};
            END IF;
        END LOOP;
    END;"""


@dataclass(frozen=True, slots=True)
class ImplicitGrantee:
    """A role, or ``PUBLIC``, with implicit grants.

    Attributes:
        objects: The number of tables, views, partitions, sequences and functions that it has privileges on.
        has_login: It can log in, or a login role inherits its privileges, so an application may depend on them.
    """

    role: str
    objects: int
    has_login: bool


def implicit_grantees(
    connection: psycopg.Connection[Any], branch: Branch, schema: str, tables: Collection[str]
) -> list[ImplicitGrantee]:
    """Return the roles with implicit grants on `tables` and their related objects. Reads only the catalogs."""
    query = sql.SQL("{} SELECT role, objects, has_login FROM implicit ORDER BY role")
    return [ImplicitGrantee(*row) for row in connection.execute(query.format(_grants(branch, schema, tables)))]


def revoke_statements(
    branch: Branch, schema: str, tables: Collection[str], keep: Sequence[str], revoke: Sequence[str]
) -> list[str]:
    """Return statements that revoke implicit grants and report each role. Roles with a login are only reported.

    Args:
        keep: Roles to exempt from now on.
        revoke: Roles that lose all their privileges on these objects, even if they have a login or were kept.
    """
    mark = sql.SQL("GRANT SELECT (version_num) ON {} TO {};")
    version_table = sql.Identifier(schema, f"{branch}_schema_version")
    block = sql.SQL(_REVOKE).format(grants=_grants(branch, schema, tables), revoke=list(revoke), branch=branch)
    return [
        *(mark.format(version_table, _grantee(role)).as_string(None) for role in keep),
        do_block(block.as_string(None)),
    ]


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
        connection.execute(sql.SQL("REVOKE {} ON {} FROM {}").format(sql.SQL(privileges), partition, _grantee(role)))


def _grantee(role: str) -> sql.Identifier:
    return sql.Identifier("public" if role == "PUBLIC" else role)  # quoted or not, `public` means every role


def _grants(branch: Branch, schema: str, tables: Collection[str]) -> sql.Composed:
    return sql.SQL(_GRANTS).format(objects=objects_clause(branch, schema, tables))
