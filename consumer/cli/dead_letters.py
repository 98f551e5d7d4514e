"""The ``consumer dead`` commands.

They identify a consumer by name, because operators may be unable to import its handlers. Untrusted text is escaped, and
payloads are printed only on request.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import IO, Annotated

import typer

from consumer.cli.options import (
    All,
    Context,
    DryRun,
    Error,
    Groups,
    Ids,
    Key,
    Limit,
    ListLimit,
    Name,
    Reason,
    Schema,
    Since,
    Topic,
    Type,
    Until,
    Yes,
    open_operations,
)
from consumer.cli.output import (
    explain_empty,
    not_found,
    print_failures,
    print_groups,
    print_list,
    print_selection,
    run_steps,
)
from consumer.operations.dead_letters import Progress, choose
from consumer.operations.dead_letters import discard as discard_chosen
from consumer.operations.dead_letters import requeue as requeue_chosen
from consumer.operations.filters import parse_selection
from consumer.operations.views import dead_letter_lines, dead_letter_record
from outbox.cli.commands import Json, confirmed, reject_json_prompt, report_elapsed
from outbox.errors import SettingsError

app = typer.Typer(
    name="dead",
    help="Inspect, requeue and discard dead letters.\n\nrequeue and discard require a filter (--id, "
    "--reason, …) or --all, and prompt for confirmation unless --yes is given.",
    no_args_is_help=True,
    add_completion=False,
)


@app.command("list")
def list_dead_letters(
    name: Name, id: Ids = None, reason: Reason = None, type: Type = None, topic: Topic = None, key: Key = None,
    since: Since = None, until: Until = None, limit: ListLimit = None, as_json: Json = False, schema: Schema = None,
    error: Error = None, context: Context = None, groups: Groups = False,
) -> None:  # fmt: skip
    """List dead letters by number, without payloads. Changes nothing.

    Example: the last two hours: consumer dead list wallet --since 2h
    """
    with open_operations(name, schema) as (connection, operations):
        selection = parse_selection(
            connection, operations, id, reason, type, topic, key, since, until, limit, error=error, context=context
        )
        (print_groups if groups else print_failures)(connection, operations, selection, as_json, waiting=False)


@app.command()
def show(
    name: Name,
    id: Annotated[list[str], typer.Argument(metavar="ID...", help="Dead letter number or event ID.")],
    payload: Annotated[bool, typer.Option("--payload", help="Include field values.")] = False,
    as_json: Json = False,
    schema: Schema = None,
) -> None:
    """Show dead letters with their causes and tracebacks. Field values require --payload. Changes nothing.

    Example: consumer dead show wallet 17 0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11 --payload
    """
    found = False
    with open_operations(name, schema) as (connection, operations):
        selection = parse_selection(connection, operations, id)
        with connection.transaction():
            letters = operations.dead_letters_with_fields(connection, selection)
            if as_json:
                found = print_list(dead_letter_record(letter, parts, payload=payload) for letter, parts in letters)
            else:
                for letter, parts in letters:
                    typer.echo(("\n" if found else "") + "\n".join(dead_letter_lines(name, letter, parts, payload)))
                    found = True
    if not found:
        raise not_found(name, waiting=False)


@app.command()
def requeue(
    name: Name, id: Ids = None, reason: Reason = None, type: Type = None, topic: Topic = None, key: Key = None,
    since: Since = None, until: Until = None, limit: Limit = None, all: All = False,
    past_gap: Annotated[
        bool, typer.Option("--past-gap", help="Apply each key's first event even if earlier versions are missing.")
    ] = False,
    restart_sequence: Annotated[
        bool, typer.Option("--restart-sequence", help="Apply events whose versions were reused; continue from those.")
    ] = False,
    dry_run: DryRun = False, yes: Yes = False, as_json: Json = False, schema: Schema = None, error: Error = None,
    context: Context = None,
) -> None:  # fmt: skip
    """Retry dead letters immediately, in number order, with their original event IDs and attempts reset.

    Safe to interrupt, repeat or run concurrently. Dead letters whose events have since been applied are left in place.

    Exit code 0: done, or nothing to do; 1: incomplete, or none of the IDs exists; 3: some were skipped, for the reasons
    printed.

    Example: after fixing a handler: consumer dead requeue wallet --error KeyError --dry-run
    """
    with open_operations(name, schema) as (connection, operations):
        selection = parse_selection(
            connection, operations, id, reason, type, topic, key, since, until, limit, all, error, context
        )
        reject_json_prompt(as_json and not yes and not dry_run)
        chosen = choose(connection, operations, selection, by_version=past_gap or restart_sequence)
        print_selection(connection, operations, selection, chosen, as_json, waiting=False)
        if chosen and not dry_run and not yes and not confirmed("Requeue these dead letters?"):
            raise typer.Exit(1)
        steps = requeue_chosen(
            connection, operations, chosen, past_gap=past_gap, restart_sequence=restart_sequence, dry_run=dry_run
        )
        run_steps(steps, chosen, "would be requeued" if dry_run else "requeued", as_json)


@app.command()
def discard(
    name: Name, id: Ids = None, reason: Reason = None, type: Type = None, topic: Topic = None, key: Key = None,
    since: Since = None, until: Until = None, limit: Limit = None, all: All = False,
    forget: Annotated[
        bool, typer.Option("--forget", help="Allow the events to be applied if redelivered, e.g. by outbox replay.")
    ] = False,
    dry_run: DryRun = False, yes: Yes = False, as_json: Json = False, schema: Schema = None, error: Error = None,
    context: Context = None,
) -> None:  # fmt: skip
    """Delete dead letters. Without --forget, their events are not applied even if redelivered.

    Exit code 0: done, or nothing to do; 1: incomplete, or none of the IDs exists; 3: some were skipped, for the reasons
    printed.

    Example: consumer dead discard wallet --id 17
    """
    with open_operations(name, schema) as (connection, operations):
        selection = parse_selection(
            connection, operations, id, reason, type, topic, key, since, until, limit, all, error, context
        )
        reject_json_prompt(as_json and not yes and not dry_run)
        chosen = choose(connection, operations, selection)
        print_selection(connection, operations, selection, chosen, as_json, waiting=False)
        if chosen.held_back:
            typer.echo(
                f"{chosen.held_back:,} later events of the same keys are blocked (Order.NEXT) and will be "
                "dead-lettered with reason missing_version; "
                f"then run: consumer dead requeue {name} --reason missing_version --past-gap",
                err=True,
            )
        if chosen and not dry_run and not yes and not confirmed("Discard these dead letters?"):
            raise typer.Exit(1)
        steps: Iterable[Progress] = (
            [Progress(len(chosen), len(chosen))]
            if dry_run
            else discard_chosen(connection, operations, chosen, forget=forget)
        )
        run_steps(steps, chosen, "would be discarded" if dry_run else "discarded", as_json)


@app.command()
def export(
    name: Name, id: Ids = None, reason: Reason = None, type: Type = None, topic: Topic = None, key: Key = None,
    since: Since = None, until: Until = None, limit: Limit = None,
    output: Annotated[
        str | None, typer.Option("--output", help="File to create, with mode 0600; default: standard output.")
    ] = None,
    schema: Schema = None, error: Error = None,
    context: Context = None,
) -> None:  # fmt: skip
    """Write dead letters as JSON lines, WITH THEIR PAYLOADS: raw fields in base64, and as text where they are UTF-8.

    Example: consumer dead export wallet --reason attempts --output letters.jsonl
    """
    with open_operations(name, schema) as (connection, operations):
        selection = parse_selection(
            connection, operations, id, reason, type, topic, key, since, until, limit, error=error, context=context
        )
        written = 0
        with _open_output(output) as file, connection.transaction(), report_elapsed("exporting"):
            for letter, parts in operations.dead_letters_with_fields(connection, selection):
                file.write(json.dumps(dead_letter_record(letter, parts, payload=True)) + "\n")
                written += 1
        explain_empty(connection, operations, written, selection)
    typer.echo(f"{written:,} dead letters exported", err=True)


@contextmanager
def _open_output(output: str | None) -> Iterator[IO[str]]:
    """Yield standard output, or a new file that is deleted if writing fails."""
    if output is None:
        yield typer.get_text_stream("stdout")
        return
    try:
        file = os.fdopen(os.open(output, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8")
    except OSError as error:
        raise SettingsError(f"--output: cannot create {output!r}: {error.strerror}") from None
    try:
        with file:
            yield file
    except BaseException:
        os.unlink(output)
        raise
