"""The command ``record-rows``."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from outbox.cli.commands import Rate, WrongCommandLine, confirmed, report_elapsed, stop_on_signals, with_progress
from outbox.cli.options import Schema
from outbox.defaults import EVENTS_PER_SECOND
from outbox.text.counts import format_count

if TYPE_CHECKING:
    from outbox.operations.record_rows import Progress


def record_rows(
    table: Annotated[
        str, typer.Argument(metavar="TABLE", help="A table that outbox_record_changes records, named as in SQL.")
    ],
    after: Annotated[
        list[str] | None,
        typer.Option(metavar="VALUE", help="Resume after this primary key; repeat it for each column of the key."),
    ] = None,
    rate: Rate = EVENTS_PER_SECOND,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation prompt.")] = False,
    schema: Schema = None,
) -> None:
    """Record each existing row of a table with a new version, to fill or repair the copies of it.

    The application can keep writing. Prints the number of rows and prompts for confirmation. Waits while the relay is
    behind or has paused the topic. If interrupted, prints the command to resume.

    Example: outbox record-rows products
    """
    from outbox.operations.record_rows import Progress, RowRecorder, Stopped, open_table
    from outbox.postgres import connections
    from outbox.postgres import schema as schemas
    from outbox.retry import Stop
    from outbox.settings import check_schema, database_url_from_environment
    from outbox.store import Store

    store = Store(check_schema(schema or os.environ.get("OUTBOX_SCHEMA") or "public"))
    with connections.connect(database_url_from_environment(), "outbox record-rows", autocommit=True) as connection:
        schemas.check_revision(connection, "outbox", store.schema)
        rows = open_table(connection, store.schema, table)
        if after and len(after) != len(rows.key_columns):
            raise WrongCommandLine(f"--after: expected one value for each of {', '.join(rows.key_columns)}")
        progress = Progress(after=after or None)
        with report_elapsed("counting the rows"):
            total = rows.count(progress.after)
        typer.echo(f"{format_count(total, 'row')} of {rows.table.name} selected for topic {rows.topic}")
        if not (yes or confirmed("Record them?")):
            return
        stopping = Stop()
        stop_on_signals(stopping.set)
        recorder = RowRecorder(store, connection, rows, rate, stopping)
        is_done = False
        try:
            with suppress(Stopped):
                if progress.after is None:
                    typer.echo(f"each row gets a version above {rows.next_version()}")
                    recorder.wait_for_writers()
                steps = recorder.run(progress.after)
                for step in with_progress(steps, "record-rows", total, lambda step: step.recorded, _position):
                    progress = step
                is_done = True
        finally:
            if not is_done:
                command = _resume_command(table, progress.after or (), rate, schema)
                typer.echo(f"stopped after {format_count(progress.recorded, 'row')}; resume with: {command}", err=True)
    if not is_done:
        raise typer.Exit(1)
    typer.echo(f"{format_count(progress.recorded, 'row')} recorded")
    if progress.refused:
        typer.echo(f"error: {format_count(progress.refused, 'row')} could not be recorded", err=True)
        raise typer.Exit(1)


def _position(progress: Progress) -> str:
    """Return the options that resume a run which is killed after this step."""
    return f" rows, up to {shlex.join(_after_options(progress.after or ()))}"


def _after_options(key: Sequence[str]) -> list[str]:
    return [word for value in key for word in ("--after", value)]


def _resume_command(table: str, after: Sequence[str], rate: float, schema: str | None) -> str:
    words = ["outbox", "record-rows", table, *_after_options(after)]
    if rate != EVENTS_PER_SECOND:
        words += ["--rate", f"{rate:g}"]
    if schema:
        words += ["--schema", schema]
    return shlex.join([*words, "--yes"])
