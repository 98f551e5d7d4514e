"""The ``resync`` command."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import chain
from typing import Annotated, Final, Literal

import typer

from consumer.cli.loading import load_or_report
from consumer.cli.options import Schema, Target, Yes, load_settings
from consumer.cli.resync_results import Result, result_json, result_lines
from consumer.copies.definition import KeptCopy
from consumer.copies.phases import Resync
from consumer.operations.resync import Resyncer, Unfinished, opened
from consumer.processing.lending.startup import default_settings
from outbox import clock
from outbox.cli.commands import Json, WrongCommandLine, confirm_or_abort, signal_flag, with_progress
from outbox.errors import DatabaseUnavailable, SettingsError, TransportError
from outbox.retry import Stop
from outbox.text.formatting import plain
from outbox.text.redaction import redact
from outbox.transport.redis.outboxes import Recording

#: Shorter waits for a snapshot are routine, and are not shown.
_QUIET_SECONDS: Final = 3.0
#: These end the comparison of one table, and the command continues with the next.
_FAILURES: Final = (Unfinished, SettingsError, TransportError, DatabaseUnavailable)

#: A preview is the check before the prompt.
_Mode = Literal["check", "preview", "correct"]


def resync(
    target: Target,
    table: Annotated[
        str | None, typer.Argument(metavar="[TABLE]", help="One of the consumer's kept copies. Default: all.")
    ] = None,
    schema: Schema = None,
    yes: Yes = False,
    check: Annotated[bool, typer.Option("--check", help="Only compare, and change nothing.")] = False,
    as_json: Json = False,
    new_source: Annotated[
        bool, typer.Option("--new-source", help="Accept another database than the one that filled the copy.")
    ] = False,
) -> None:
    """Compare kept copies with their sources, and insert, update and delete rows to correct them.

    The producer's relay must be running, and reads its whole table. Both services can keep writing. Without --yes, the
    command first shows what it would change.

    Exit code 0: no row was wrong; 3: some rows were wrong, even if they are now corrected, or the source no longer
    publishes a copied column; 1: a table could not be compared. The other tables are still compared.

    Example: consumer resync myapp.handlers:store prices --check
    """
    if as_json and not (yes or check):
        raise WrongCommandLine("--json: cannot prompt for confirmation; add --check or --yes")
    consumer = load_or_report(target)
    if not consumer.copies:
        raise SettingsError(f'consumer {consumer.name} keeps no copy; for keep_copy, see "Copy a table" in the manual')
    settings = load_settings(schema, **default_settings([consumer]))
    with opened(consumer, settings) as resyncer:
        tables = {copy: resyncer.tables.get(copy, copy.table) for copy in consumer.copies}
        tables = _select(tables, table)
        command = _Command(resyncer, as_json=as_json, is_new_source=new_source)
        if check:
            results = command.compare(tables, "check")
        elif yes:
            results = command.compare(tables, "correct")
        else:
            results = command.correct_if_confirmed(tables)
    if as_json:
        typer.echo(json.dumps([result_json(result) for result in results], indent=2))
    if any(result.outcome is None for result in results):
        raise typer.Exit(1)
    if any(result.has_wrong_data for result in results):
        raise typer.Exit(3)


def _select(tables: dict[KeptCopy, str], wanted: str | None) -> dict[KeptCopy, str]:
    """Return the copies with this name, with or without its schema and quotes."""
    if wanted is None:
        return tables
    suffix = "." + wanted.replace('"', "")
    if selected := {copy: name for copy, name in tables.items() if ("." + name.replace('"', "")).endswith(suffix)}:
        return selected
    raise SettingsError(f"table {wanted!r} is not a kept copy of this consumer; it has {', '.join(tables.values())}")


class _Command:
    """Compares tables one after another, and prints each result."""

    def __init__(self, resyncer: Resyncer, *, as_json: bool, is_new_source: bool) -> None:
        self._resyncer = resyncer
        self._as_json = as_json
        self._is_new_source = is_new_source
        self._stopping = Stop()

    def correct_if_confirmed(self, tables: dict[KeptCopy, str]) -> list[Result]:
        """Show what would change, and prompt. A table that has no preview is not changed."""
        previews = self.compare(tables, "preview")
        failures = [each for each in previews if each.outcome is None]
        failed = {each.copy for each in failures}
        tables = {copy: name for copy, name in tables.items() if copy not in failed}
        if not tables:
            return failures
        deleting = [each for each in previews if each.copy in tables and each.deletions]
        for each in deleting:
            for other in self._resyncer.cascading_tables(each.copy):
                typer.echo(plain(f"deleting from {each.table} also changes table {other}, through a foreign key"))
        deletions = sum(each.deletions for each in deleting)
        names = plain(", ".join(tables.values()))
        question = f"Make {names} equal to the source, and delete every row that it lacks ({deletions:,} now)?"
        confirm_or_abort(question, yes=False, as_json=False)
        return failures + self.compare(tables, "correct")

    def compare(self, tables: dict[KeptCopy, str], mode: _Mode) -> list[Result]:
        if mode == "correct":  # a check has no claim to release, so a signal can end it at once
            self._stopping = signal_flag()
        results = []
        for copy, table in tables.items():
            for result in self._compare_copy(copy, table, mode):
                self._print(result, mode)
                results.append(result)
        return results

    def _compare_copy(self, copy: KeptCopy, table: str, mode: _Mode) -> Iterator[Result]:
        try:
            sources = self._resyncer.sources(copy, self._stopping)
        except _FAILURES as error:
            yield Result(copy, table, error=redact(str(error)))
            return
        for outbox, source in sorted(sources.items()):
            try:
                yield self._compare_with(copy, table, outbox, source, mode)
            except _FAILURES as error:
                yield Result(copy, table, outbox, error=redact(str(error)))

    def _compare_with(self, copy: KeptCopy, table: str, outbox: str, source: Recording, mode: _Mode) -> Result:
        resyncer = self._resyncer
        if self._stopping.is_set():
            raise Unfinished("the command was interrupted before it began")
        if mode == "preview":
            resyncer.require_own_table(copy)
        _, fit = resyncer.fit(copy, outbox, source)
        runner = resyncer.begin(copy, outbox, source, is_check=mode != "correct", is_new_source=self._is_new_source)
        outcome = _show_progress(_label(table, outbox), resyncer.run(runner, self._stopping))
        samples = {kind: keys for kind, keys in sorted(runner.samples.items()) if keys}
        return Result(copy, table, outbox, outcome, samples, fit.absent, fit.frozen, runner.pending_deletions)

    def _print(self, result: Result, mode: _Mode) -> None:
        label = _label(result.table, result.outbox)
        if result.outcome is None:
            work = "check" if mode == "check" else "resync"
            typer.echo(plain(f"error: the {work} of {label} has no result: {result.error}"), err=True)
        elif not self._as_json:
            counts, *details = result_lines(result, result.outcome, is_check=mode != "correct")
            typer.echo(f"{label}: {counts}")
            for line in details:
                typer.echo(f"  {plain(line)}")


def _label(table: str, outbox: str) -> str:
    return plain(f"{table} (outbox {outbox})" if outbox else table)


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
