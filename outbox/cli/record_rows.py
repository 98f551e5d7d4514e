"""The command ``record-rows``."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from outbox.cli.commands import WrongCommandLine, confirmed, report_elapsed, signal_flag, with_progress
from outbox.cli.options import Schema, outbox_schema_name
from outbox.defaults import EVENTS_PER_SECOND
from outbox.errors import SettingsError
from outbox.text.counts import format_count

if TYPE_CHECKING:
    from outbox.operations.record_rows import Pacer, Progress, RowRecorder
    from outbox.store import Connection, Store
    from outbox.store.existing_rows import ExistingRows

_CANNOT_NOTE = (
    "warning: this role cannot write to outbox_recordings, so kept copies do not resync and any report of stale "
    "copies remains; grant it the role outbox_writer"
)
_AFTER_REPAIR = (
    "kept copies now resync, but handlers get no event for the rows that the table has lost; "
    'see "Rebuild a read model" in the manual'
)


def record_rows(
    table: Annotated[
        str, typer.Argument(metavar="TABLE", help="A table that outbox_record_changes records, named as in SQL.")
    ],
    after: Annotated[
        list[str] | None,
        typer.Option(metavar="VALUE", help="Resume after this primary key; repeat it for each column of the key."),
    ] = None,
    rate: Annotated[
        float | None,
        typer.Option(
            min=0, help="Maximum events per second; 0 for no limit. By default, the slowest running consumer decides."
        ),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation prompt.")] = False,
    schema: Schema = None,
) -> None:
    """Record each existing row of a table with a new version, to fill or repair what handlers derive from it.

    Every kept copy then resyncs; see "Kept copies" in the manual for the rows that this deletes.

    The application can keep writing. Prints the number of rows and prompts for confirmation. Keeps pace with the
    slowest running consumer if REDIS_URL is set, and waits while the relay is behind or has paused the topic. If
    interrupted, prints the command to resume.

    Example: outbox record-rows products
    """
    from outbox.operations.record_rows import RowRecorder, open_table
    from outbox.postgres import connections
    from outbox.settings import check_schema, database_url_from_environment
    from outbox.store import Store

    store = Store(check_schema(outbox_schema_name(schema)))
    database_url = database_url_from_environment()
    with connections.connect(database_url, "outbox record-rows", autocommit=True) as connection:
        rows = open_table(connection, store.schema, table)
        total = _count(rows, after or None)
        typer.echo(f"{format_count(total, 'row')} of {rows.table.name} selected for topic {rows.topic}")
        if not (yes or confirmed("Record them?")):
            return
        stopping = signal_flag()
        if not after:
            typer.echo(f"each row gets a version above {rows.next_version()}")
        with ExitStack() as stack:
            if rate is None:
                pacer = _open_pacer(stack, database_url, store, connection, rows.topic)
                recorder = RowRecorder(store, connection, rows, EVENTS_PER_SECOND, stopping, pacer)
            else:
                recorder = RowRecorder(store, connection, rows, rate, stopping)
            _run(recorder, after or None, total, partial(_resume_command, table, rate, schema))
        if not rows.can_note_repair():
            typer.echo(_CANNOT_NOTE, err=True)
        elif rows.table.stale:
            typer.echo(_AFTER_REPAIR)


def _open_pacer(stack: ExitStack, database_url: str, store: Store, connection: Connection, topic: str) -> Pacer | None:
    """Return the pacer for a topic's consumers, or None if the settings do not lead to Redis. Warns at most once."""
    import psycopg
    from pydantic import SecretStr

    from outbox.diagnostics.connections import REDIS_TIMEOUT_SECONDS, open_transport
    from outbox.diagnostics.read.topic_backlog import TopicBacklog
    from outbox.operations.record_rows import Pacer
    from outbox.settings import RelaySettings
    from outbox.telemetry.repeats import Throttle

    warnings = Throttle()

    def warn(reason: str) -> None:
        if warnings.allows():
            fallback = f"recording up to {EVENTS_PER_SECOND:,.0f} rows per second"
            typer.echo(f"warning: no consumer's backlog is known, so {fallback}. Cause: {reason}", err=True)

    try:
        settings = RelaySettings(database_url=SecretStr(database_url))
        namespace = store.names.namespace(connection, settings.name)
    except (SettingsError, psycopg.errors.InsufficientPrivilege) as error:
        warn(str(error))
        return None
    # Every page tries Redis again. This timeout is shorter than a page's interval at the default rate.
    transport = stack.enter_context(open_transport(settings, REDIS_TIMEOUT_SECONDS))
    transport.select_namespace(namespace)
    return Pacer(TopicBacklog(store, connection, transport, topic), warn)


def _count(rows: ExistingRows, after: Sequence[str] | None) -> int:
    """Count the rows to record, which also validates ``--after``."""
    import psycopg

    if after and len(after) != len(rows.key_columns):
        raise WrongCommandLine(f"--after: expected one value for each of {', '.join(rows.key_columns)}")
    try:
        with report_elapsed("counting the rows"):
            return rows.count(after)
    except psycopg.DataError as error:
        raise WrongCommandLine(f"--after: {error.diag.message_primary}") from None


def _run(
    recorder: RowRecorder, after: Sequence[str] | None, total: int, resume_command: Callable[[Sequence[str]], str]
) -> None:
    """Show the run's progress and result. Exit with code 1 unless it records every row."""
    from outbox.operations.record_rows import Progress, Stopped

    progress = Progress(after=after)
    try:
        for step in with_progress(recorder.run(after), "record-rows", total, lambda step: step.recorded, _position):
            progress = step
    except Exception as error:
        command = resume_command(progress.after or ())
        typer.echo(f"stopped after {format_count(progress.recorded, 'row')}; resume with: {command}", err=True)
        if isinstance(error, Stopped):
            raise typer.Exit(1) from None
        raise
    finally:
        if progress.refused:
            typer.echo(f"error: {format_count(progress.refused, 'row')} could not be recorded", err=True)
    typer.echo(f"{format_count(progress.recorded, 'row')} recorded")
    if progress.refused:
        raise typer.Exit(1)


def _position(progress: Progress) -> str:
    """Return the options that resume a run which is killed after this step."""
    return f" rows, up to {shlex.join(_after_options(progress.after or ()))}"


def _after_options(key: Sequence[str]) -> list[str]:
    return [word for value in key for word in ("--after", value)]


def _resume_command(table: str, rate: float | None, schema: str | None, after: Sequence[str]) -> str:
    words = ["outbox", "record-rows", table, *_after_options(after)]
    if rate is not None:
        words += ["--rate", f"{rate:g}"]
    if schema:
        words += ["--schema", schema]
    return shlex.join([*words, "--yes"])
