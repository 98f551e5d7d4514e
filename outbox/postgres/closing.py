"""The statements that close a branch's objects to the roles that only default privileges gave access to them.

Every transaction that applies revisions ends by revoking the implicit grants of PUBLIC and of the roles without a
login, so it also closes whatever its revisions add. A role with a login keeps its grants, because it is probably the
application. If an application may depend on the grants of another role, nothing is changed until an operator has chosen
to keep or to revoke them. A first installation has no writes to stop, and so needs no choice.

Restoring a dump applies the default privileges again. The migrate commands then close the objects by the same rule,
although no revision is missing.

See `outbox.postgres.implicit_grants` for the terms.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from psycopg import sql

from outbox.errors import SettingsError
from outbox.postgres.implicit_grants import BRANCH_TABLES, MAIN_TABLES, TASK_TABLES, grants_clause

#: The text before the semicolon is the cause, and the rest is the remedy.
_REFUSAL: Final = """
    {grants}
    SELECT format(
        'default privileges give %s access to the %s tables in schema %I, and an application may depend on that, for '
        'example through SET ROLE; run `%s` with `--keep ROLE` for each of these roles that your application uses '
        'the tables as, and with `--revoke ROLE` for each of the others',
        string_agg(role, ', ' ORDER BY role), {branch}, {schema}, {command})
    FROM undecided HAVING count(*) > 0"""

_REFUSE: Final = """
    DECLARE
        refusal text := ({refusal});
    BEGIN
        IF refusal IS NOT NULL THEN
            RAISE object_not_in_prerequisite_state USING MESSAGE = refusal;
        END IF;
    END;"""

#: Without an owner's privileges, REVOKE would only warn.
_REVOKE: Final = """
    DECLARE
        item record;
    BEGIN
        FOR item IN {grants}
            SELECT role, string_agg(format('REVOKE ALL ON %s %s FROM %s CASCADE', kind, name, target), '; ') AS revokes,
                   min(format('%s, which belongs to role %s', name, owner::regrole))
                       FILTER (WHERE NOT pg_has_role(owner, 'USAGE')) AS foreign_object
            FROM grants WHERE {condition} GROUP BY role ORDER BY role
        LOOP
            IF item.foreign_object IS NOT NULL THEN
                RAISE insufficient_privilege USING MESSAGE = format(
                    'role %I cannot revoke the access of role %s to %s; run this as a member of that role',
                    current_user, item.role, item.foreign_object);
            END IF;
            EXECUTE item.revokes;
            RAISE WARNING 'revoked the access of role % to the % tables; if your application needs it, pass --keep %',
                item.role, {branch}, item.role;
        END LOOP;
    END;"""

#: Gives a kept role what its default privileges would have given it. An operator may have narrowed its access, so that
#: happens only if it has no grant left, and cannot use the table that `gate` names. Snapshots have their own rules. The
#: version table's owner is the role that created the objects, even if a roles script has transferred some of them.
_REOPEN: Final = """
    DECLARE
        statement text;
    BEGIN
        FOR statement IN {grants}, closed (kind, name, owner, namespace, gate) AS (
            SELECT kind, name, relowner, relnamespace, main.oid FROM objects, main, pg_catalog.pg_class version
            WHERE version.oid = {version_table}::regclass AND name !~ 'outbox_snapshots$'
            UNION ALL
            SELECT CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, oid::regclass::text, relowner, relnamespace,
                   pg_catalog.to_regclass('outbox_consumer_taskcall')
            FROM pg_catalog.pg_class
            WHERE relname ~ {task_tables} AND pg_table_is_visible(oid) AND pg_has_role(relowner, 'USAGE')
        )
        SELECT format('GRANT %s ON %s %s TO %s', string_agg(DISTINCT privilege_type, ', '), kind, name,
                      coalesce(quote_ident(rolname), 'PUBLIC'))
        FROM closed, pg_catalog.pg_default_acl, aclexplode(defaclacl) LEFT JOIN pg_catalog.pg_roles r ON r.oid = grantee
        WHERE defaclrole = owner AND defaclnamespace IN (0, namespace)
            AND defaclobjtype = CASE kind WHEN 'TABLE' THEN 'r' WHEN 'SEQUENCE' THEN 'S' ELSE 'f' END
            AND coalesce(rolname, 'PUBLIC') = ANY ({keep}::name[])
            AND grantee NOT IN (SELECT grantee FROM grants)
            AND NOT has_any_column_privilege(grantee, gate, 'SELECT, INSERT')
        GROUP BY kind, name, rolname
        LOOP
            EXECUTE statement;
        END LOOP;
    END;"""


def _names(roles: Sequence[str]) -> list[str]:
    """Spell PUBLIC as `grants` does. No role can have the name ``public``."""
    return ["PUBLIC" if role == "public" else role for role in roles]


def _target(role: str) -> str:
    return "PUBLIC" if role == "PUBLIC" else sql.Identifier(role).as_string(None)


@dataclass(frozen=True, slots=True)
class Choices:
    """An operator's decisions about roles with implicit grants.

    Attributes:
        keep: Roles that are exempt from now on. One that has lost all its access gets its default privileges back.
        revoke: Roles that lose all their privileges on the objects, even if they have a login or were kept.

    Raises:
        SettingsError: A role is in both.
    """

    keep: Sequence[str] = ()
    revoke: Sequence[str] = ()

    def __post_init__(self) -> None:
        if both := set(_names(self.keep)) & set(_names(self.revoke)):
            raise SettingsError(f"role {min(both)!r} is given to both --keep and --revoke")


NO_CHOICES: Final = Choices()


class Closing:
    """Builds the statements for one branch. The methods return PL/pgSQL, unless they return a query."""

    def __init__(self, branch: str, schema: str, tables: Collection[str] = ()) -> None:
        """`tables` are further names or patterns, besides those of `BRANCH_TABLES`."""
        self._branch = branch
        self._schema = schema
        self._grants = grants_clause(branch, schema, [*BRANCH_TABLES[branch], *tables])
        self._version_table = sql.Identifier(schema, f"{branch}_schema_version").as_string(None)
        self._mark = f"SELECT (version_num) ON {self._version_table}"  # the privilege that marks a kept role

    def apply(self, choices: Choices) -> str:
        """Apply an operator's choices. The tables must exist, at any revision."""
        steps = []
        if choices.revoke:
            steps.append(self._revoke(sql.SQL("role = ANY ({}::name[])").format(_names(choices.revoke))))
            steps += [f"REVOKE {self._mark} FROM {_target(role)};" for role in choices.revoke]
        if choices.keep:
            steps += [f"GRANT {self._mark} TO {_target(role)};" for role in choices.keep]
            steps.append(self._reopen(choices.keep))
        return "\n".join(steps)

    def refusal_query(self, command: str = "migrate") -> str:
        """Return a query for the reason why the objects cannot be closed yet. It has no row if they can.

        Args:
            command: The subcommand to which the operator should pass the choices.
        """
        command = f"{self._branch} {command}"
        if self._schema != "public":
            command += f" --schema {shlex.quote(self._schema)}"
        query = sql.SQL(_REFUSAL).format(grants=self._grants, branch=self._branch, schema=self._schema, command=command)
        return query.as_string(None)

    def reopened_query(self) -> str:
        """Return a query that has a row if a restore or a grant on all tables has undone `close`."""
        query = sql.SQL("{} SELECT role FROM implicit WHERE is_blanket AND NOT has_login").format(self._grants)
        return query.as_string(None)

    def refuse(self, command: str = "migrate") -> str:
        """Raise the reason that `refusal_query` finds."""
        return _REFUSE.format(refusal=self.refusal_query(command))

    def suspend_partitioning(self) -> str:
        """Keep other sessions from creating a partition until the transaction ends.

        They would give it the privileges that its parent has before the commit. See `PartitionedTable._try_lock`.
        """
        lock = sql.quote(f"make {self._schema} {MAIN_TABLES[self._branch]}")
        return f"PERFORM pg_catalog.pg_advisory_xact_lock(hashtextextended({lock}, 0));"

    def close(self) -> str:
        """Revoke the implicit grants of PUBLIC and of the roles without a login."""
        return self._revoke(sql.SQL("grantee IN (SELECT grantee FROM implicit WHERE NOT has_login)"))

    def _revoke(self, condition: sql.Composable) -> str:
        return sql.SQL(_REVOKE).format(grants=self._grants, condition=condition, branch=self._branch).as_string(None)

    def _reopen(self, roles: Sequence[str]) -> str:
        block = sql.SQL(_REOPEN).format(
            grants=self._grants,
            version_table=self._version_table,
            task_tables=f"^{TASK_TABLES}(_id_seq)?$",
            keep=_names(roles),
        )
        return block.as_string(None)
