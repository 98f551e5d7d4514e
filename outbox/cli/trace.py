"""The ``trace`` command."""

from __future__ import annotations

import base64
import json
import uuid
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from outbox.cli import completion
from outbox.cli.commands import (
    Json,
    WrongCommandLine,
    report_elapsed,
)
from outbox.cli.options import Schema, consumer_schema_name, relay_settings
from outbox.cli.status_text import table_lines
from outbox.operations.trace import Trace, newest_events
from outbox.operations.trace import trace as trace_event
from outbox.settings import (
    RelaySettings,
)
from outbox.text.formatting import plain


def trace(
    id: Annotated[uuid.UUID | None, typer.Argument(metavar="[ID]", help="The ID of the recorded event.")] = None,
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
    """Trace an event through the outbox, batch, stream or queue, and consumers. Read-only.

    Shows the next step or the problem. To find an ID, use --topic or --key, which list the newest 20 matching events.

    Exit code 0: the event was found; 3: it was not.

    Example: outbox trace 0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11

    Example: outbox trace --topic orders --key 9
    """
    if (id is None) == (topic is None and key is None):
        raise WrongCommandLine("specify either an event ID, or --topic, --key or both")
    settings = relay_settings(schema)
    if id is None:
        _list_newest(settings, topic, key, seconds, as_json)
        return
    with report_elapsed("searching the outbox"):
        found = trace_event(settings, id, consumer_schema_name(), payload=payload, search_seconds=seconds)
    if as_json:
        typer.echo(json.dumps(_trace_record(found), indent=2, default=str))
    else:
        typer.echo("\n".join(map(plain, _trace_lines(found))))
    if not found.known:
        raise typer.Exit(3)


def _list_newest(settings: RelaySettings, topic: str | None, key: str | None, seconds: float, as_json: bool) -> None:
    with report_elapsed("searching the outbox"):
        found = newest_events(settings, topic, key, search_seconds=seconds)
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


_MARKS = {"done": " ", "open": "…", "wrong": "!", "unknown": "?"}


def _trace_lines(found: Trace) -> Iterator[str]:
    event = found.event
    if found.outbox:
        yield f"outbox {found.outbox}"
    yield f"event {found.id}" + (
        f"  {event.type} of topic {event.topic}, key {plain(event.key)}, version "
        f"{'-' if event.version is None else event.version}"
        if event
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
