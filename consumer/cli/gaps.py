"""The ``gaps`` commands."""

from __future__ import annotations

import json
from typing import Annotated, Any

import typer

from consumer.cli.options import Name, OptionalName, Schema, Yes, load_settings, open_operations
from consumer.ledger.gaps import Gap, Gaps, list_gaps, pending_streams
from consumer.ledger.operator.gap_reports import summarize_gap
from consumer.operations.jobs import open_queues
from outbox.cli.commands import Json, confirmed, reject_json_prompt
from outbox.diagnostics.connections import open_transport
from outbox.errors import SettingsError, TransportError
from outbox.text.formatting import plain

app = typer.Typer(name="gaps", help="List and dismiss ranges of events that a consumer may lack.", no_args_is_help=True)


@app.command("list")
def list_(name: OptionalName = None, schema: Schema = None, as_json: Json = False) -> None:
    """List the gaps of one consumer or of all, each with its remedy.

    Example: consumer gaps list wallet
    """
    with open_operations(name, schema) as (connection, operations):
        reports = [_describe(gap) for gap in list_gaps(connection, operations.schema, name)]
    if as_json:
        typer.echo(json.dumps({"gaps": reports}, indent=2))
        return
    for found in reports:
        typer.echo(plain(f"{found['condition']}: {found['problem']}"))
        if found["remedy"]:
            typer.echo(f"  {plain(found['remedy'])}")
    if not reports:
        typer.echo("no gaps")


def _describe(gap: Gap) -> dict[str, Any]:
    found = summarize_gap(gap)
    unchecked = (
        f"consumer {gap.consumer} is waiting for a relay to check {gap.stream}; no events are known to be missing"
    )
    return {
        "consumer": gap.consumer,
        "stream": gap.stream,
        "condition": found.condition if found else "unchecked",
        "cause": gap.cause,
        "events": gap.events,
        "opened_at": gap.opened_at.isoformat(),
        "problem": found.problem if found else unchecked,
        "remedy": found.remedy if found else "",
    }


@app.command()
def dismiss(
    name: Name,
    stream: Annotated[str | None, typer.Option(help="Only this stream, as shown by `consumer gaps list`.")] = None,
    pending: Annotated[bool, typer.Option("--pending", help="Also cancel unfinished backfills.")] = False,
    schema: Schema = None,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Stop reporting a consumer's skipped and expired events. They are not delivered.

    Example: consumer gaps dismiss wallet --stream payments
    """
    reject_json_prompt(as_json and not yes)
    with open_operations(name, schema) as (connection, operations):
        gaps = Gaps(name, operations.schema)
        found = [gap for gap in gaps.all(connection) if stream in (None, gap.stream)]
        selected = [gap for gap in found if pending or gap.state != "pending"]
        if not selected:
            if pending:  # a worker may have stopped between closing a gap and reporting that
                _report_pending(name, gaps.all(connection))
            hint = "; pass --pending to cancel its backfill" if found else "; see: consumer gaps list"
            where = f" in stream {stream!r}" if stream else ""
            raise SettingsError(f"consumer {name!r} has no gap to dismiss{where}{hint}")
        streams = plain(", ".join(sorted({gap.stream for gap in selected})))
        if not (yes or confirmed(f"Dismiss the gaps of consumer {name} in {streams} without delivering their events?")):
            raise typer.Abort
        dismissed = sum(gaps.dismiss(connection, gap) for gap in selected)
        if pending:
            _withdraw_requests(name, [gap.stream for gap in selected if gap.state == "pending"])
        if pending or pending_streams(selected):
            _report_pending(name, gaps.all(connection))
    typer.echo(json.dumps({"consumer": name, "dismissed": dismissed}) if as_json else f"gaps dismissed: {dismissed}")


def _withdraw_requests(name: str, streams: list[str]) -> None:
    """A relay would serve a request even though its gap is gone, and a worker would apply that page."""
    try:
        with open_transport(load_settings(None)) as router:
            for stream in streams:
                router.backfills.withdraw(name, stream)
    except (SettingsError, TransportError) as error:
        typer.echo(f"cannot withdraw the backfill's request, so some events may still be delivered: {error}", err=True)


def _report_pending(name: str, gaps: list[Gap]) -> None:
    """Tell the relay which gaps remain, because no worker may be running to do so."""
    try:
        with open_queues(load_settings(None)) as queues:
            queues.reports.write_pending_gaps(name, pending_streams(gaps))
    except (SettingsError, TransportError) as error:
        typer.echo(
            f"cannot notify the relay, so retention waits until a worker runs or you repeat this command: {error}",
            err=True,
        )
