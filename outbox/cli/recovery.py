"""The commands ``replay``, ``drop-group``, ``retire`` and ``new-epoch``."""

from __future__ import annotations

import json
import re
import shlex
import uuid
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

import typer

from outbox.cli import completion
from outbox.cli.commands import (
    Json,
    Rate,
    WrongCommandLine,
    confirm_or_abort,
    confirmed,
    reject_json_prompt,
    report_elapsed,
    signal_flag,
    with_progress,
)
from outbox.cli.options import Schema, relay_settings
from outbox.defaults import EVENTS_PER_SECOND
from outbox.envelope import is_queue
from outbox.settings.values import point_in_time
from outbox.text.counts import format_count

if TYPE_CHECKING:
    from outbox.operations.replay import Selection


def drop_group(
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME", help="The consumer group, as listed by `outbox status`.", autocompletion=completion.groups
        ),
    ],
    schema: Schema = None,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation prompt.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Drop the group even if it was active in the last minute.")
    ] = False,
    as_json: Json = False,
    topic: Annotated[
        str | None, typer.Option("--topic", metavar="TOPIC", help="Leave only this topic, or a queue as queue/NAME.")
    ] = None,
) -> None:
    """Drop the group of a consumer that was removed or has left a topic, so that no events are retained for it.

    If the consumer returns, it receives the missed events that the outbox still retains, and reports any others.

    Example: outbox drop-group reports --topic clicks
    """
    from outbox.operations import admin

    source = "all its topics" if topic is None else topic
    question = f"Drop group {name} from {source}, and let its unacknowledged events expire?"
    confirm_or_abort(question, yes=yes, as_json=as_json)
    streams = admin.drop_group(relay_settings(schema), name, force=force, topic=topic)
    message = "\n".join(f"dropped group {name} from stream {stream}" for stream in streams)
    typer.echo(json.dumps({"group": name, "streams": streams}) if as_json else message)


def retire(
    name: Annotated[
        str | None, typer.Argument(metavar="[NAME]", help="An outbox whose database is gone; '' for the unnamed one.")
    ] = None,
    schema: Schema = None,
    force: Annotated[bool, typer.Option("--force", help="Retire it even if events remain unacknowledged.")] = False,
    as_json: Json = False,
) -> None:
    """Retire this outbox once its events are acknowledged. Consumers stop reading it and keeping ledger rows for it.

    Stop its producers first, then its relay. Starting the relay again undoes the retirement.

    Example: outbox retire
    """
    from outbox.operations import retirement

    name, topics = retirement.retire(relay_settings(schema), name, force=force)
    message = f"retired {f'outbox {name}' if name else 'the unnamed outbox'} from {', '.join(topics) or 'no topic'}"
    typer.echo(json.dumps({"outbox": name, "topics": topics}) if as_json else message)


def new_epoch(
    schema: Schema = None,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation prompt.")] = False,
    as_json: Json = False,
) -> None:
    """Make this database the active publisher.

    Use this when the relay is refused or reports that another database is publishing, and this database is the one to
    keep. The other database's relays stop publishing. A promoted standby needs it only if the timeline is hidden.

    After the database was dropped and recreated, this takes over its earlier streams.

    Example: outbox new-epoch
    """
    from outbox.operations import admin

    confirm_or_abort("Make this database the only active publisher?", yes=yes, as_json=as_json)
    epoch = admin.new_epoch(relay_settings(schema))
    typer.echo(json.dumps({"epoch": epoch}) if as_json else f"started epoch {epoch}")


def replay(
    context: typer.Context,
    topic: Annotated[
        str | None, typer.Option(help="Only events of this topic.", autocompletion=completion.topics)
    ] = None,
    key: Annotated[str | None, typer.Option(help="Only events of this key.")] = None,
    type: Annotated[str | None, typer.Option(help="Only events of this type.")] = None,
    id: Annotated[list[uuid.UUID] | None, typer.Option(help="Only these event ids (may be repeated).")] = None,
    since: Annotated[
        str | None, typer.Option(help="Recorded at or after: 2026-01-31T12:00:00+03:00, or 2h for 2 hours ago.")
    ] = None,
    until: Annotated[str | None, typer.Option(help="Recorded before this time.")] = None,
    batch: Annotated[str | None, typer.Option(help="Only this batch number, or a range such as 1200-1250.")] = None,
    after: Annotated[int, typer.Option(help="Resume after this position, as printed by an earlier replay.")] = 0,
    group: Annotated[
        str | None,
        typer.Option(help="Only for this consumer; default: all consumers.", autocompletion=completion.groups),
    ] = None,
    rate: Rate = EVENTS_PER_SECOND,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation prompt.")] = False,
    as_json: Json = False,
    schema: Schema = None,
) -> None:
    """Republish outbox events with their original IDs. Consumers skip those they have already processed.

    A consumer with start="latest" receives the events from before its start only if --group names it.

    Prints the selection and prompts for confirmation. Waits while Redis is unavailable or full, or a stream has more
    than OUTBOX_MAX_STREAM_LENGTH unacknowledged entries. If interrupted, prints the command to resume.

    Example: backfill a new consumer: outbox replay --topic payments --group reports

    Example: events since noon, for all consumers: outbox replay --since 2026-01-31T12:00:00+03:00
    """
    from outbox.diagnostics.connections import opened
    from outbox.operations import replay as replays
    from outbox.transport import replay_stream, streams_of

    reject_json_prompt(as_json and not yes)
    settings = relay_settings(schema)
    if group is not None:
        replays.check_consumer(group)
    selection = replays.Selection(
        topic=topic,
        key=key,
        type=type,
        ids=tuple(id) if id else None,
        since=_parse_time("--since", since),
        until=_parse_time("--until", until),
        batches=_parse_range("--batch", batch),
        after_position=after,
    )
    with opened(settings) as (store, connection, transport):
        with report_elapsed("reading the outbox"):
            chosen = replays.survey(store, connection, selection)
        total = sum(found.events for found in chosen)
        recipients = f"consumer {group} only" if group else "all consumers"
        source = f" of outbox {transport.namespace.outbox}" if transport.namespace.outbox else ""
        typer.echo(f"{format_count(total, 'event')}{source} selected for replay to {recipients}", err=as_json)
        lanes = replays.lane_counts(store, connection, settings)
        for found in chosen:
            streams = (
                [replay_stream(found.topic, group)]
                if group and not is_queue(found.topic)
                else streams_of(found.topic, lanes.get(found.topic, 1))
            )
            shown = streams[0] if len(streams) == 1 else f"{streams[0]} to {streams[-1]}"
            typer.echo(
                f"  {shown}: {found.events:,}, recorded from {found.oldest.isoformat()} to {found.newest.isoformat()}",
                err=as_json,
            )
        if group and all(known.name != group for known in store.groups.all(connection)):
            typer.echo(
                f"consumer {group} is not registered; check the name. A new consumer receives the events when it "
                "starts",
                err=True,
            )
        if not total or not (yes or confirmed("Publish them?")):
            if as_json:
                typer.echo(json.dumps({"selected": total, "published": 0, "position": after}))
            return
        # Exclude newer events: they were not confirmed, and busy producers would keep the replay from finishing.
        selection = replace(selection, up_to_position=max(found.last for found in chosen))
        last = replays.Step(0, after)
        stopping = signal_flag()
        steps = replays.replay(
            store, connection, transport, settings, selection, consumer=group, events_per_second=rate, stopping=stopping
        )
        done = False
        try:
            for step in with_progress(
                steps,
                "replay",
                total,
                lambda step: step.events,
                lambda step: f" events, up to position {step.position}",
            ):
                last = step
            done = not stopping.is_set()
        finally:
            if not done:
                typer.echo(
                    f"stopped after {format_count(last.events, 'event')}; resume with: "
                    f"{_resume_command(context, selection, last.position)}",
                    err=True,
                )
        if as_json:
            typer.echo(json.dumps({"selected": total, "published": last.events, "position": last.position}))
        if not done:
            raise typer.Exit(1)
        if not as_json:
            typer.echo(f"{format_count(last.events, 'event')} republished")


def _resume_command(context: typer.Context, selection: Selection, position: int) -> str:
    """Return the command line that resumes this replay after `position`."""
    words = ["outbox", "replay"]
    # A duration such as 2h would select other events by then.
    times = {
        "since": selection.since and selection.since.isoformat(),
        "until": selection.until and selection.until.isoformat(),
    }
    for name, value in (context.params | times).items():
        if name == "as_json":
            words += ["--json"] if value else []
        elif name not in ("yes", "after") and value is not None:
            for one in value if isinstance(value, list | tuple) else [value]:
                words += [f"--{name}", str(one)]
    return shlex.join([*words, "--after", str(position), "--yes"])


def _parse_range(option: str, text: str | None) -> tuple[int, int] | None:
    if text is None:
        return None
    found = re.fullmatch(r"(\d{1,18})(?:-(\d{1,18}))?", text, re.ASCII)
    if not found:
        raise WrongCommandLine(f"{option}: expected a batch number or a range such as 1200-1250")
    return int(found[1]), int(found[2] or found[1])


def _parse_time(option: str, text: str | None) -> datetime | None:
    if text is None:
        return None
    try:
        return point_in_time(text, datetime.now(UTC))
    except ValueError as error:
        raise WrongCommandLine(f"{option}: {error}") from None
