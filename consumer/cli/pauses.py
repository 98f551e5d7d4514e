"""The ``pause`` and ``resume`` commands."""

from __future__ import annotations

import getpass
import json
import os
import socket
from typing import Annotated

import typer

from consumer.cli.options import Name, Schema, open_operations
from consumer.ledger.pauses import Pauses
from consumer.operations.pauses import set_paused
from outbox.cli.commands import Json

_Force = Annotated[bool, typer.Option("--force", help="Also pause a consumer that has never started.")]
_Reason = Annotated[str | None, typer.Option("--reason", help="Why it is paused; shown with its state.")]


def pause(
    name: Name, force: _Force = False, schema: Schema = None, as_json: Json = False, reason: _Reason = None
) -> None:
    """Stop all processes of a consumer from starting handlers, until `consumer resume`.

    It takes effect within about two seconds and survives restarts. Running handlers finish, and no events are lost.

    Example: consumer pause wallet --reason "the bank is down"
    """
    _change(name, schema, as_json, paused=True, force=force, reason=reason)


def resume(name: Name, schema: Schema = None, as_json: Json = False) -> None:
    """End a pause that `consumer pause` began.

    Example: consumer resume wallet
    """
    _change(name, schema, as_json, paused=False)


def _operator() -> str:
    """Return the operating-system user and the host."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # a container's user may have no name
        user = f"uid {os.getuid()}"
    return f"{user}@{socket.gethostname()}"


def _change(
    name: str, schema: str | None, as_json: bool, *, paused: bool, force: bool = False, reason: str | None = None
) -> None:
    with open_operations(name, schema) as (connection, operations):
        changed = set_paused(connection, operations, paused=paused, force=force, by=_operator(), reason=reason)
        current = Pauses(name, operations.schema).current(connection)
    if as_json:
        typer.echo(json.dumps({"consumer": name, "changed": changed, "paused_at": current and current.since}))
    elif current and changed:
        typer.echo(f"consumer {name} is paused; running handlers will finish")
    elif current:
        typer.echo(f"consumer {name} is already paused by {current.by or 'an operator'}, since {current.since}")
    else:
        typer.echo(f"consumer {name} {'is resumed' if changed else 'was not paused by an operator'}")
