"""Close the tables of task results to the roles that only default privileges gave access to them.

The rule is that of `outbox.postgres.closing`, but needs no choice, because a call is written together with its job, and
its outcome together with its ledger row. Whoever can write the outbox or the ledger therefore keeps its access. That
includes a member of `outbox_writer`: the generated roles have no privileges on these tables.
"""

from __future__ import annotations

from typing import Any, Final

from psycopg import sql

from outbox.postgres.implicit_grants import MAIN_TABLES, TASK_TABLES, grants_clause
from outbox.postgres.schema import do_block
from outbox.settings.application import configured_schema

_SCHEMA: Final = """
    SELECT nspname::text FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
    WHERE c.oid = pg_catalog.to_regclass('outbox_consumer_taskcall')"""

#: A grantee that can use the outbox or the ledger keeps its grants. Any other passes those that a task needs to the
#: writers that inherit them, and then loses them.
_CLOSE: Final = """
    DECLARE
        statement text;
    BEGIN
        FOR statement IN {grants}, written AS (
            SELECT c.oid FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
            WHERE (nspname, relname) IN (({outbox_schema}, {outbox}), ({consumer_schema}, {ledger}))
        ), closed AS (
            SELECT grants.* FROM grants JOIN implicit USING (grantee)
            WHERE kind <> 'FUNCTION' AND NOT has_login
                AND NOT EXISTS (SELECT FROM written WHERE has_any_column_privilege(grantee, oid, 'SELECT, INSERT'))
        )
        SELECT format('GRANT %s ON %s %s TO %s', privilege, kind, name, heir.oid::regrole)
        FROM closed, unnest(privileges) AS privilege, others heir
        WHERE privilege IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE', 'USAGE')
            AND (grantee = 0 OR pg_has_role(heir.oid, grantee, 'USAGE')) AND heir.oid::regrole::text !~ '^pg_'
            AND EXISTS (SELECT FROM written WHERE has_any_column_privilege(heir.oid, written.oid, 'INSERT'))
        UNION ALL
        SELECT format('REVOKE ALL ON %s %s FROM %s CASCADE', kind, name, target) FROM closed
        LOOP
            EXECUTE statement;
        END LOOP;
    END;"""


def close_task_tables(connection: Any) -> None:
    """Revoke the implicit grants on the tables, if the database of this Django connection has them."""
    if connection.vendor != "postgresql":
        return
    with connection.cursor() as cursor:
        cursor.execute(_SCHEMA)
        for (schema,) in cursor.fetchall():
            block = sql.SQL(_CLOSE).format(
                grants=grants_clause("consumer", schema, [TASK_TABLES]),
                outbox_schema=configured_schema("OUTBOX_SCHEMA"),
                outbox=MAIN_TABLES["outbox"],
                consumer_schema=configured_schema("CONSUMER_SCHEMA"),
                ledger=MAIN_TABLES["consumer"],
            )
            cursor.execute(do_block(block.as_string(None)))
