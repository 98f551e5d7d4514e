"""The ``consumer dead``, ``consumer waiting`` and ``consumer status`` commands.

They identify a consumer by name, because operators may be unable to import its handlers. Untrusted text is escaped, and
payloads are printed only on request.
"""

from __future__ import annotations

import json
import os
import re
import sys
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import IO, Annotated, Any

import typer

from consumer.ledger import Connection, FailedMessage, Ledger, Operations, Selection
from consumer.operations.dead_letters import Chosen, Progress, choose
from consumer.operations.dead_letters import discard as discarded
from consumer.operations.dead_letters import requeue as requeued
from consumer.operations.views import STAY, fields_shown, letter_line, letter_told, pairs_of, record
from consumer.settings import ConsumerSettings
from outbox.cli import completion
from outbox.cli.commands import (
    Json,
    WrongCommandLine,
    confirmed,
    refuse_to_ask,
    shown_steps,
    still_at_it,
    stop_on_signals,
)
from outbox.errors import SettingsError
from outbox.postgres import schema as schemas
from outbox.retry import Stop
from outbox.settings import check_schema, database_url_from_environment
from outbox.text.formatting import format_duration, plain
from outbox.transport.base import CONSUMER_NAME

app = typer.Typer(
    name="dead",
    help="Inspect, requeue and discard dead letters.\n\nrequeue and discard require a filter (--id, "
    "--reason, …) or --all, and prompt for confirmation unless --yes is given.",
    no_args_is_help=True,
    add_completion=False,
)

Schema = Annotated[
    str | None, typer.Option("--schema", help="Schema of the consumer's tables; default: CONSUMER_SCHEMA, else public.")
]
Name = Annotated[
    str,
    typer.Argument(metavar="NAME", help="The consumer's name (not MODULE:NAME).", autocompletion=completion.consumers),
]
AnyName = Annotated[
    str | None, typer.Argument(metavar="[NAME]", help="The consumer's name.", autocompletion=completion.consumers)
]
Ids = Annotated[list[str] | None, typer.Option("--id", help="Only this number or event id (may be repeated).")]
#: Reasons for dead letters and waiting events.
REASONS = (
    "attempts", "connection_lost", "failed", "gap", "no_handler", "no_key", "no_version", "payload", "process_died", "rejected",
    "too_large", "undecodable",
)  # fmt: skip
Reason = Annotated[
    str | None,
    typer.Option(
        help="Only this reason, as shown by `consumer status`, e.g. attempts.",
        autocompletion=lambda incomplete: [reason for reason in REASONS if reason.startswith(incomplete)],
    ),
]
Type = Annotated[str | None, typer.Option(help="Only events of this type.")]
Topic = Annotated[str | None, typer.Option(help="Only events of this topic.")]
Key = Annotated[str | None, typer.Option(help="Only events of this key.")]
Since = Annotated[
    str | None,
    typer.Option(help="Dead-lettered or last failed at or after: 2026-01-31T12:00:00+03:00, or 2h for 2 hours ago."),
]
Until = Annotated[str | None, typer.Option(help="Dead-lettered or last failed before this time.")]
Limit = Annotated[int | None, typer.Option(min=1, help="Maximum rows, lowest number first.")]
ShownLimit = Annotated[
    int | None, typer.Option(min=1, help="Maximum rows, lowest number first; default: 100, with --json all.")
]
All = Annotated[bool, typer.Option("--all", help="Select all dead letters; required if no filter is given.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Report what would be done without doing it.")]
Yes = Annotated[bool, typer.Option("--yes", help="Do not prompt for confirmation.")]

_SHOWN = 100
_AGO = re.compile(r"(\d{1,9}(?:\.\d{1,6})?)\s?(s|min|m|h|d)", re.ASCII)
_AGO_SECONDS = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}


@app.command("list")
def list_letters(
    name: Name, id: Ids = None, reason: Reason = None, type: Type = None, topic: Topic = None, key: Key = None,
    since: Since = None, until: Until = None, limit: ShownLimit = None, as_json: Json = False, schema: Schema = None,
) -> None:  # fmt: skip
    """List dead letters by number, without payloads. Changes nothing.

    Example: the last two hours: consumer dead list wallet --since 2h
    """
    with _opened(name, schema) as (connection, operations):
        selection = selection_of(connection, operations, id, reason, type, topic, key, since, until, limit)
        _print(connection, operations, operations.letters, selection, "dead letter", as_json)


@app.command()
def show(
    name: Name,
    id: Annotated[list[str], typer.Argument(metavar="ID...", help="Dead letter number or event ID.")],
    payload: Annotated[bool, typer.Option("--payload", help="Include field values.")] = False,
    as_json: Json = False,
    schema: Schema = None,
) -> None:
    """Show details of dead letters. Field values require --payload. Changes nothing.

    Example: consumer dead show wallet 17 0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11 --payload
    """
    found = False
    with _opened(name, schema) as (connection, operations):
        selection = selection_of(connection, operations, id)
        with connection.transaction():
            letters = operations.dead_letters_with_fields(connection, selection)
            if as_json:
                found = print_list(
                    record(letter) | {"fields": fields_shown(pairs_of(parts), payload)} for letter, parts in letters
                )
            else:
                for letter, parts in letters:
                    typer.echo(("\n" if found else "") + "\n".join(letter_told(name, letter, parts, payload)))
                    found = True
    if not found:
        raise SettingsError(f"consumer {name!r} has no such dead letter")


@app.command()
def requeue(
    name: Name, id: Ids = None, reason: Reason = None, type: Type = None, topic: Topic = None, key: Key = None,
    since: Since = None, until: Until = None, limit: Limit = None, all: All = False,
    past_gap: Annotated[
        bool, typer.Option("--past-gap", help="Apply each key's first event even if earlier versions are missing.")
    ] = False,
    dry_run: DryRun = False, yes: Yes = False, as_json: Json = False, schema: Schema = None,
) -> None:  # fmt: skip
    """Retry dead letters immediately, in number order, with their original event IDs and attempts reset.

    Safe to interrupt, repeat or run concurrently. Dead letters whose events have since been applied are left in place.

    Exit code 0: done, or nothing to do; 1: incomplete, or none of the IDs exists; 3: some were skipped, for the reasons
    printed.

    Example: after fixing a handler: consumer dead requeue wallet --type payment.received --dry-run
    """
    with _opened(name, schema) as (connection, operations):
        selection = selection_of(connection, operations, id, reason, type, topic, key, since, until, limit, all)
        refuse_to_ask(as_json and not yes and not dry_run)
        chosen = choose(connection, operations, selection, by_version=past_gap)
        _survey(connection, operations, selection, chosen, as_json)
        if chosen and not dry_run and not yes and not confirmed("Have them tried again?"):
            raise typer.Exit(1)
        stopping = Stop()
        steps = requeued(connection, operations, chosen, past_gap=past_gap, dry_run=dry_run, stopping=stopping)
        run_steps(steps, stopping, chosen, "would be requeued" if dry_run else "requeued", as_json)


@app.command()
def discard(
    name: Name, id: Ids = None, reason: Reason = None, type: Type = None, topic: Topic = None, key: Key = None,
    since: Since = None, until: Until = None, limit: Limit = None, all: All = False,
    forget: Annotated[
        bool, typer.Option("--forget", help="Allow the events to be applied if redelivered, e.g. by outbox replay.")
    ] = False,
    dry_run: DryRun = False, yes: Yes = False, as_json: Json = False, schema: Schema = None,
) -> None:  # fmt: skip
    """Delete dead letters. Without --forget, their events are not applied even if redelivered.

    Exit code 0: done, or nothing to do; 1: incomplete, or none of the IDs exists; 3: some were skipped, for the reasons
    printed.

    Example: consumer dead discard wallet --id 17
    """
    with _opened(name, schema) as (connection, operations):
        selection = selection_of(connection, operations, id, reason, type, topic, key, since, until, limit, all)
        refuse_to_ask(as_json and not yes and not dry_run)
        chosen = choose(connection, operations, selection)
        _survey(connection, operations, selection, chosen, as_json)
        if chosen.held_back:
            typer.echo(
                f"{chosen.held_back:,} later events of their keys wait for them (Order.NEXT), until they are put aside as 'gap'; "
                f"then: consumer dead requeue {name} --reason gap --past-gap",
                err=True,
            )
        if chosen and not dry_run and not yes and not confirmed("Throw them away?"):
            raise typer.Exit(1)
        stopping = Stop()
        steps: Iterable[Progress] = (
            [Progress(len(chosen), len(chosen))]
            if dry_run
            else discarded(connection, operations, chosen, forget=forget, stopping=stopping)
        )
        run_steps(steps, stopping, chosen, "would be discarded" if dry_run else "discarded", as_json)


@app.command()
def export(
    name: Name, id: Ids = None, reason: Reason = None, type: Type = None, topic: Topic = None, key: Key = None,
    since: Since = None, until: Until = None, limit: Limit = None,
    output: Annotated[
        str | None, typer.Option("--output", help="File to create, with mode 0600; default: standard output.")
    ] = None,
    schema: Schema = None,
) -> None:  # fmt: skip
    """Write dead letters as JSON lines, WITH THEIR PAYLOADS: raw fields in base64, and as text where they are UTF-8.

    Example: consumer dead export wallet --reason attempts --output letters.jsonl
    """
    with _opened(name, schema) as (connection, operations):
        selection = selection_of(connection, operations, id, reason, type, topic, key, since, until, limit)
        written = 0
        with _written(output) as file, connection.transaction(), still_at_it("exporting"):
            for letter, parts in operations.dead_letters_with_fields(connection, selection):
                file.write(json.dumps(record(letter) | {"fields": fields_shown(pairs_of(parts), True)}) + "\n")
                written += 1
        _say_unknown(connection, operations, written, selection)
    typer.echo(f"{written:,} dead letters exported", err=True)


def waiting(
    name: Name, id: Ids = None, reason: Reason = None, type: Type = None, topic: Topic = None, key: Key = None,
    since: Since = None, until: Until = None, limit: ShownLimit = None, as_json: Json = False, schema: Schema = None,
) -> None:  # fmt: skip
    """List events waiting for a retry, a handler or an earlier version. Changes nothing.

    Example: consumer waiting wallet --type payment.received
    """
    with _opened(name, schema) as (connection, operations):
        selection = selection_of(connection, operations, id, reason, type, topic, key, since, until, limit)
        _print(connection, operations, operations.waiting, selection, "waiting event", as_json)


def status(name: AnyName = None, as_json: Json = False, schema: Schema = None) -> None:
    """Summarize a consumer's waiting events and dead letters by reason. Changes nothing.

    Without a name, list the consumers.

    Also reports whether the dead letter limit has paused the consumer. For that, set CONSUMER_DEAD_LETTER_LIMIT and
    CONSUMER_DEAD_LETTER_WINDOW_SECONDS to the consumer's values.

    For lag and unread or unacknowledged events, use `outbox status`.

    Example: consumer status wallet
    """
    if name is None:
        _list_consumers(as_json, schema)
        return
    with _opened(name, schema) as (connection, operations):
        found = operations.totals(connection)
        _say_unknown(connection, operations, len(found))
        without_redis: dict[str, Any] = {"redis_url": "redis://unused"}
        settings = ConsumerSettings(**without_redis)
        limit, seconds = settings.dead_letter_limit, settings.dead_letter_window_seconds
        paused = 0 < limit <= Ledger(name, operations.schema).dead_letters.count_recent(connection, seconds, limit)
    if as_json:
        kinds = ("count", "oldest_seconds", "due_seconds")
        sums: dict[str, Any] = {"waiting": {}, "dead": {}, "paused": None}
        if paused:
            sums["paused"] = {"dead_letters": limit, "within_seconds": seconds}
        for what, reason, *values in found:
            sums[what][reason] = {kind: value for kind, value in zip(kinds, values, strict=True) if value is not None}
        typer.echo(json.dumps(sums, indent=2))
        return
    if paused:
        typer.echo(
            f"paused: {limit:,} dead letters within {seconds:g} s (CONSUMER_DEAD_LETTER_LIMIT); nothing is tried until "
            "they are requeued, discarded or older"
        )
    for what, reason, count, oldest, due in found:
        line = (
            f"{what:7}  {count:,} ({plain(reason)}), the oldest {'failed first' if what == 'waiting' else 'put aside'} "
        )
        typer.echo(line + f"{format_duration(oldest)} ago" + (f", due for {format_duration(due)}" if due else ""))
    if not found:
        typer.echo(f"nothing waits, and there are no dead letters of consumer {name}")


def _list_consumers(as_json: bool, schema: str | None) -> None:
    found: dict[str, dict[str, int]] = {}
    with _opened(None, schema) as (connection, operations):
        for name in operations.registered_consumers(connection):
            found[name] = {"waiting": 0, "dead": 0}
            for what, _, count, *_ in Operations(name, operations.schema).totals(connection):
                found[name][what] += count
    if as_json:
        typer.echo(json.dumps(found, indent=2))
        return
    for name, sums in found.items():
        typer.echo(f"{plain(name)}: {sums['waiting']:,} waiting, {sums['dead']:,} dead")
    if not found:
        typer.echo("no consumer has been seen in this schema yet", err=True)


# --- shared by the commands -------------------------------------------------------------------------------------------


@contextmanager
def _opened(name: str | None, schema: str | None) -> Iterator[tuple[Connection, Operations]]:
    if name is not None and not CONSUMER_NAME.fullmatch(name):
        hint = ": this is MODULE:NAME, the name in Consumer(…) is wanted" if ":" in name else ""
        raise SettingsError(f"consumer name: must match {CONSUMER_NAME.pattern}, is {name!r}{hint}")
    schema = check_schema(schema or os.environ.get("CONSUMER_SCHEMA") or "public")
    with schemas.connect(database_url_from_environment(), "consumer dead", autocommit=True) as connection:
        schemas.check_revision(connection, "consumer", schema)
        yield connection, Operations(name or "", schema)


def selection_of(
    connection: Connection, operations: Operations, ids: Sequence[str] | None = None, reason: str | None = None,
    type: str | None = None, topic: str | None = None, key: str | None = None, since: str | None = None,
    until: str | None = None, limit: int | None = None, all_of_them: bool = True,
) -> Selection:  # fmt: skip
    """Build a Selection from command-line options.

    Raises:
        SettingsError: An option is invalid, or a required filter is missing.
    """
    if not all_of_them and all(option is None for option in (ids, reason, type, topic, key, since, until, limit)):
        raise WrongCommandLine("say which (--id, --reason, --type, …), or --all")
    numbers, events = [], []
    for text in ids or ():
        try:
            if text.isdecimal() and len(text) < 20:
                numbers.append(int(text))
            else:
                events.append(uuid.UUID(text))
        except ValueError:
            raise WrongCommandLine(f"--id: {text!r} is neither the number of a letter nor an event id") from None
    now = operations.now(connection) if since or until else datetime.now(UTC)
    return Selection(
        numbers=tuple(numbers), events=tuple(events), reason=reason, type=type, topic=topic, key=key, limit=limit,
        since=_instant("--since", since, now), until=_instant("--until", until, now),
    )  # fmt: skip


def _instant(option: str, text: str | None, now: datetime) -> datetime | None:
    if text is None:
        return None
    try:
        if ago := _AGO.fullmatch(text):
            return now - timedelta(seconds=float(ago[1]) * _AGO_SECONDS[ago[2]])
        return datetime.fromisoformat(text)
    except (ValueError, OverflowError):
        raise WrongCommandLine(
            f"{option}: is neither a time like 2026-01-31T12:00:00+03:00 nor a span like 2h"
        ) from None


def _say_unknown(
    connection: Connection,
    operations: Operations,
    found: int,
    selection: Selection | None = None,
    what: str = "dead letter",
) -> None:
    """Explain an empty result: an unknown consumer, no match for the filter, or no rows."""
    if found:
        return
    if operations.consumer not in (known := operations.registered_consumers(connection)):
        others = f"; there are: {', '.join(map(plain, known))}" if known else ""
        typer.echo(f"no consumer {operations.consumer} has been seen in this schema{others}", err=True)
    elif selection and replace(selection, limit=None) != Selection():
        typer.echo(f"no {what} of consumer {operations.consumer} fits", err=True)
    elif selection:
        typer.echo(f"there are no {what}s of consumer {operations.consumer}", err=True)


def _print(
    connection: Connection,
    operations: Operations,
    rows: Callable[[Connection, Selection], Iterator[FailedMessage]],
    selection: Selection,
    what: str,
    as_json: bool,
) -> None:
    """Stream the matching rows to standard output."""
    with connection.transaction():
        if as_json:
            print_list(record(one) for one in rows(connection, selection))
            return
        limit, number = selection.limit or _SHOWN, 0
        for number, one in enumerate(rows(connection, replace(selection, limit=limit + 1)), 1):
            if number <= limit:
                typer.echo(letter_line(one))
    if number > limit:
        typer.echo(f"these are the first {limit:,}, there are more: see --limit", err=True)
    _say_unknown(connection, operations, number, selection, what)


def print_list(records: Iterable[dict[str, Any]]) -> bool:
    """Print a JSON list, one element per line. Return whether it had any elements."""
    opening = "["
    for one in records:
        sys.stdout.write(f"{opening}\n{json.dumps(one)}")  # avoids a flush per row
        opening = ","
    typer.echo("[]" if opening == "[" else "\n]")
    return opening == ","


def _survey(
    connection: Connection, operations: Operations, selection: Selection, chosen: Chosen, as_json: bool
) -> None:
    if not chosen and (selection.numbers or selection.events):
        raise SettingsError(f"consumer {operations.consumer!r} has no such dead letter")
    if as_json:
        return
    for reason, type, count in chosen.kinds:
        typer.echo(f"{count:>8,}  {plain(reason)}  {plain(type)}")
    if (told := sum(count for _, _, count in chosen.kinds)) < len(chosen):
        typer.echo(f"{len(chosen) - told:>8,}  of other kinds")
    _say_unknown(connection, operations, len(chosen), selection)


def run_steps(steps: Iterable[Progress], stopping: Stop, chosen: Chosen, what: str, as_json: bool) -> None:
    """Run the steps and print a summary."""
    stop_on_signals(stopping.set)
    progress = Progress()
    try:
        for step in shown_steps(steps, what, len(chosen), lambda step: step.seen):
            progress = step
    finally:
        _sum_up(progress, chosen, what, as_json)
    if progress.seen < len(chosen):
        raise typer.Exit(1)
    if progress.kept:
        raise typer.Exit(3)


def _sum_up(progress: Progress, chosen: Chosen, what: str, as_json: bool) -> None:
    if as_json:
        kept = {str(why): {"count": count, "numbers": progress.examples[why]} for why, count in progress.kept.items()}
        typer.echo(json.dumps({"selected": len(chosen), what.replace(" ", "_"): progress.done, "kept": kept}, indent=2))
        return
    typer.echo(f"{progress.done:,} {what}")
    for why, count in progress.kept.items():
        numbers = ", ".join(map(str, progress.examples[why])) + (", …" if count > len(progress.examples[why]) else "")
        typer.echo(f"{count:,} stay ({numbers}): {STAY[why]}")
    if progress.seen < len(chosen):
        typer.echo(f"stopped after {progress.seen:,} of {len(chosen):,}; run it again for the rest", err=True)


@contextmanager
def _written(output: str | None) -> Iterator[IO[str]]:
    """Yield standard output, or a new file that is deleted if writing fails."""
    if output is None:
        yield typer.get_text_stream("stdout")
        return
    try:
        file = os.fdopen(os.open(output, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8")
    except OSError as error:
        raise SettingsError(f"--output: cannot make {output!r}: {error.strerror}") from None
    try:
        with file:
            yield file
    except BaseException:
        os.unlink(output)
        raise
