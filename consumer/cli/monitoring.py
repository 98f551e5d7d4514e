"""The ``status`` and ``doctor`` commands."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from typing import Any

import psycopg
import typer

from consumer.cli.loading import load_or_report
from consumer.cli.options import OptionalName, Schema, Targets, load_settings, open_operations
from consumer.cli.output import explain_empty
from consumer.ledger import Ledger, Operations
from consumer.ledger.schedules import SCHEDULED
from consumer.operations.startup import examine_all
from consumer.operations.views import printed_reason
from consumer.processing.lending.startup import default_settings
from consumer.runtime.slots import check_distinct
from consumer.settings import ConsumerSettings
from consumer.worker.pausing.limits import limit_effect, topics_at_limit
from outbox.cli.commands import AsJson, Everything, Json, Strict, TransactionSeconds, report
from outbox.cli.status_text import copy_lines, problem_lines, schedule_lines, state_line
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.diagnostics.judge.states import ConsumerState
from outbox.diagnostics.monitoring import stored_consumer_states
from outbox.diagnostics.read.ledger import stored_consumers
from outbox.doctor import TRANSACTION_SECONDS, Limits
from outbox.envelope import is_queue
from outbox.errors import SettingsError, TransportError
from outbox.settings import RelaySettings
from outbox.text.formatting import format_duration, plain
from outbox.transport.reports import ConsumerStatus


def status(name: OptionalName = None, as_json: Json = False, schema: Schema = None) -> None:
    """Summarize a consumer's waiting events and dead letters by reason. Changes nothing.

    Problems come first, with their error classes. With REDIS_URL, its state follows. Its kept copies are
    listed too. Without a name, list the consumers.

    Also reports whether an operator or the dead letter limit has paused the consumer. For the latter, set
    CONSUMER_DEAD_LETTER_LIMIT and CONSUMER_DEAD_LETTER_WINDOW_SECONDS to the consumer's values. A consumer of queues
    also needs REDIS_URL.

    For lag and unread or unacknowledged events, use `outbox status`.

    Example: consumer status wallet
    """
    if name is None:
        _list_consumers(as_json, schema)
        return
    with open_operations(name, schema) as (connection, operations):
        found = operations.totals(connection)
        explain_empty(connection, operations, len(found))
        stored = stored_consumers(connection, operations.schema)
        consumer = stored.get(name) or ConsumerStatus(name, [])
        without_redis: dict[str, Any] = {"redis_url": "redis://unused"}
        settings = ConsumerSettings(**without_redis)
        limit, seconds = settings.dead_letter_limit, settings.dead_letter_window_seconds
        dead_letters = Ledger(name, operations.schema).dead_letters
        copied = [copy.topic for copy in consumer.copies]
        recent = dead_letters.count_recent(connection, seconds, limit, copied)
        paused_topics = topics_at_limit(dead_letters.count_by_topic(connection, seconds, copied), limit)
    reported, states = _states({name: consumer}, operations.schema) if name in stored else ([], {})
    # Only the workers of a queue know whether it has several job types, and their report shows it.
    have_workers_paused = any(each.paused == "dead_letters" and each.is_running for each in reported)
    is_exempt = any(map(is_queue, consumer.topics)) and not have_workers_paused
    paused = limit_effect(recent.total(), limit, is_exempt=is_exempt) == "pause"
    if paused_topics and set(consumer.topics).issubset(paused_topics):
        paused = True
    if as_json:
        kinds = ("count", "oldest_seconds", "due_seconds")
        totals: dict[str, Any] = {"waiting": {}, "dead": {}, "paused": None}
        totals |= _state_keys(consumer, states)
        if consumer.schedules:
            totals["schedules"] = [asdict(each) for each in consumer.schedules]
        if paused:
            totals["paused"] = {"dead_letters": limit, "within_seconds": seconds}
        for label, reason, *values in found:
            totals[label][reason] = {
                kind: value for kind, value in zip(kinds, values, strict=True) if value is not None
            }
        typer.echo(json.dumps(totals, indent=2))
        return
    subjects = ["paused"] if paused else [f"topic {topic} is paused" for topic in paused_topics]
    for subject in subjects:
        typer.echo(
            f"{subject}: {limit:,} dead letters within {seconds:g} s (CONSUMER_DEAD_LETTER_LIMIT); processing resumes "
            "when they are requeued, discarded or older than that"
        )
    _print_problems([consumer])
    for state in states.values():
        typer.echo(state_line(state))
    for line in (*schedule_lines(consumer), *copy_lines(consumer)):
        typer.echo(line)
    for label, reason, count, oldest, due in found:
        verb = "was dead-lettered" if label == "dead" else "was added" if reason == SCHEDULED else "began waiting"
        line = f"{label:7}  {count:,} ({printed_reason(reason, waiting=label == 'waiting')}), the oldest {verb} "
        typer.echo(line + f"{format_duration(oldest)} ago" + (f", overdue by {format_duration(due)}" if due else ""))
    if not found:
        elsewhere = "" if name in stored else " in this database; if it has its own, set DATABASE_URL to that"
        typer.echo(f"consumer {name} has no waiting events or dead letters{elsewhere}")


def _list_consumers(as_json: bool, schema: str | None) -> None:
    found: dict[str, dict[str, Any]] = {}
    with open_operations(None, schema) as (connection, operations):
        for name in operations.registered_consumers(connection):
            found[name] = {"waiting": 0, "dead": 0}
            for label, _, count, *_ in Operations(name, operations.schema).totals(connection):
                found[name][label] += count
        consumers = stored_consumers(connection, operations.schema)
    _, states = _states(consumers, operations.schema)
    for name, consumer in consumers.items():
        found.setdefault(name, {"waiting": 0, "dead": 0}).update(_state_keys(consumer, states))
    if as_json:
        typer.echo(json.dumps(found, indent=2))
        return
    _print_problems(consumers[name] for name in sorted(consumers))
    for name, totals in found.items():
        state = f" ({states[name].state})" if name in states else ""
        typer.echo(f"{plain(name)}: {totals['waiting']:,} waiting, {totals['dead']:,} dead{state}")
    if not found:
        typer.echo("no consumer is registered in this schema", err=True)


def _states(
    consumers: Mapping[str, ConsumerStatus], schema: str
) -> tuple[list[ConsumerStatus], dict[str, ConsumerState]]:
    """Return `stored_consumer_states`, or none if Redis or the outbox is unavailable. The command needs neither."""
    try:
        return stored_consumer_states(RelaySettings(), schema, consumers)
    except (SettingsError, TransportError, psycopg.Error):
        return [], {}


def _state_keys(consumer: ConsumerStatus, states: Mapping[str, ConsumerState]) -> dict[str, Any]:
    """Return the JSON keys of the consumer's state, pause and copies that have a value."""
    keys: dict[str, Any]
    keys = {"paused_at": consumer.paused_at, "paused_by": consumer.paused_by, "pause_reason": consumer.pause_reason}
    keys["copies"] = [asdict(each) for each in consumer.copies]
    if state := states.get(consumer.name):
        keys |= {"state": state.state, "detail": state.detail}
    return {key: value for key, value in keys.items() if value}


def _print_problems(consumers: Iterable[ConsumerStatus]) -> None:
    found = [problem for consumer in consumers for problem in consumer_problems(consumer)]
    for line in problem_lines(sorted(found, key=lambda problem: problem.level != "error")):
        typer.echo(line)


def doctor(
    targets: Targets,
    schema: Schema = None,
    as_json: AsJson = False,
    strict: Strict = False,
    everything: Everything = False,
    transaction_seconds: TransactionSeconds = TRANSACTION_SECONDS,
) -> None:
    """Check the servers, tables and settings, and report problems with their remedies. Changes nothing.

    Pass the same consumers as to `consumer run`, because their connections add up.

    Exit code 0: no errors; 1: errors; 3: with --strict, warnings.

    Example: as a deployment check: consumer doctor myapp.handlers:wallet --strict
    """
    limits = Limits(transaction_seconds=transaction_seconds)
    consumers = [load_or_report(target) for target in targets]
    check_distinct(consumers)
    settings = load_settings(schema, **default_settings(consumers))
    findings = examine_all(consumers, settings, limits, is_starting=False)
    report(findings, as_json=as_json, strict=strict, everything=everything)
