"""The ``trace`` command."""

from __future__ import annotations

import base64
import json
import uuid
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer

from outbox.cli import completion
from outbox.cli.commands import Json, WrongCommandLine, report_elapsed
from outbox.cli.options import Schema, consumer_schema_name, relay_settings
from outbox.text.formatting import plain

if TYPE_CHECKING:
    from outbox.diagnostics.trace import KeyTrace, Newest, Trace


def trace(
    id: Annotated[
        str | None, typer.Argument(metavar="[ID]", help="The ID of the recorded event, or a key that is a UUID.")
    ] = None,
    topic: Annotated[
        str | None, typer.Option(help="List the newest events of this topic.", autocompletion=completion.topics)
    ] = None,
    key: Annotated[str | None, typer.Option(help="List the newest events of this key.")] = None,
    payload: Annotated[bool, typer.Option("--payload", help="Also print the payload.")] = False,
    seconds: Annotated[
        float,
        typer.Option(
            "--seconds", min=0, help="Time limit for searching the outbox, which has no index on IDs or keys."
        ),
    ] = 10.0,
    as_json: Json = False,
    schema: Schema = None,
) -> None:
    """Trace an event through the outbox, the stream or queue, and the consumers. Read-only.

    Shows the next step or the problem. To find an ID, use --topic or --key, which list the newest 20 matching events.
    For a consumer with another database, it shows the outcome that its workers report. On a consumer's database, it
    shows that consumer's outcome, and --key shows the key's versions and failures.

    Exit code 0: the event was found; 3: it was not.

    Example: outbox trace 0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11

    Example: outbox trace --topic orders --key 9
    """
    from outbox.diagnostics.trace import newest_events, trace_foreign_key

    if (id is None) == (topic is None and key is None):
        raise WrongCommandLine("specify either an event ID, or --topic, --key or both")
    if id is not None:
        _trace_id(id, schema, payload, seconds, as_json)
        return
    settings = relay_settings(schema)
    with report_elapsed("searching the outbox"):
        found = newest_events(settings, topic, key, search_seconds=seconds, consumer_schema=consumer_schema_name())
    foreign = []
    if key is not None and not as_json:
        history = trace_foreign_key(settings, key, consumer_schema_name(), [event.id for event in found.events])
        foreign = list(_foreign_lines(history, topic))
        if not (foreign or found.has_outbox):
            typer.echo("no consumer of this database has a version or a failure of this key", err=True)
    if found.events or not foreign:
        _list_events(found, as_json)
    for line in foreign:
        typer.echo(plain(line))


def _foreign_lines(history: KeyTrace, topic: str | None) -> Iterator[str]:
    """Describe a key's versions and failures in the topics of other outboxes."""
    typed = {(each.consumer, each.topic, each.version) for each in history.versions if each.type}
    for each in history.versions:
        if not each.type and (each.consumer, each.topic, each.version) in typed:
            continue  # the line of the event's type says the same
        if topic in (None, each.topic):
            scope = f"{each.topic} {each.type}" if each.type else each.topic
            source = f", from event {each.event_id}" if each.event_id else ""
            yield f"{each.consumer} has applied version {each.version} of {scope}{source}"
    for found in history.traces:
        # The topic of a requeued or discarded event is not known here.
        if found.subject is None or topic in (None, found.subject.topic):
            yield from _trace_lines(found)


def _trace_id(text: str, schema: str | None, payload: bool, seconds: float, as_json: bool) -> None:
    """Trace an event. If none has this ID, list the events that have its text as their key."""
    from outbox.diagnostics.trace import Newest, newest_events
    from outbox.diagnostics.trace import trace as trace_event

    try:
        event_id = uuid.UUID(text)
    except ValueError:
        raise WrongCommandLine(f"{text!r} is not a valid UUID; to search for a key, use --key") from None
    settings = relay_settings(schema)
    with report_elapsed("searching the outbox"):
        found = trace_event(settings, event_id, consumer_schema_name(), payload=payload, search_seconds=seconds)
        by_key = Newest()
        if found.has_outbox and not found.known:
            by_key = newest_events(settings, None, text, search_seconds=seconds)
    if as_json:
        record = _trace_record(found) | {"key_events": [asdict(event) for event in by_key.events]}
        typer.echo(json.dumps(record, indent=2, default=str))
    elif by_key.events:
        typer.echo("no event was found with this ID; these events have it as their key:", err=True)
        _list_events(by_key, as_json)
    else:
        typer.echo("\n".join(map(plain, _trace_lines(found))))
    if not (found.known or by_key.events):
        raise typer.Exit(3)


def _list_events(found: Newest, as_json: bool) -> None:
    from outbox.cli.status_text import table_lines

    if as_json:
        typer.echo(json.dumps([asdict(event) for event in found.events], indent=2, default=str))
    elif found.events:
        rows = [
            (
                _format_time(event.recorded_at),
                f"{plain(event.topic)} {plain(event.type)}",
                f"key {plain(event.key)}",
                f"version {'-' if event.version is None else event.version}",
                str(event.id),
            )
            for event in found.events
        ]
        typer.echo("\n".join(table_lines(rows)))
    if not found.searched:
        typer.echo("the search timed out; increase --seconds to search older events", err=True)
    elif found.next_before:
        typer.echo("older events also match; `outbox dashboard` shows the whole history of a key", err=True)
    if not found.has_outbox:
        typer.echo("this database has no outbox; only the producer can list the events of a topic or key", err=True)
        raise typer.Exit(3)
    if not found.events:
        typer.echo("no matching event was found in the outbox", err=True)
        raise typer.Exit(3)


def _trace_record(found: Trace) -> dict[str, Any]:
    record: dict[str, Any] = {"known": found.known, "steps": [asdict(step) for step in found.steps], **asdict(found)}
    if (data := record.pop("payload")) is not None:
        record["payload_base64"] = base64.b64encode(data).decode()
        with suppress(UnicodeDecodeError):
            record["payload"] = data.decode()
    if record["job"]:
        del record["job"]["fields"], record["job"]["result"]  # these contain payloads
    return record


_MARKS = {"done": " ", "open": "…", "wrong": "!", "unknown": "?", "past": " "}


def _trace_lines(found: Trace) -> Iterator[str]:
    event = found.subject
    if found.outbox:
        yield f"outbox {found.outbox}"
    yield f"event {found.id}" + (
        f"  {event.type} of topic {event.topic}, key {plain(event.key)}, version "
        f"{'-' if event.version is None else event.version}"
        if event and event.type
        else ""
    )
    for step in found.steps:
        yield f"{_MARKS[step.state]} {_format_time(step.at):24}  {step.place:8}  {step.text}"
        if step.do:
            yield f"{'':36}  -> {step.do}"
    if found.payload is not None:
        yield f"payload: {found.payload.decode(errors='backslashreplace')}"


def _format_time(instant: datetime | None) -> str:
    return f"{instant.astimezone(UTC):%Y-%m-%d %H:%M:%S}.{instant.microsecond // 1000:03}Z" if instant else ""
