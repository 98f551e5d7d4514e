"""Options and settings shared by the ``outbox`` commands."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Annotated, Any

import typer

from outbox.cli.commands import warn_of_unknown_variables
from outbox.settings import check_schema
from outbox.telemetry.logs import LogFormat

if TYPE_CHECKING:
    from outbox.settings import RelaySettings

Schema = Annotated[
    str | None, typer.Option("--schema", help="Schema of the outbox tables; default: OUTBOX_SCHEMA, else public.")
]
RelayLogFormat = Annotated[
    LogFormat,
    typer.Option("--log-format", envvar="OUTBOX_LOG_FORMAT", help="Log format: text, or one JSON object per line."),
]


def outbox_schema_name(option: str | None) -> str:
    """Return the value of ``--schema`` or its default, without validating it."""
    return option or os.environ.get("OUTBOX_SCHEMA") or "public"


def consumer_schema_name() -> str:
    """Return the schema of the consumer tables, used if they share this database."""
    return check_schema(os.environ.get("CONSUMER_SCHEMA") or "public")


def relay_settings(schema: str | None, strict: bool = False) -> RelaySettings:
    from outbox.settings import RelaySettings

    warn_of_unknown_variables(RelaySettings)
    overrides: dict[str, Any] = ({"schema_name": schema} if schema else {}) | ({"strict": True} if strict else {})
    return RelaySettings(**overrides)
