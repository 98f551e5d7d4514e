"""The ``clone`` command."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from consumer.cli.options import Schema, Yes, load_settings
from consumer.ledger.pauses import Pauses
from consumer.operations.cloning import Clone, Plan
from outbox.cli import completion
from outbox.cli.commands import Json, confirm_or_abort, with_progress
from outbox.diagnostics.connections import open_transport
from outbox.postgres import connections
from outbox.postgres import schema as schemas
from outbox.transport import topic_of

_Old = Annotated[
    str, typer.Argument(metavar="OLD", help="The name of the stopped consumer.", autocompletion=completion.consumers)
]
_New = Annotated[str, typer.Argument(metavar="NEW", help="A name that no consumer has had.")]


def clone(old: _Old, new: _New, schema: Schema = None, yes: Yes = False, as_json: Json = False) -> None:
    """Give a new consumer the ledger, versions, waiting events, dead letters and positions of a stopped one.

    Use it to split or rename a consumer of topics. Producers and relays keep running. Afterwards, each event type must
    have a handler in only one of the two consumers.

    Both are paused until the command has finished. If it is interrupted, run it again.

    Example: consumer clone orders invoices
    """
    settings = load_settings(schema)
    url = settings.database_url.get_secret_value()
    with connections.connect(url, "consumer clone", autocommit=True) as connection, open_transport(settings) as router:
        schemas.check_revision(connection, "consumer", settings.schema_name)
        cloning = Clone(connection, router, old, new, settings.schema_name)
        plan = cloning.plan()
        copied = 0
        if plan:
            typer.echo(_describe(plan, old, new), err=as_json)
            confirm_or_abort(f"Clone consumer {old} as {new}?", yes=yes, as_json=as_json)
            try:
                copied = max(with_progress(cloning.run(plan), "rows copied", sum(plan.rows.values()), int))
            except BaseException:
                typer.echo(f"the clone was interrupted; {old} and {new} may stay paused until you repeat it", err=True)
                raise
        is_paused = Pauses(new, settings.schema_name).current(connection) is not None
    if as_json:
        typer.echo(json.dumps({"consumer": new, "clone_of": old, "changed": plan is not None, "rows": copied}))
        return
    if plan:
        typer.echo(f"consumer {new} has the state of {old}. Before you start them, give each event type to only one")
    else:
        typer.echo(f"consumer {new} was already cloned from {old}; nothing was changed")
    if is_paused:
        typer.echo(f"it is paused, as {old} was; to end that, run: consumer resume {new}")


def _describe(plan: Plan, old: str, new: str) -> str:
    topics = ", ".join(sorted(set(map(topic_of, plan.streams))))
    lines = [
        f"{new} will get from {old}:",
        f"  positions in:    {topics}",
        f"  ledger rows:     {plan.rows['processed_messages']:,}",
        f"  versions:        {plan.rows['entity_versions']:,}",
        f"  waiting events:  {plan.rows['message_failures']:,}",
        f"  dead letters:    {plan.rows['dead_letters']:,}",
    ]
    if plan.is_repeated:
        lines.append("This replaces what an interrupted run has copied.")
    return "\n".join(lines)
