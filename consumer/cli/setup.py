"""The ``migrate`` and ``roles`` commands."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from consumer.cli.options import Schema
from consumer.ledger.roles import ROLES
from consumer.settings import ConsumerSettings
from outbox.cli.commands import Json, KeepRoles, RevokeRoles, RolePrefix, run_migrate, warn_of_unknown_variables
from outbox.cli.options import consumer_schema_name
from outbox.postgres.roles import script
from outbox.settings import RelaySettings


def migrate(
    schema: Schema = None,
    sql: Annotated[bool, typer.Option("--sql", help="Print the statements for a DBA instead of running them.")] = False,
    as_json: Json = False,
    keep: KeepRoles = None,
    revoke: RevokeRoles = None,
) -> None:
    """Create or upgrade the consumer's tables. Safe to run at any time, including concurrently.

    A migration revokes the access that default privileges give to PUBLIC and to roles without a login.

    Example: consumer migrate
    """
    warn_of_unknown_variables(ConsumerSettings, RelaySettings)
    run_migrate("consumer", ROLES, schema, sql, as_json, keep or (), revoke or ())


def roles(schema: Schema = None, prefix: RolePrefix = None, keep: KeepRoles = None, revoke: RevokeRoles = None) -> None:
    """Print SQL that creates least-privilege consumer, operator and monitor roles. Run it in psql as a superuser.

    Without --prefix, the script fails if one of its roles has privileges in another database of the server.

    The script also revokes the access that default privileges gave to roles without a login.

    Example: consumer roles | psql app
    """
    schema = schema or consumer_schema_name()
    sys.stdout.write(script("consumer", ROLES, schema, prefix, keep=keep or (), revoke=revoke or ()))
