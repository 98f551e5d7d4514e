"""Arguments, options, settings and connections shared by the ``consumer`` commands."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Any

import typer

from consumer.ledger import Connection, Operations
from consumer.operations.filters import InvalidFilter
from consumer.settings import ConsumerSettings
from outbox.cli import completion
from outbox.cli.commands import WrongCommandLine, warn_of_unknown_variables
from outbox.cli.options import consumer_schema_name
from outbox.errors import SettingsError
from outbox.postgres import connections
from outbox.postgres import schema as schemas
from outbox.settings import RelaySettings, check_schema, database_url_from_environment
from outbox.transport import CONSUMER_NAME

Target = Annotated[str, typer.Argument(metavar="MODULE:NAME", help="The Consumer, e.g. myapp.handlers:wallet.")]
Targets = Annotated[
    list[str], typer.Argument(metavar="MODULE:NAME...", help="One or more Consumers, e.g. myapp.handlers:wallet.")
]
Schema = Annotated[
    str | None, typer.Option("--schema", help="Schema of the consumer's tables; default: CONSUMER_SCHEMA, else public.")
]
Name = Annotated[
    str,
    typer.Argument(metavar="NAME", help="The consumer's name (not MODULE:NAME).", autocompletion=completion.consumers),
]
OptionalName = Annotated[
    str | None, typer.Argument(metavar="[NAME]", help="The consumer's name.", autocompletion=completion.consumers)
]
Ids = Annotated[list[str] | None, typer.Option("--id", help="Only this number or event id (may be repeated).")]
#: Reasons for dead letters and waiting events, as lists print them.
REASONS = (
    "attempts",
    "connection_lost",
    "given_up",
    "hook_failed",
    "key_blocked",
    "missing_version",
    "no_handler",
    "no_key",
    "no_order",
    "no_version",
    "payload",
    "process_died",
    "rejected",
    "restored",
    "retrying",
    "scheduled",
    "lost",
    "lost_applied",
    "too_large",
    "undecodable",
    "version_reused",
)


Reason = Annotated[
    str | None,
    typer.Option(
        help="Only this reason, as shown by `consumer status`, e.g. attempts.", autocompletion=lambda: REASONS
    ),
]
WaitingReason = Annotated[
    str | None,
    typer.Option(
        help="Only this reason, as shown by `consumer status`, e.g. retrying or no_handler.",
        autocompletion=lambda: REASONS,
    ),
]
Type = Annotated[str | None, typer.Option(help="Only events of this type.")]
Topic = Annotated[str | None, typer.Option(help="Only events of this topic.")]
Key = Annotated[str | None, typer.Option(help="Only events of this key.")]
Error = Annotated[
    str | None,
    typer.Option(help="Only this error class (KeyError), group ('KeyError at till.py:14') or error, as listed."),
]
Context = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME=VALUE", help="Only events with this context value, e.g. tenant=acme (may be repeated)."),
]
Groups = Annotated[bool, typer.Option("--groups", help="Print counts by error class and place instead.")]
Since = Annotated[
    str | None,
    typer.Option(help="Dead-lettered or last failed at or after: 2026-01-31T12:00:00+03:00, or 2h for 2 hours ago."),
]
Until = Annotated[str | None, typer.Option(help="Dead-lettered or last failed before this time.")]
Limit = Annotated[int | None, typer.Option(min=1, help="Maximum rows, lowest number first.")]
ListLimit = Annotated[
    int | None, typer.Option(min=1, help="Maximum rows, lowest number first; default: 100, with --json all.")
]
All = Annotated[bool, typer.Option("--all", help="Select all; required if no filter is given.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Report what would be done without doing it.")]
Yes = Annotated[bool, typer.Option("--yes", help="Do not prompt for confirmation.")]


@contextmanager
def open_operations(name: str | None, schema: str | None) -> Iterator[tuple[Connection, Operations]]:
    """Connect to the consumer's tables, and report an invalid filter as a usage error."""
    if name is not None and not CONSUMER_NAME.fullmatch(name):
        hint = "; use the name passed to Consumer(…), not MODULE:NAME" if ":" in name else ""
        raise SettingsError(f"consumer name: must match {CONSUMER_NAME.pattern}, got {name!r}{hint}")
    schema = check_schema(schema or consumer_schema_name())
    with connections.connect(database_url_from_environment(), "consumer dead", autocommit=True) as connection:
        schemas.check_revision(connection, "consumer", schema)
        try:
            yield connection, Operations(name or "", schema)
        except InvalidFilter as error:
            raise WrongCommandLine(str(error)) from None


def load_settings(schema: str | None, strict: bool = False, **overrides: Any) -> ConsumerSettings:
    """Read the settings from the environment, overridden by command-line options."""
    warn_of_unknown_variables(ConsumerSettings, RelaySettings)
    overrides |= ({"schema_name": schema} if schema else {}) | ({"strict": True} if strict else {})
    return ConsumerSettings(**overrides)
