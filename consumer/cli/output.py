"""Lists, progress and summaries shared by the ``consumer`` commands."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

import typer

from consumer.ledger import Connection, FailedMessage, Operations, Selection
from consumer.operations.dead_letters import Progress, SelectedDeadLetters
from consumer.operations.views import (
    SKIP_EXPLANATIONS,
    failure_line,
    failure_record,
)
from outbox.cli.commands import (
    stop_on_signals,
    with_progress,
)
from outbox.retry import Stop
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


def print_failures(
    connection: Connection,
    operations: Operations,
    rows: Callable[[Connection, Selection], Iterator[FailedMessage]],
    selection: Selection,
    label: str,
    as_json: bool,
) -> None:
    """Stream the matching rows to standard output."""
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
    explain_empty(connection, operations, number, selection, label)


def print_list(records: Iterable[dict[str, Any]]) -> bool:
    """Print a JSON list, one element per line. Return whether it had any elements."""
    opening = "["
    for row in records:
        sys.stdout.write(f"{opening}\n{json.dumps(row)}")  # avoids a flush per row
        opening = ","
    typer.echo("[]" if opening == "[" else "\n]")
    return opening == ","


def run_steps(
    steps: Iterable[Progress], stopping: Stop, chosen: SelectedDeadLetters, label: str, as_json: bool
) -> None:
    """Run a paged requeue or discard with a progress display, and print a summary even if a page fails.

    Args:
        steps: Processes one page per iteration, and yields the running totals.
        stopping: The flag that `steps` checks between pages. SIGINT and SIGTERM set it.
        chosen: The dead letters that `steps` processes.
        label: The action, such as "requeued". With underscores for spaces, it is also the JSON field of the count.

    Raises:
        typer.Exit: With code 1 if the run stopped early, or 3 if it finished but skipped dead letters.
    """
    stop_on_signals(stopping.set)
    progress = Progress()
    try:
        for step in with_progress(steps, label, len(chosen), lambda step: step.seen):
            progress = step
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
    if progress.seen < len(chosen):
        typer.echo(f"stopped after {progress.seen:,} of {len(chosen):,}; run the command again to finish", err=True)
