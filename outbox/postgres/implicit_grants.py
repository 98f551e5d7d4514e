"""The catalog query for the access that ``ALTER DEFAULT PRIVILEGES`` gave other roles to the library's objects.

Such a grant is *implicit*: nobody chose it for these tables. The catalog does not record a grant's origin, so a grantee
counts if default privileges name it, or if it has TRUNCATE, which is left from ``GRANT ALL`` and which nothing needs.
Owners, superusers, the generated roles and roles that an operator chose to keep are exempt.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from psycopg import sql

from outbox.postgres.objects import objects_clause
from outbox.table_names import MANAGED_TABLES

#: The table that an application must be able to write: the outbox and the ledger.
MAIN_TABLES: Final = {"outbox": "outbox", "consumer": "processed_messages"}
#: Patterns for the tables and views of each branch. The outbox's are those whose names begin with ``outbox``.
BRANCH_TABLES: Final = {
    "outbox": (f"(?=outbox)({MANAGED_TABLES.pattern})", "outbox_events"),
    "consumer": (f"(?!outbox)({MANAGED_TABLES.pattern})",),
}
#: The Django app's tables, which Django creates in the first schema of its search path.
TASK_TABLES: Final = "outbox_consumer_task(call|attempt)"

#: `grants` has a row per object and grantee. PUBLIC is OID 0, and `target` is a grantee as GRANT and REVOKE name it.
#: PostgreSQL gives PUBLIC the use of every function; that is harmless, because these run with the caller's privileges,
#: except for one that only takes a version, and the entry points of recorded tables, which check their caller.
#: `others` are the roles that do not have an owner's privileges.
_GRANTS: Final = """
    {objects}, main AS (
        SELECT oid, relacl FROM pg_catalog.pg_class WHERE oid IN (TABLE tables) AND relname = {main_table}
    ), grants AS (
        SELECT kind, name, owner, grantee, coalesce(rolname, 'PUBLIC') AS role,
               coalesce(quote_ident(rolname), 'PUBLIC') AS target, array_agg(privilege_type) AS privileges
        FROM objects, aclexplode(acl) LEFT JOIN pg_catalog.pg_roles r ON r.oid = grantee
        WHERE grantee <> owner AND (grantee <> 0 OR kind <> 'FUNCTION') GROUP BY 1, 2, 3, 4, 5, 6
    ), others AS (
        SELECT oid, rolcanlogin FROM pg_catalog.pg_roles r
        WHERE NOT EXISTS (SELECT FROM (SELECT DISTINCT owner FROM objects) o WHERE pg_has_role(r.oid, owner, 'USAGE'))
    )"""

#: `implicit` has a row per grantee. A kept role is marked by a column privilege on the version table, which default
#: privileges cannot produce. The triggers of a recorded table run as the role that owns their function, so that role
#: counts as having a login. A restore and ``GRANT … ON ALL TABLES`` include the version table, which a grant that was
#: meant for these tables omits, so that table tells `is_blanket`.
_IMPLICIT: Final = """, implicit AS (
        SELECT grantee, role, count(*) AS objects, bool_or(name ~ '_schema_version$') AS is_blanket,
            grantee <> 0 AND EXISTS (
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
        HAVING bool_or('TRUNCATE' = ANY (privileges)) OR grantee IN (
            SELECT given.grantee FROM pg_catalog.pg_default_acl, aclexplode(defaclacl) AS given, home
            WHERE defaclnamespace IN (0, home.oid) AND (given.grantee <> 0 OR defaclobjtype IN ('r', 'S')))
    )"""

#: `actors` are the roles that a statement can run as: logins, the roles that they can set, and the owners of SECURITY
#: DEFINER functions. A superuser can set every role, so only its explicit memberships count.
#:
#: `undecided` are the implicit grantees without a login whose grants an actor may depend on. For a role, these are its
#: grants on tables if it can use the main table, and on functions that PUBLIC cannot call. PUBLIC is undecided if an
#: actor can write the main table, and has INSERT or SELECT on it only through PUBLIC.
_UNDECIDED: Final = """, logins AS (
        SELECT oid, rolsuper FROM pg_catalog.pg_roles
        WHERE rolcanlogin AND has_database_privilege(oid, current_database(), 'CONNECT')
    ), actors AS NOT MATERIALIZED (
        SELECT oid FROM others o
        WHERE oid IN (SELECT proowner FROM pg_catalog.pg_proc WHERE prosecdef) OR EXISTS (
            SELECT FROM logins WHERE CASE
                WHEN rolsuper THEN (logins.oid, o.oid) IN (SELECT member, roleid FROM pg_catalog.pg_auth_members)
                WHEN current_setting('server_version_num')::integer < 160000
                    THEN pg_has_role(logins.oid, o.oid, 'MEMBER')
                ELSE pg_has_role(logins.oid, o.oid, 'SET') END)
    ), main_grants AS (
        SELECT grantee, privilege_type FROM main, aclexplode(relacl)
        UNION
        SELECT grantee, privilege_type FROM main JOIN pg_catalog.pg_attribute ON attrelid = oid, aclexplode(attacl)
    ), undecided AS (
        SELECT role FROM implicit i, main WHERE NOT has_login AND CASE grantee
            WHEN 0 THEN EXISTS (
                SELECT FROM actors, main_grants shared
                WHERE shared.grantee = 0 AND shared.privilege_type IN ('INSERT', 'SELECT')
                    AND has_any_column_privilege(actors.oid, main.oid, 'INSERT') AND NOT EXISTS (
                        SELECT FROM main_grants own
                        WHERE own.privilege_type = shared.privilege_type AND own.grantee <> 0
                            AND pg_has_role(actors.oid, own.grantee, 'USAGE')))
            ELSE EXISTS (
                SELECT FROM grants WHERE grants.grantee = i.grantee AND CASE kind
                    WHEN 'TABLE' THEN has_any_column_privilege(i.grantee, main.oid, 'SELECT, INSERT, UPDATE')
                    WHEN 'FUNCTION' THEN NOT EXISTS (
                        SELECT FROM objects, aclexplode(acl) AS a WHERE objects.name = grants.name AND a.grantee = 0)
                    END
            ) AND EXISTS (SELECT FROM actors WHERE pg_has_role(actors.oid, i.grantee, 'USAGE'))
        END
    )"""


def grants_clause(branch: str, schema: str, tables: Collection[str]) -> sql.Composed:
    """Return a WITH clause that adds `main`, `grants`, `others`, `implicit` and `undecided` to `objects_clause`."""
    clause = sql.SQL(_GRANTS + _IMPLICIT + _UNDECIDED)
    return clause.format(objects=objects_clause(branch, schema, tables), main_table=MAIN_TABLES[branch])
