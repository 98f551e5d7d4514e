"""PostgreSQL privileges for each kind of process, and the script that creates the roles.

The doctor commands check these same privileges. The script is idempotent and leaves each role with exactly these
privileges on the library's tables. It also revokes the implicit grants of other roles; see `outbox.postgres.access`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg
from psycopg import sql

from outbox.postgres import access, isolation, role_scope
from outbox.postgres.row_security import is_restricted
from outbox.postgres.schema import COLUMNS, Branch, do_block
from outbox.settings import check_role_prefix, check_schema

DEFAULT_PREFIX: Final = "outbox"

Privileges = Mapping[str, str]  #: comma-separated privileges by table

#: Privileges the relay needs to publish.
PUBLISHING: Final[Privileges] = {
    "outbox_schema_version": "SELECT",
    "outbox": "SELECT",
    "outbox_batch": "SELECT, INSERT",
    "outbox_stream": "SELECT, INSERT",
    "outbox_epoch": "SELECT, INSERT",
    "outbox_name": "SELECT, INSERT",
    "outbox_group": "SELECT, INSERT, UPDATE",
    "outbox_pause": "SELECT, INSERT, UPDATE, DELETE",
}
#: Additional privileges for refusing relays on copies of the database.
LEASING: Final[Privileges] = {"outbox_lease": "SELECT, INSERT, UPDATE"}
#: Additional privileges for publishing delayed events, and for keeping long-delayed jobs outside the outbox.
DELAYING: Final[Privileges] = {"outbox": "INSERT", "outbox_delayed": "SELECT, INSERT, UPDATE, DELETE"}
#: Additional privileges for retention, dropping a group, and a restore into another cluster.
MAINTENANCE: Final[Privileges] = {
    "outbox": "UPDATE",
    "outbox_default": "SELECT, UPDATE, DELETE",
    "outbox_batch": "DELETE",
    "outbox_stream": "DELETE",
    "outbox_group": "DELETE",
}
#: For the report of stale copies.
_REPORTING: Final[Privileges] = {"outbox_recordings": "SELECT"}
#: Additional privileges for kept copies. See also `_outbox_may_take_snapshot` in ``recording_snapshots.sql``.
SNAPSHOTS: Final[Privileges] = {
    "outbox_recordings": "SELECT, INSERT, UPDATE",
    "outbox_snapshots": "SELECT, INSERT, UPDATE, DELETE",
}


@dataclass(frozen=True, slots=True)
class Role:
    """The privileges of one kind of process or user.

    Attributes:
        task: The role's purpose.
        privileges: Table privileges.
        owns: The table it owns, including partitions. Only the owner can create and drop partitions.
        triggers: That table's trigger function. Partitions inherit the trigger, so creating one requires EXECUTE.
    """

    task: str
    privileges: Privileges = field(default_factory=dict)
    owns: str | None = None
    triggers: str | None = None


def merge_privileges(first: Privileges, second: Privileges) -> Privileges:
    """Merge two privilege mappings."""
    return {table: ", ".join(filter(None, (first.get(table), second.get(table)))) for table in {**first, **second}}


_READING: Final[Privileges] = dict.fromkeys(
    (*PUBLISHING, *LEASING, *DELAYING, *_REPORTING, "outbox_default", "outbox_events"), "SELECT"
)
#: INSERT is limited to these columns, because a forged transaction ID or position would mislead the relay. SELECT is
#: needed because `outbox_record` returns the ID.
_RECORDING: Final = f"INSERT ({', '.join(COLUMNS)}), SELECT (event_id)"

#: Producer-side roles, by name without the prefix.
ROLES: Final[Mapping[str, Role]] = {
    "writer": Role(
        "records events",
        {"outbox": _RECORDING, "outbox_delayed": "INSERT", "outbox_recordings": "SELECT, INSERT, UPDATE, DELETE"},
    ),
    "relay": Role(
        "runs `outbox relay`",
        merge_privileges({**PUBLISHING, **LEASING, **SNAPSHOTS}, merge_privileges(MAINTENANCE, DELAYING)),
        owns="outbox",
        triggers="outbox_rules",
    ),
    "operator": Role(
        "replays events, drops consumer groups and starts epochs",
        merge_privileges(_READING, {"outbox_group": "DELETE", "outbox_epoch": "INSERT"}),
    ),
    "monitor": Role("has read-only access, including payloads", _READING),
}


def table_names(roles: Mapping[str, Role]) -> set[str]:
    """Return the tables and views of the branch that `roles` belong to."""
    return {table for role in roles.values() for table in role.privileges}


def script(
    branch: Branch,
    roles: Mapping[str, Role],
    schema: str = "public",
    prefix: str | None = None,
    *,
    keep: Sequence[str] = (),
    revoke: Sequence[str] = (),
) -> str:
    """Return a psql script that creates the roles.

    Run it as a superuser, or as an owner of the database and tables who has CREATEROLE.

    Args:
        prefix: Prefix of the role names. Roles are shared by all databases of a server, so without a prefix, the
            script fails if one of them has privileges in another database.
        keep, revoke: See `outbox.postgres.access.revoke_statements`.

    Raises:
        SettingsError: The schema name or prefix is invalid, or a role is in both `keep` and `revoke`.
    """
    check_schema(schema)
    is_prefix_chosen = prefix is not None
    prefix = check_role_prefix(DEFAULT_PREFIX if prefix is None else prefix)
    known = table_names(roles)
    lines = [
        f"-- Roles for the {branch} tables in schema {schema}. They cannot log in; grant them to login roles:",
        f"--   CREATE ROLE shop LOGIN PASSWORD '...' IN ROLE {prefix}_{next(iter(roles))};",
        f"-- Rerun after every `{branch} migrate`. It revokes the roles' other privileges on these tables.",
        "BEGIN;",
        f"{isolation.READ_COMMITTED};",
        "SET LOCAL lock_timeout = '300ms';",
    ]
    grantees = [f"{prefix}_{name}" for name in roles]
    # CREATE ROLE has no IF NOT EXISTS. It waits for a script that is creating the role in another database.
    lines += [do_block(_CREATE_ROLE.format(grantee=grantee)) for grantee in grantees]
    if not is_prefix_chosen:
        lines += [
            "",
            "-- Roles are server-wide. Refuse those of another database.",
            role_scope.refuse_shared(branch, grantees),
        ]
    lines += ["", "-- pg_read_all_stats shows every session's statements.", role_scope.revoke_statistics(grantees)]
    for name, role in roles.items():
        grantee, owned = f"{prefix}_{name}", {role.owns, f"{role.owns}_default"}
        lines += [
            "",
            f"-- {grantee}: {role.task}",
            f"GRANT USAGE{', CREATE' if role.owns else ''} ON SCHEMA {_name(schema)} TO {grantee};",
        ]
        if role.owns:
            lines.append(do_block(_TRANSFER_OWNERSHIP.format(table=_name(schema, role.owns), grantee=grantee)))
        if role.triggers:
            lines.append(f"GRANT EXECUTE ON FUNCTION {_name(schema, role.triggers)} TO {grantee};")
        lines.append(
            f"REVOKE ALL ON {', '.join(_name(schema, table) for table in sorted(known - owned))} FROM {grantee};"
        )
        granted: dict[str, list[str]] = {}
        for table, privileges in role.privileges.items():
            if table not in owned:
                granted.setdefault(privileges, []).append(_name(schema, table))
        lines += [f"GRANT {privileges} ON {', '.join(tables)} TO {grantee};" for privileges, tables in granted.items()]
    lines += [
        "",
        "-- Revoke the access that default privileges gave to other roles. Roles with a login are only reported.",
        *access.revoke_statements(branch, schema, known, keep, revoke),
    ]
    return "\n".join([*lines, "", "COMMIT;", ""])


#: Grants the role to the previous owner, so that it can still migrate. Partitions with other owners are unchanged.
_TRANSFER_OWNERSHIP: Final = """
    IF (SELECT relowner FROM pg_class WHERE oid = '{table}'::regclass) <> '{grantee}'::regrole THEN
        EXECUTE (SELECT format('GRANT {grantee} TO %s', relowner::regrole)
                 FROM pg_class WHERE oid = '{table}'::regclass);
        EXECUTE (SELECT string_agg(format('ALTER TABLE %s OWNER TO {grantee}', part.oid::regclass), '; ')
                 FROM pg_class parent, pg_class part
                 WHERE parent.oid = '{table}'::regclass AND part.relowner = parent.relowner AND (part.oid = parent.oid
                     OR part.oid IN (SELECT inhrelid FROM pg_inherits WHERE inhparent = parent.oid)));
    END IF;"""
_CREATE_ROLE: Final = "CREATE ROLE {grantee}; EXCEPTION WHEN duplicate_object OR unique_violation THEN NULL;"


def _name(*parts: str) -> str:
    return sql.Identifier(*parts).as_string(None)


def missing_privileges(connection: psycopg.Connection[Any], schema: str, wanted: Privileges) -> list[str]:
    """Return the privileges that the current role lacks, such as ``INSERT on outbox``.

    Args:
        wanted: Comma-separated privileges by table. Missing tables are skipped.
    """
    pairs = [(table, privilege) for table, privileges in wanted.items() for privilege in privileges.split(", ")]
    rows = connection.execute(
        """
        SELECT 'USAGE on schema ' || nspname FROM pg_catalog.pg_namespace
        WHERE nspname = %(schema)s AND NOT has_schema_privilege(oid, 'USAGE')
        UNION ALL
        SELECT wanted.privilege || ' on ' || wanted.name
        FROM unnest(%(tables)s::text[], %(privileges)s::text[]) AS wanted (name, privilege)
        JOIN pg_catalog.pg_class c ON c.relname = wanted.name
        JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace AND n.nspname = %(schema)s
        WHERE NOT has_table_privilege(c.oid, wanted.privilege)
        """,
        {
            "schema": schema,
            "tables": [table for table, _ in pairs],
            "privileges": [privilege for _, privilege in pairs],
        },
    )
    return [privilege for (privilege,) in rows]


def row_security(connection: psycopg.Connection[Any], schema: str, tables: Sequence[str]) -> list[str]:
    """Return the tables in which row-level security may hide or refuse a row for the current role."""
    query = f"""
        SELECT c.relname FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
        WHERE n.nspname = %s AND c.relname = ANY (%s) AND {is_restricted("c.oid")}
        ORDER BY c.relname
    """  # noqa: S608 - a constant
    return [table for (table,) in connection.execute(query, (schema, list(tables)))]
