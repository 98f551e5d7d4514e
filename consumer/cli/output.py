"""Lists, progress and summaries shared by the ``consumer`` commands."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, replace
from typing import Any

import typer

from consumer.ledger import Connection, Operations, Selection
from consumer.ledger.operator.selection import NO_PLACE
from consumer.operations.dead_letters import Progress, SelectedDeadLetters, SkipReason
from consumer.operations.views import SKIP_EXPLANATIONS, failure_line, failure_record, format_time, printed_reason
from outbox.cli.commands import signal_flag, with_progress
from outbox.errors import SettingsError
from outbox.text.formatting import plain

#: Rows listed as text without --limit.
DEFAULT_LIMIT = 100


def explain_empty(
    connection: Connection,
    operations: Operations,
    found: int,
    selection: Selection | None = None,
    label: str = "dead letter",
) -> None:
    """Explain an empty result: an unknown consumer, no match for the filter, or no rows."""
    if found:
        return
    if operations.consumer not in (known := operations.registered_consumers(connection)):
        others = f"; registered consumers: {', '.join(map(plain, known))}" if known else ""
        typer.echo(f"consumer {operations.consumer} is not registered in this schema{others}", err=True)
    elif selection and replace(selection, limit=None) != Selection():
        typer.echo(f"no {label} of consumer {operations.consumer} matches the filter", err=True)
    elif selection:
        typer.echo(f"consumer {operations.consumer} has no {label}s", err=True)


def not_found(consumer: str, *, waiting: bool) -> SettingsError:
    command = "waiting" if waiting else "dead list"
    return SettingsError(f"consumer {consumer!r} has no such {_noun(waiting)}; see: consumer {command} {consumer}")


def _noun(waiting: bool) -> str:
    return "waiting event" if waiting else "dead letter"


def print_selection(
    connection: Connection,
    operations: Operations,
    selection: Selection,
    chosen: SelectedDeadLetters,
    as_json: bool,
    *,
    waiting: bool,
) -> None:
    """Summarize the rows that a command is about to change.

    Raises:
        SettingsError: None of the selected IDs exists.
    """
    if not chosen and (selection.numbers or selection.events):
        raise not_found(operations.consumer, waiting=waiting)
    if as_json:
        return
    for reason, type, count in chosen.kinds:
        typer.echo(f"{count:>8,}  {printed_reason(reason, waiting=waiting)}  {plain(type)}")
    if (listed := sum(count for _, _, count in chosen.kinds)) < len(chosen):
        typer.echo(f"{len(chosen) - listed:>8,}  with other reasons or types")
    explain_empty(connection, operations, len(chosen), selection, _noun(waiting))


def print_groups(
    connection: Connection, operations: Operations, selection: Selection, as_json: bool, *, waiting: bool
) -> None:
    """Print the count of each error group, followed by the value of --error that selects it."""
    groups = operations.error_groups(connection, selection, waiting=waiting)
    if as_json:
        print_list(asdict(group) | {"last_failed_at": format_time(group.last_failed_at)} for group in groups)
        return
    places = Counter(group.error for group in groups)
    for group in groups:
        place = "" if group.place == NO_PLACE and places[group.error] == 1 else f" at {group.place}"
        typer.echo(f"{group.count:>8,}  {printed_reason(group.error, waiting=waiting)}{plain(place)}")
    explain_empty(connection, operations, len(groups), selection, _noun(waiting))


def print_failures(
    connection: Connection, operations: Operations, selection: Selection, as_json: bool, *, waiting: bool
) -> None:
    """Stream the matching rows to standard output."""
    rows = operations.waiting if waiting else operations.dead_letters
    with connection.transaction():
        if as_json:
            print_list(failure_record(row) for row in rows(connection, selection))
            return
        limit, number = selection.limit or DEFAULT_LIMIT, 0
        for number, row in enumerate(rows(connection, replace(selection, limit=limit + 1)), 1):
            if number <= limit:
                typer.echo(failure_line(row))
    if number > limit:
        typer.echo(f"showing the first {limit:,}; raise --limit to see more", err=True)
    explain_empty(connection, operations, number, selection, _noun(waiting))


def print_list(records: Iterable[dict[str, Any]]) -> bool:
    """Print a JSON list, one element per line. Return whether it had any elements."""
    opening = "["
    for row in records:
        sys.stdout.write(f"{opening}\n{json.dumps(row)}")  # avoids a flush per row
        opening = ","
    typer.echo("[]" if opening == "[" else "\n]")
    return opening == ","


def run_steps(steps: Iterable[Progress], chosen: SelectedDeadLetters, label: str, as_json: bool) -> None:
    """Run a paged action with a progress display, and print a summary even if a page fails.

    Args:
        steps: Processes one page per iteration, and yields the running totals. SIGINT and SIGTERM end the iteration.
        chosen: The rows that `steps` processes.
        label: The action, such as "requeued". With underscores for spaces, it is also the JSON field of the count.

    Raises:
        typer.Exit: With code 1 if the run stopped early, or 3 if it finished but skipped rows.
    """
    stopping = signal_flag()
    progress = Progress()
    try:
        for step in with_progress(steps, label, len(chosen), lambda step: step.seen):
            progress = step
            if stopping.is_set():
                break
    finally:
        _print_summary(progress, chosen, label, as_json)
    if progress.seen < len(chosen):
        raise typer.Exit(1)
    if progress.kept:
        raise typer.Exit(3)


def _print_summary(progress: Progress, chosen: SelectedDeadLetters, label: str, as_json: bool) -> None:
    if as_json:
        kept = {
            str(reason): {"count": count, "numbers": progress.examples[reason]}
            for reason, count in progress.kept.items()
        }
        if progress.blockers:
            kept[SkipReason.BLOCKED]["dead_letters"] = [each.number for each in progress.blockers]
        typer.echo(
            json.dumps({"selected": len(chosen), label.replace(" ", "_"): progress.done, "kept": kept}, indent=2)
        )
        return
    typer.echo(f"{progress.done:,} {label}")
    for reason, count in progress.kept.items():
        numbers = ", ".join(map(str, progress.examples[reason])) + (
            ", …" if count > len(progress.examples[reason]) else ""
        )
        typer.echo(f"{count:,} skipped ({numbers}): {SKIP_EXPLANATIONS[reason]}")
    _print_blockers(progress)
    if progress.seen < len(chosen):
        typer.echo(f"stopped after {progress.seen:,} of {len(chosen):,}; run the command again to finish", err=True)


def _print_blockers(progress: Progress) -> None:
    if not progress.blockers:
        return
    typer.echo("--past-gap does not skip dead letters; select these too, or discard them:")
    for each in progress.blockers:
        typer.echo(plain(f"  dead letter {each.number} has version {each.version} of key {each.key} in {each.topic}"))
    if progress.has_more_blockers:
        typer.echo("  …")
