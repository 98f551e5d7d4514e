"""The ``consumer jobs`` commands. Names and IDs must match exactly; an unknown one changes nothing."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractContextManager
from itertools import islice
from typing import Annotated

import typer

from consumer.cli.options import DryRun, Schema, Yes, load_settings
from consumer.cli.output import DEFAULT_LIMIT, print_list, run_steps
from consumer.ledger import Operations, Selection
from consumer.operations.dead_letters import SelectedDeadLetters, choose
from consumer.operations.dead_letters import requeue as requeue_chosen
from consumer.operations.jobs import FINISHED, OPEN, JobAdmin, open_job_admin, predict_cancellation, status_of
from consumer.operations.jobs import cancel as cancel_job
from consumer.operations.jobs.by_task import (
    CANCELLABLE,
    JobFilter,
    QueueContents,
    SelectedJobs,
    cancel_selected,
    select,
)
from consumer.operations.views import (
    describe_cancellation,
    describe_cancellations,
    job_line,
    job_lines,
    job_record,
    job_summary,
)
from outbox.cli import completion
from outbox.cli.commands import Json, WrongCommandLine, confirmed, reject_json_prompt, signal_flag, with_progress
from outbox.diagnostics.judge.failures import describe_job_status
from outbox.errors import SettingsError
from outbox.text.counts import format_count
from outbox.text.formatting import plain

app = typer.Typer(
    name="jobs",
    help="Inspect, cancel and requeue jobs.\n\n`outbox queues` lists the queues and their consumers. list "
    "and show take a queue name; cancel and requeue take a consumer name, because they write to its "
    "ledger.",
    no_args_is_help=True,
    add_completion=False,
)

Queue = Annotated[
    str,
    typer.Argument(
        metavar="QUEUE", help="The queue's name, as shown by `outbox queues`.", autocompletion=completion.queues
    ),
]
Name = Annotated[
    str,
    typer.Argument(
        metavar="CONSUMER", help="The consumer's name (not MODULE:NAME).", autocompletion=completion.consumers
    ),
]
Task = Annotated[str | None, typer.Option("--type", help="Only jobs of this type, which for a task is its name.")]
Ids = Annotated[list[str], typer.Argument(metavar="ID", help="Full job IDs.")]


def _either(statuses: Sequence[str]) -> str:
    """List statuses as alternatives: ``ready, delayed or dead``."""
    *others, last = map(describe_job_status, statuses)
    return f"{', '.join(others)} or {last}" if others else last


@app.command("list")
def list_jobs(
    queue: Queue,
    status: Annotated[
        list[str] | None,
        typer.Option(help=f"Only {_either(OPEN + FINISHED)} jobs (may be repeated); default: the first five."),
    ] = None,
    limit: Annotated[
        int | None, typer.Option(min=1, help="Maximum jobs per status; default: 100, with --json all.")
    ] = None,
    as_json: Json = False,
    schema: Schema = None,
    type: Task = None,
    counts: Annotated[bool, typer.Option("--counts", help="Print counts by status and task instead.")] = False,
) -> None:
    """List a queue's jobs without payloads: queued jobs in run order, finished jobs newest first. Changes nothing.

    Waiting jobs (retries) and dead-lettered jobs come from the consumer's tables. Redis retains the last 1,000
    completed and cancelled jobs.

    Example: running jobs and their processes: consumer jobs list mail --status running
    """
    chosen = _statuses(status, OPEN + FINISHED) or OPEN
    with _open_admin(schema) as admin:
        admin.check_queue(queue)
        if counts:
            contents = QueueContents(admin, queue)
            rows = [(name, *row) for name in chosen for row in contents.counts(name).most_common()]
            _print_counts(queue, [row for row in rows if type in (None, row[1])], as_json)
            return
        if as_json:
            print_list(job_summary(job) for name in chosen for job in islice(admin.jobs(queue, name, type), limit))
            return
        number = 0
        for name in chosen:
            for position, job in enumerate(admin.jobs(queue, name, type), 1):
                if position > (limit or DEFAULT_LIMIT):
                    shown = f"{limit or DEFAULT_LIMIT:,} {describe_job_status(name)} jobs"
                    typer.echo(f"showing the first {shown}; raise --limit to see more", err=True)
                    break
                typer.echo(job_line(job))
                number += 1
        if not number:
            typer.echo(
                f"queue {queue} has no {_either(chosen)} jobs" + (f" of type {type!r}" if type else ""), err=True
            )


@app.command()
def show(
    queue: Queue,
    id: Ids,
    payload: Annotated[bool, typer.Option("--payload", help="Include field values and the result.")] = False,
    as_json: Json = False,
    schema: Schema = None,
) -> None:
    """Show job details from Redis and PostgreSQL: status, ledger outcome, attempts and last error.

    Field values and the result require --payload. For completed or cancelled jobs, Redis retains the result but not the
    payload. Changes nothing. Also works while Redis is unavailable.

    Example: consumer jobs show mail 0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11 --payload
    """
    with _open_admin(schema) as admin:
        admin.check_queue(queue)
        consumers = sorted(admin.owners[queue])
        found = admin.find_jobs(id, consumers, [queue])
        if as_json:
            print_list(job_record(admin, queue, job, payload) for job in found)
            return
        for number, job in enumerate(found):
            typer.echo("\n" * (number > 0) + "\n".join(job_lines(admin, queue, job, payload)))


@app.command()
def cancel(
    consumer: Name,
    id: Annotated[list[str] | None, typer.Argument(metavar="[ID]", help="Full job IDs, instead of filters.")] = None,
    unseen: Annotated[
        bool, typer.Option("--unseen", help="Accept unknown IDs, to cancel jobs that are not published yet.")
    ] = False,
    dry_run: DryRun = False, as_json: Json = False, schema: Schema = None, type: Task = None,
    queue: Annotated[str | None, typer.Option(help="Only jobs of this queue.")] = None,
    status: Annotated[
        list[str] | None, typer.Option(help=f"Only {', '.join(CANCELLABLE)} jobs (may be repeated); default: all.")
    ] = None,
    yes: Yes = False,
) -> None:  # fmt: skip
    """Cancel jobs that have not started, by ID or by filter. Cannot be undone.

    The cancellation is stored in the consumer's ledger, so it survives Redis data loss and republishing. Running jobs
    continue. A filter asks for confirmation. An unknown name or ID changes nothing. Safe to interrupt and repeat.

    A filter also selects the jobs that are still in the outbox. If that outbox is in another database or cannot be
    read, the command cancels the other jobs, prints a warning and exits with code 1.

    If the queue has no consumer (`-` in `outbox queues`), pass the queue's name as CONSUMER.

    Exit code 0: cancelled; 1: failed or incomplete; 3: some jobs are running or already finished.

    Example: consumer jobs cancel mailer --type send_survey --dry-run
    """
    if bool(id) == any(option is not None for option in (type, queue, status)):
        raise WrongCommandLine("specify either job IDs or a filter (--type, --queue, --status)")
    wanted = JobFilter(_statuses(status, CANCELLABLE) or CANCELLABLE, type)
    with _open_admin(schema) as admin:
        consumer, queues = admin.cancellation_target(consumer)
        admin.check_outbox(consumer)
        if not id:
            if queue not in (None, *queues):
                raise SettingsError(f"--queue: must be one of {', '.join(queues)}, got {queue!r}")
            reject_json_prompt(as_json and not yes and not dry_run)
            selections = [select(admin, name, wanted) for name in queues if queue in (None, name)]
            _cancel_selections(admin, selections, dry_run=dry_run, yes=yes, as_json=as_json)
            return
        found = admin.find_jobs(id, [consumer], queues, unseen=unseen)
        operations, incomplete, results = Operations(consumer, admin.schema), False, []
        for job in found:
            result = (
                predict_cancellation(job, consumer)
                if dry_run
                else cancel_job(admin.connection, operations, admin.lists, job.queue or queues[0], job.id)
            )
            incomplete |= result.status != "cancelled"
            results.append({"id": str(job.id), "status": result.status, "before": result.before})
            if not as_json:
                typer.echo(f"{job.id}  {describe_cancellation(result, job, consumer, dry_run)}")
        if as_json:
            print_list(results)
    if incomplete:
        raise typer.Exit(3)


@app.command()
def requeue(consumer: Name, id: Ids, dry_run: DryRun = False, as_json: Json = False, schema: Schema = None) -> None:
    """Retry dead-lettered jobs immediately, with their original IDs and attempts reset.

    Equivalent to `consumer dead requeue CONSUMER --id ID`, which can also filter by reason, type or time. There is no
    confirmation prompt; an unknown name or ID changes nothing. Safe to interrupt, repeat or run concurrently.

    Exit code 0: done; 1: failed or incomplete; 3: some were skipped, for the reasons printed.

    Example: consumer jobs requeue mailer 0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11
    """
    with _open_admin(schema) as admin:
        admin.check_consumer(consumer)
        found = admin.find_jobs(id, [consumer], admin.queues_of(consumer))
        others = [job for job in found if not job.dead]
        for job in others:
            typer.echo(f"{job.id}  {describe_job_status(status_of(job))}: not a dead-lettered job", err=True)
        operations = Operations(consumer, admin.schema)
        selection = Selection(events=tuple(job.id for job in found if job.dead))
        if selection.events or as_json:
            chosen = choose(admin.connection, operations, selection) if selection.events else SelectedDeadLetters([], 0)
            steps = requeue_chosen(admin.connection, operations, chosen, dry_run=dry_run)
            run_steps(steps, chosen, "would be requeued" if dry_run else "requeued", as_json)
    if others:
        raise typer.Exit(3)


def _statuses(names: list[str] | None, allowed: Sequence[str]) -> list[str]:
    """Return the stored status for each name, which may be either the stored or the printed word."""
    stored = {word: status for status in allowed for word in (status, describe_job_status(status))}
    for name in names or ():
        if name not in stored:
            words = ", ".join(map(describe_job_status, allowed))
            raise WrongCommandLine(f"--status: must be one of {words}, got {name!r}")
    return list(dict.fromkeys(stored[name] for name in names or ()))


def _print_counts(queue: str, rows: Sequence[tuple[str, str, int]], as_json: bool) -> None:
    if as_json:
        print_list({"queue": queue, "status": status, "type": type, "count": count} for status, type, count in rows)
        return
    for status, type, count in rows:
        typer.echo(f"{count:>8,}  {describe_job_status(status):9}  {queue}  {plain(type)}")


def _cancel_selections(
    admin: JobAdmin, selections: Sequence[SelectedJobs], *, dry_run: bool, yes: bool, as_json: bool
) -> None:
    total, results = sum(map(len, selections)), Counter[str]()
    for each in () if as_json else selections:
        _print_counts(each.queue, [(status, type, n) for (type, status), n in each.counts.most_common()], False)
    warnings = [each.warning for each in selections if each.warning]
    if not dry_run:
        if total and not yes and not confirmed(f"Cancel {format_count(total, 'job')}?"):
            raise typer.Exit(1)
        stopping = signal_flag()  # an interrupted batch could leave Redis before the ledger has recorded it
        batches = (batch for each in selections for batch in cancel_selected(admin, each))
        for batch in with_progress(batches, "cancelled", total, lambda _: results.total()):
            results.update(batch)
            if stopping.is_set():
                break
    if as_json:
        typer.echo(json.dumps({"selected": total, "cancelled": 0, **results}, indent=2))
    elif not total:
        typer.echo(f"no job matches the filter; see: consumer jobs list {selections[0].queue} --counts", err=True)
    else:
        typer.echo(f"{format_count(total, 'job')} would be cancelled" if dry_run else describe_cancellations(results))
    for warning in warnings:
        typer.echo(warning, err=True)
    if not dry_run and results.total() < total:
        typer.echo(f"stopped after {results.total():,} of {total:,}; run the command again to finish", err=True)
        raise typer.Exit(1)
    if warnings and not dry_run:
        raise typer.Exit(1)
    if results["cancelled"] < results.total():
        raise typer.Exit(3)


def _open_admin(schema: str | None) -> AbstractContextManager[JobAdmin]:
    settings = load_settings(schema)
    return open_job_admin(settings, settings.schema_name)
