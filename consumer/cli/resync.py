"""The ``resync`` command."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Annotated, Final

import typer

from consumer.cli.loading import load_or_report
from consumer.cli.options import Schema, Target, Yes, load_settings
from consumer.copies.definition import KeptCopy
from consumer.copies.state import Resync
from consumer.operations.resync import Resyncer, Unfinished, opened
from consumer.processing.joined.startup import default_settings
from outbox import clock
from outbox.cli.commands import confirm_or_abort, signal_flag, with_progress
from outbox.errors import SettingsError
from outbox.retry import Stop
from outbox.text.counts import format_count
from outbox.text.formatting import plain

#: Shorter waits for a snapshot are routine, and are not shown.
_QUIET_SECONDS: Final = 3.0


def resync(
    target: Target,
    table: Annotated[
        str | None, typer.Argument(metavar="[TABLE]", help="One of the consumer's kept copies. Default: all.")
    ] = None,
    schema: Schema = None,
    yes: Yes = False,
) -> None:
    """Compare kept copies with their sources, and insert, update and delete rows to correct them.

    The producer's relay must be running, and reads its whole table. Both services can keep writing.

    Exit code 0: the copies were right; 3: some rows were wrong, even if they are now corrected.

    Example: consumer resync myapp.handlers:store prices
    """
    consumer = load_or_report(target)
    if not consumer.copies:
        raise SettingsError(f"consumer {consumer.name} keeps no copy; see keep_copy in docs/how-to/two-services.md")
    settings = load_settings(schema, **default_settings([consumer]))
    with opened(consumer, settings) as resyncer:
        copies = _select(resyncer.tables, table)
        names = plain(", ".join(resyncer.tables[copy] for copy in copies))
        question = f"Make {names} equal to the source, and delete any rows that the source lacks?"
        confirm_or_abort(question, yes=yes, as_json=False)
        stopping = signal_flag()
        wrong = [_resync_copy(resyncer, copy, stopping) for copy in copies]
    if any(wrong):
        raise typer.Exit(3)


def _select(tables: dict[KeptCopy, str], wanted: str | None) -> list[KeptCopy]:
    """Return the copies with this name, with or without its schema and quotes."""
    if wanted is None:
        return list(tables)
    suffix = "." + wanted.replace('"', "")
    if selected := [copy for copy, name in tables.items() if ("." + name.replace('"', "")).endswith(suffix)]:
        return selected
    raise SettingsError(f"table {wanted!r} is not a kept copy of this consumer; it has {', '.join(tables.values())}")


def _resync_copy(resyncer: Resyncer, copy: KeptCopy, stopping: Stop) -> int:
    """Resync a copy with each outbox, print the results, and return the number of rows that were wrong."""
    wrong = 0
    table = resyncer.tables[copy]
    try:
        for outbox, source in sorted(resyncer.sources(copy, stopping).items()):
            label = plain(f"{table} (outbox {outbox})" if outbox else table)
            outcome = _show_progress(label, resyncer.run(copy, outbox, source, stopping))
            for line in _result_lines(label, copy, outcome):
                typer.echo(line)
            if absent := resyncer.absent_columns(copy, outbox):
                typer.echo(
                    plain(f"  not compared, because the source publishes no field for them: {', '.join(absent)}")
                )
            wrong += outcome.differences.wrong
    except Unfinished as error:
        typer.echo(plain(f"error: the resync of {table} has no result: {error}"), err=True)
        raise typer.Exit(1) from None
    return wrong


def _show_progress(label: str, steps: Iterator[Resync]) -> Resync:
    """Run the steps, and return the last."""
    quiet_until = clock.monotonic() + _QUIET_SECONDS
    shown = None
    step = next(steps)
    while step.total is None:
        delay = step.delay or "waiting for the relay"
        if delay != shown and clock.monotonic() >= quiet_until:
            typer.echo(f"{label}: {plain(delay)} …", err=True)
            shown = delay
        step = next(steps)
    for later in with_progress(chain([step], steps), label, step.total, lambda each: each.position, _where):
        step = later
    return step


def _where(step: Resync) -> str:
    return f" entries; {plain(step.delay)}" if step.delay else " entries"


def _result_lines(label: str, copy: KeptCopy, outcome: Resync) -> Iterator[str]:
    found = outcome.differences
    counts = f"{found.missing:,} missing, {found.extra:,} extra, {found.different:,} different"
    if found.missing or found.extra or found.different:
        counts += "; these rows were corrected"
    if found.rejected or found.kept:
        counts += f"; {format_count(found.rejected + found.kept, 'row')} still wrong"
    yield f"{label}: {counts}"
    if found.behind:
        yield f"  {format_count(found.behind, 'row')} brought up to date ahead of events that had not been applied"
    if found.rejected:
        first = plain(f"the first has the key {found.rejected_key!r}: {outcome.error}")
        yield f"  {format_count(found.rejected, 'row')} could not be stored or deleted; {first}"
    if found.kept:
        yield f"  {format_count(found.kept, 'row')} not deleted, because the source has keys that the copy cannot store"
    if outcome.outboxes:
        names = plain(", ".join(name or "the unnamed one" for name in outcome.outboxes))
        yield f"  extra rows were not looked for, because several outboxes publish topic {copy.topic}: {names}"
