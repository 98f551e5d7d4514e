"""The commands ``status``, ``top``, ``queues`` and ``doctor``."""

from __future__ import annotations

import json
from dataclasses import asdict
from datetime import datetime
from typing import Annotated

import typer

from outbox.cli.commands import AsJson, Everything, Strict, TransactionSeconds, report
from outbox.cli.option_values import duration_parser
from outbox.cli.options import Schema, consumer_schema_name, relay_settings
from outbox.defaults import MAX_AGE_SECONDS, MAX_FAILING, SUMMARY_ROWS, TRANSACTION_SECONDS

DOCTOR_NOTE = "Failing events and dead letters are not checked here: run `outbox status`."


def doctor(
    schema: Schema = None,
    as_json: AsJson = False,
    strict: Strict = False,
    everything: Everything = False,
    transaction_seconds: TransactionSeconds = TRANSACTION_SECONDS,
) -> None:
    """Check the servers, tables and settings, and report problems with their remedies. Read-only.

    Exit code 0: no errors; 1: errors; 3: with --strict, warnings.

    Example: as a deployment check: outbox doctor --strict
    """
    from outbox.doctor import Limits, examine

    findings = examine(relay_settings(schema), Limits(transaction_seconds=transaction_seconds), consumer_schema_name())
    report(findings, as_json=as_json, strict=strict, everything=everything, note=DOCTOR_NOTE)


def status(
    schema: Schema = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
    check: Annotated[
        bool, typer.Option("--check", help="Print only problems; exit with 1 if any is marked FAIL.")
    ] = False,
    max_age: Annotated[
        float,
        typer.Option(
            "--max-age",
            parser=duration_parser("seconds", 1),
            metavar="DURATION",
            help="How long an event or a schedule may wait or keep failing: seconds (at least 1), or a duration "
            "such as 5m.",
        ),
    ] = MAX_AGE_SECONDS,
    max_failing: Annotated[
        int,
        typer.Option(
            "--max-failing",
            min=1,
            max=SUMMARY_ROWS,
            metavar="EVENTS",
            help="Failing events at which a consumer is failing.",
        ),
    ] = MAX_FAILING,
) -> None:
    """Show current problems, then each consumer's state and each stream's backlog. Read-only.

    Problems marked FAIL mean that events are not flowing: Redis is unavailable, a backlog has no relay, a stream is
    paused, a schedule is overdue, or a consumer is failing, stalled, absent or paused by a limit. They affect the exit
    code only with --check. An operator's pause is a warning.

    It also covers the streams of other outboxes that this database's consumers read. The database needs no outbox.

    Example: as a monitoring probe: outbox status --check
    """
    from outbox.cli.status_text import check_lines, problem_lines, status_lines
    from outbox.diagnostics import monitoring
    from outbox.diagnostics.connections import REDIS_TIMEOUT_SECONDS
    from outbox.diagnostics.judge.problems import Thresholds, problems
    from outbox.diagnostics.judge.states import backlogs, consumer_states

    settings = relay_settings(schema)
    # A probe waits as long as the relay does, so that one slow reply is not reported as an outage.
    redis_seconds = settings.redis_timeout_seconds if check else REDIS_TIMEOUT_SECONDS
    found = monitoring.detailed_overview(settings, consumer_schema_name(), redis_seconds)
    current = problems(found, Thresholds(max_age, max_failing))
    states = consumer_states(found.status, Thresholds(max_age, max_failing))
    if as_json:
        derived = {"states": [asdict(each) for each in states], "problems": [asdict(each) for each in current]}
        typer.echo(json.dumps(asdict(found.status) | derived, indent=2))
    elif check:
        lines = check_lines(current, states, backlogs(found.status), has_outbox=found.status.has_outbox)
        typer.echo("\n".join(lines))
    else:
        typer.echo("\n".join([*problem_lines(current), *[""] * bool(current), *status_lines(found, states)]))
    if check and any(each.level == "error" for each in current):
        raise SystemExit(1)


def top(
    interval: Annotated[
        float,
        typer.Option(
            "--interval",
            parser=duration_parser("seconds", 0.2, 3600),
            metavar="DURATION",
            help="Refresh interval: seconds (0.2 to 3600), or a duration such as 500ms.",
        ),
    ] = 2.0,
    as_json: Annotated[bool, typer.Option("--json", help="Print rates and problems once, as JSON.")] = False,
    schema: Schema = None,
) -> None:
    """Show a live view of problems, rates, backlog, streams, groups and queues. Read-only.

    Quit with q or Ctrl-C. Keeps running while a server is unavailable. When piped, prints one snapshot with rates
    measured over one second. For more detail in scripts, use `outbox status --json`.

    Example: outbox top --interval 5
    """
    from outbox.diagnostics import rates as sampling
    from outbox.diagnostics.judge.problems import problems
    from outbox.diagnostics.judge.states import consumer_states

    settings, consumer_schema = relay_settings(schema), consumer_schema_name()
    if not as_json:
        from outbox.cli import top_screen as view  # only this command needs the rendering code

        view.run(settings, consumer_schema, interval)
        return
    found = sampling.sample_rates(settings, consumer_schema)
    rates = found.rates or sampling.Rates()
    applied = [{"stream": stream, "group": group, "rate": rate} for (stream, group), rate in rates.applied.items()]
    record: dict[str, object] = {
        "problems": [asdict(each) for each in problems(found.found)],
        "states": [asdict(each) for each in consumer_states(found.found.status)],
        "recorded": rates.recorded if found.found.status.has_outbox else None,
        "published": rates.published,
        "applied": applied,
    }
    if name := found.found.status.outbox:
        record["outbox"] = name
    typer.echo(json.dumps(record, indent=2))


def queues(
    schema: Schema = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
) -> None:
    """Show the ready, delayed, running, orphaned and dead-lettered jobs of every queue. Read-only.

    The consumer is `-` until one opens the queue. Ready jobs are counted by priority (high/normal/low); INCOMPLETE
    means that the relay has yet to publish jobs that Redis lost or never received. Orphaned jobs are running jobs whose
    claim has expired; another worker reclaims them on its next poll. Waiting and dead-lettered jobs come from the
    consumer tables or the consumer's last report (? if neither is available). Completed and cancelled cover the recent
    history in Redis.

    To list individual jobs: consumer jobs list QUEUE

    Example: outbox queues
    """
    from outbox.cli.status_text import QUEUE_COLUMNS, queue_cells, table_lines
    from outbox.diagnostics import monitoring

    found = monitoring.queues(relay_settings(schema), consumer_schema_name())
    if as_json:
        typer.echo(json.dumps([asdict(each) for each in found], indent=2, default=datetime.isoformat))
    elif found:
        typer.echo("\n".join(table_lines([QUEUE_COLUMNS, *map(queue_cells, found)])))
    else:
        typer.echo("there are no queues")
