"""Confine the generated roles to one database, although roles belong to the server.

A role reaches further through privileges in another database, and through ``pg_read_all_stats``, which shows the
statements of every session. Roles that already exist may have both.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import psycopg
from psycopg import sql

from outbox.postgres.schema import Branch, do_block

#: pg_shdepend has a row for each object that a role owns or has a privilege on, in every database.
_SHARED: Final = """
    SELECT rolname::text AS role, bool_or(datname = current_database()) AS is_used_here,
           string_agg(DISTINCT quote_ident(datname), ', ') FILTER (WHERE datname <> current_database()) AS others
    FROM pg_catalog.pg_roles r
    JOIN pg_catalog.pg_shdepend ON refclassid = 'pg_catalog.pg_authid'::regclass AND refobjid = r.oid
    JOIN pg_catalog.pg_database d ON d.oid = dbid
    WHERE rolname = ANY ({roles}::name[])
    GROUP BY rolname HAVING bool_or(datname <> current_database()) ORDER BY rolname"""
_REFUSE_SHARED: Final = """
    DECLARE
        shared record;
    BEGIN
        FOR shared IN {shared}
        LOOP
            RAISE 'role % has privileges in database %, so its logins could use both that database and this one',
                shared.role, shared.others USING HINT = format(
                    'Give this database its own roles with `%s roles --prefix NAME`. If its logins already have the '
                    'shared roles, see "Roles and ACLs > Separate databases that share roles" in the manual.',
                    {branch});
        END LOOP;
    END;"""
#: Since PostgreSQL 16, each grantor's grant is revoked separately.
_REVOKE_STATISTICS: Final = """
    DECLARE
        given record;
    BEGIN
        FOR given IN
            SELECT rolname, grantor::regrole
            FROM pg_catalog.pg_auth_members JOIN pg_catalog.pg_roles r ON r.oid = member
            WHERE roleid = 'pg_read_all_stats'::regrole AND rolname = ANY ({roles}::name[])
        LOOP
            BEGIN
                EXECUTE format('REVOKE pg_read_all_stats FROM %I', given.rolname) || CASE
                    WHEN current_setting('server_version_num')::integer >= 160000 THEN ' GRANTED BY ' || given.grantor
                    ELSE '' END;
            EXCEPTION WHEN insufficient_privilege THEN
                RAISE WARNING 'role % can still read every session''s statements', given.rolname
                    USING HINT = format('As a superuser, run: REVOKE pg_read_all_stats FROM %I', given.rolname);
            END;
        END LOOP;
    END;"""


def refuse_shared(branch: Branch, roles: Sequence[str]) -> str:
    """Return a statement that fails if one of `roles` has privileges in another database."""
    return do_block(sql.SQL(_REFUSE_SHARED).format(shared=_shared_query(roles), branch=branch).as_string(None))


def revoke_statistics(roles: Sequence[str]) -> str:
    """Return a statement that revokes ``pg_read_all_stats`` from `roles`, or warns if the current role may not."""
    return do_block(sql.SQL(_REVOKE_STATISTICS).format(roles=list(roles)).as_string(None))


def _shared_query(roles: Sequence[str]) -> sql.Composed:
    return sql.SQL(_SHARED).format(roles=list(roles))


def shared_roles(connection: psycopg.Connection[Any], roles: Sequence[str]) -> list[tuple[str, str]]:
    """Return those of `roles` that have privileges both in this database and in others, with the others' names."""
    query = sql.SQL("SELECT role, others FROM ({}) shared WHERE is_used_here").format(_shared_query(roles))
    return connection.execute(query).fetchall()


def statement_readers(connection: psycopg.Connection[Any]) -> list[str]:
    """Return this database's generated roles, of any prefix, that were granted ``pg_read_all_stats``."""
    rows = connection.execute(
        """
        SELECT DISTINCT quote_ident(rolname)
        FROM pg_catalog.pg_auth_members JOIN pg_catalog.pg_roles r ON r.oid = member,
             substring(rolname FROM '^(.+)_(?:relay|operator|monitor)$') AS prefix
        WHERE roleid = 'pg_read_all_stats'::regrole AND NOT rolcanlogin
            AND 2 = (SELECT count(*) FROM pg_catalog.pg_roles
                     WHERE rolname IN (prefix || '_operator', prefix || '_monitor'))
            AND EXISTS (
                SELECT FROM pg_catalog.pg_shdepend JOIN pg_catalog.pg_database d ON d.oid = dbid
                WHERE refobjid = r.oid AND datname = current_database())
        ORDER BY 1
        """
    )
    return [role for (role,) in rows]
