"""Keep a migration from widening the access of a role that default privileges name.

Default privileges apply to each new table, even if an operator has revoked them from all the earlier ones. A role
therefore keeps a default privilege on a new object only if it has that privilege on an earlier table of the branch.
For SELECT, that must be the branch's main table, because the others may reveal less. A first installation has no
earlier table, so only `outbox.postgres.closing` limits its default privileges.
"""

from __future__ import annotations

from typing import Final

from psycopg import sql

from outbox.postgres.implicit_grants import BRANCH_TABLES, MAIN_TABLES
from outbox.postgres.objects import objects_clause

#: The setting lasts until the end of the transaction. The migration ``outbox_0027`` reads it too.
_LIST_EARLIER: Final = """
    PERFORM pg_catalog.set_config('outbox.earlier_objects', ARRAY({objects} SELECT name FROM objects)::text, true);"""

#: A role that inserts rows also needs their sequences and functions.
_RESTRICT_NEW: Final = """
    DECLARE
        earlier text[] := pg_catalog.current_setting('outbox.earlier_objects');
        statement text;
    BEGIN
        FOR statement IN {objects}, grants AS (
            SELECT name = ANY (earlier) AS is_earlier, kind, name, owner, grantee, privilege_type
            FROM objects, aclexplode(acl)
        ), main AS (
            SELECT name FROM objects
            WHERE name = ANY (earlier) AND name = pg_catalog.to_regclass({main_table})::text
        )
        SELECT format('REVOKE %s ON %s %s FROM %s', string_agg(privilege_type, ', '), kind, name,
                      CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
        FROM grants added
        WHERE EXISTS (TABLE main) AND NOT is_earlier AND grantee <> owner AND (grantee <> 0 OR kind <> 'FUNCTION')
            AND (grantee, privilege_type) IN (
                SELECT given.grantee, given.privilege_type
                FROM pg_catalog.pg_default_acl, aclexplode(defaclacl) AS given
                WHERE defaclrole = added.owner AND defaclnamespace IN (0, (TABLE home)))
            AND NOT EXISTS (
                SELECT FROM grants existing
                WHERE existing.is_earlier AND existing.kind = 'TABLE' AND existing.grantee = added.grantee
                    AND existing.privilege_type = CASE
                        WHEN added.privilege_type IN ('USAGE', 'EXECUTE') THEN 'INSERT' ELSE added.privilege_type END
                    AND (existing.privilege_type <> 'SELECT' OR existing.name = (TABLE main)))
        GROUP BY kind, name, grantee
        LOOP
            EXECUTE statement;
        END LOOP;
    END;"""


def list_earlier(branch: str, schema: str) -> str:
    """Return PL/pgSQL that lists the objects for `restrict_new`, before the revisions of the same transaction."""
    return sql.SQL(_LIST_EARLIER).format(objects=_objects(branch, schema)).as_string(None)


def restrict_new(branch: str, schema: str) -> str:
    """Return PL/pgSQL that revokes the excess default privileges on the objects that were added since."""
    main_table = sql.Identifier(schema, MAIN_TABLES[branch]).as_string(None)
    return sql.SQL(_RESTRICT_NEW).format(objects=_objects(branch, schema), main_table=main_table).as_string(None)


def _objects(branch: str, schema: str) -> sql.Composed:
    return objects_clause(branch, schema, BRANCH_TABLES[branch])
