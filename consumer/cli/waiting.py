"""The ``waiting``, ``retry`` and ``give-up`` commands."""

from __future__ import annotations

from contextlib import nullcontext

import typer

from consumer.cli.options import (
    All,
    DryRun,
    Error,
    Groups,
    Ids,
    Key,
    Limit,
    ListLimit,
    Name,
    Schema,
    Since,
    Topic,
    Type,
    Until,
    WaitingReason,
    Yes,
    load_settings,
    open_operations,
)
from consumer.cli.output import print_failures, print_groups, print_selection, run_steps
from consumer.ledger import Connection, Operations, Selection, registered_queues
from consumer.ledger.pauses import list_pauses
from consumer.operations import waiting as actions
from consumer.operations.dead_letters import SelectedDeadLetters, choose
from consumer.operations.filters import parse_selection
from consumer.operations.jobs import open_queues
from outbox.cli.commands import Json, confirmed, reject_json_prompt


def waiting(
    name: Name, id: Ids = None, reason: WaitingReason = None, type: Type = None, topic: Topic = None, key: Key = None,
    since: Since = None, until: Until = None, limit: ListLimit = None, as_json: Json = False, schema: Schema = None,
    error: Error = None, groups: Groups = False,
) -> None:  # fmt: skip
    """List events waiting for a retry, a handler or an earlier version. Changes nothing.

    Example: consumer waiting wallet --type payment.received
    """
    with open_operations(name, schema) as (connection, operations):
        selection = parse_selection(
            connection, operations, id, reason, type, topic, key, since, until, limit, error=error
        )
        (print_groups if groups else print_failures)(connection, operations, selection, as_json, waiting=True)


def retry(
    name: Name, id: Ids = None, reason: WaitingReason = None, error: Error = None, type: Type = None,
    topic: Topic = None, key: Key = None, since: Since = None, until: Until = None, limit: Limit = None,
    all: All = False, dry_run: DryRun = False, yes: Yes = False, as_json: Json = False, schema: Schema = None,
) -> None:  # fmt: skip
    """Run waiting events now, instead of after their backoff. A failure counts as an attempt, as usual.

    Events that are parked behind an earlier one keep their order. Requires a filter or --all. The exit codes are those
    of `consumer dead requeue`.

    Example: after an outage: consumer retry wallet --error ConnectionError
    """
    with open_operations(name, schema) as (connection, operations):
        selection = parse_selection(
            connection, operations, id, reason, type, topic, key, since, until, limit, all, error
        )
        chosen = _confirm(
            connection, operations, selection, None if yes or dry_run else "Retry these events now?", as_json
        )
        if chosen and list_pauses(connection, operations.schema, name):
            typer.echo(f"consumer {name} is paused; the events run after: consumer resume {name}", err=True)
        steps = actions.retry(connection, operations, chosen, dry_run=dry_run)
        run_steps(steps, chosen, "would be made due" if dry_run else "made due", as_json)


def give_up(
    name: Name, id: Ids = None, reason: WaitingReason = None, error: Error = None, type: Type = None,
    topic: Topic = None, key: Key = None, since: Since = None, until: Until = None, limit: Limit = None,
    all: All = False, dry_run: DryRun = False, yes: Yes = False, as_json: Json = False, schema: Schema = None,
) -> None:  # fmt: skip
    """Dead-letter waiting events, with the reason given_up. They block their keys until requeued or discarded.

    Events that are only parked behind another event or a missing version stay, even with --all, unless --id or
    --reason (key_blocked, missing_version) selects them. Requires a filter or --all, and REDIS_URL for jobs. The exit
    codes are those of `consumer dead requeue`.

    Example: consumer give-up wallet --key order-123
    """
    with open_operations(name, schema) as (connection, operations):
        selection = parse_selection(
            connection, operations, id, reason, type, topic, key, since, until, limit, all, error
        )
        has_jobs = any(owner == name for owner, _ in registered_queues(connection, operations.schema))
        with open_queues(load_settings(schema)) if has_jobs else nullcontext() as queues:
            question = None if yes or dry_run else "Dead-letter these events?"
            chosen = _confirm(connection, operations, selection, question, as_json)
            if chosen and operations.waiting_actions.may_have_callback(connection):
                typer.echo("the dead letters appear when a worker has run the on_dead callback, if any", err=True)
            steps = actions.give_up(connection, operations, chosen, queues=queues, dry_run=dry_run)
            run_steps(steps, chosen, "would be given up" if dry_run else "given up", as_json)


def _confirm(
    connection: Connection, operations: Operations, selection: Selection, question: str | None, as_json: bool
) -> SelectedDeadLetters:
    """Choose and summarize the waiting events, and exit unless the operator answers `question` with yes."""
    reject_json_prompt(as_json and question is not None)
    narrowed = actions.without_blocked(selection)
    chosen = choose(connection, operations, narrowed, waiting=True)
    print_selection(connection, operations, narrowed, chosen, as_json, waiting=True)
    if not chosen and operations.kinds(connection, selection, 1, waiting=True):
        typer.echo(
            "events parked behind others are selected only by --id, --reason key_blocked or --reason missing_version",
            err=True,
        )
    if chosen and question and not confirmed(question):
        raise typer.Exit(1)
    return chosen
