"""The commands ``migrate``, ``roles`` and ``acl``."""

from __future__ import annotations

import os
import sys
from typing import Annotated

import typer

from outbox.cli import completion
from outbox.cli.commands import Json, KeepRoles, Prefix, RevokeRoles, RolePrefix, run_migrate, warn_of_unknown_variables
from outbox.cli.options import Schema, outbox_schema_name
from outbox.envelope import check_topic


def migrate(
    schema: Schema = None,
    sql: Annotated[bool, typer.Option("--sql", help="Print the statements for a DBA instead of running them.")] = False,
    as_json: Json = False,
    keep: KeepRoles = None,
    revoke: RevokeRoles = None,
) -> None:
    """Create or upgrade the outbox tables. Safe to run at any time, including concurrently.

    A migration revokes the access that default privileges give to PUBLIC and to roles without a login.

    It also adapts the trigger functions of recorded tables to your own migrations, as a running relay does.

    Example: outbox migrate

    Example: for review by a DBA: outbox migrate --sql > outbox.sql
    """
    from outbox.postgres.roles import ROLES
    from outbox.settings import RelaySettings

    warn_of_unknown_variables(RelaySettings)
    run_migrate("outbox", ROLES, schema, sql, as_json, keep or (), revoke or ())


def roles(schema: Schema = None, prefix: RolePrefix = None, keep: KeepRoles = None, revoke: RevokeRoles = None) -> None:
    """Print SQL that creates least-privilege roles: writer, relay, operator, monitor. Run it in psql as a superuser.

    Without --prefix, the script fails if one of its roles has privileges in another database of the server.

    The script also revokes the access that default privileges gave to roles without a login.

    Example: outbox roles | psql app
    """
    from outbox.postgres.roles import ROLES, script

    statements = script("outbox", ROLES, outbox_schema_name(schema), prefix, keep=keep or (), revoke=revoke or ())
    sys.stdout.write(statements)


def acl(
    topics: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[TOPIC]...",
            help="Restrict access to these topics. Write a queue as queue/mail.",
            autocompletion=completion.topics,
        ),
    ] = None,
    prefix: Prefix = "outbox",
) -> None:
    """Print redis-cli commands that create least-privilege users: relay, consumer, monitor.

    Keys begin with OUTBOX_KEY_PREFIX. Set passwords separately; existing passwords are preserved.

    Example: outbox acl payments queue/mail | redis-cli
    """
    from outbox.settings import check_prefix, check_role_prefix
    from outbox.transport.redis.acl import users

    key_prefix = check_prefix(os.environ.get("OUTBOX_KEY_PREFIX", ""))
    typer.echo("\n".join(users([check_topic(topic) for topic in topics or ()], key_prefix, check_role_prefix(prefix))))
