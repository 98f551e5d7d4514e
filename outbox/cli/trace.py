"""The ``trace`` command."""

from __future__ import annotations

import base64
import heapq
import json
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, fields
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer

from outbox.cli import completion
from outbox.cli.commands import Json, WrongCommandLine, report_elapsed
from outbox.cli.option_values import duration_parser
from outbox.cli.options import Schema, consumer_schema_name, relay_settings
from outbox.errors import SettingsError
from outbox.text.exceptions import storable
from outbox.text.formatting import plain

if TYPE_CHECKING:
    from outbox.diagnostics.trace import EventHistory, Trace
    from outbox.envelope.event_filter import EventFilter
    from outbox.extension import KeyVersion

_NOT_FOUND = 3
_NO_MATCH = "no matching event was found"


def trace(
    id: Annotated[
        str | None,
        typer.Argument(metavar="[ID]", help="The ID of the recorded event, or else a key or a correlation ID."),
    ] = None,
    topic: Annotated[
        str | None, typer.Option(help="Show the newest events of this topic.", autocompletion=completion.topics)
    ] = None,
    key: Annotated[str | None, typer.Option(help="Show the newest events of this key.")] = None,
    context: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=VALUE", help="Show the newest events with this context value. Repeatable."),
    ] = None,
    payload: Annotated[bool, typer.Option("--payload", help="With an event's ID, also print its payload.")] = False,
    seconds: Annotated[
        float,
        typer.Option(
            "--seconds",
            parser=duration_parser("seconds", 0),
            metavar="DURATION",
            help="Time limit for each search: seconds, or a duration such as 2m. "
            "The outbox has no index on IDs, keys or context values.",
        ),
    ] = 10.0,
    as_json: Json = False,
    schema: Schema = None,
) -> None:
    """Trace events through the outbox, the stream or queue, and the consumers. Read-only.

    With an event's ID, shows each of its steps, and the next step or the problem. With a key, a correlation ID,
    --topic or --context, shows the newest 20 matching events and each one's outcome in each consumer. The text lists
    them oldest first, and --json newest first. A key or context value also finds waiting delayed events, and other
    outboxes' events that have failed in this database. For a consumer with another database, it shows the outcome that
    its workers report.

    Exit code 0: an event was found; 3: none was.

    Example: outbox trace 0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11

    Example: outbox trace --topic orders --key 9

    Example: outbox trace --context correlationid=req-7
    """
    from outbox.envelope.event_filter import EventFilter

    has_filter = topic is not None or key is not None or bool(context)
    if id is None and not has_filter:
        raise WrongCommandLine("specify an event ID, key or correlation ID, or any of --topic, --key and --context")
    if id is not None and has_filter:
        raise WrongCommandLine("an argument cannot be combined with --topic, --key or --context; give a key with --key")
    for name, text in (("ID", id), ("--topic", topic), ("--key", key)):
        if text and storable(text) != text:  # undecodable terminal input arrives as lone surrogates
            raise WrongCommandLine(f"{name}: must be Unicode text without NUL")
    if id is not None:
        _trace_argument(id, schema, payload, seconds, as_json)
        return
    history = _search(EventFilter(topic, key, _parse_context(context or ())), schema, seconds)
    if as_json:
        _print_json([_listed_record(each) for each in history.traces])
    else:
        _print_lines(_history_lines(history))
    _print_lines(_limit_lines(history), err=True)
    if not _has_results(history, as_json):
        typer.echo(_NO_MATCH, err=True)
        raise typer.Exit(_NOT_FOUND)


def _parse_context(options: Iterable[str]) -> tuple[tuple[str, str], ...]:
    from outbox.envelope.context import parse_context_option

    try:
        return tuple(map(parse_context_option, options))
    except SettingsError as error:
        raise WrongCommandLine(str(error)) from None


def _search(wanted: EventFilter, schema: str | None, seconds: float) -> EventHistory:
    from outbox.diagnostics.trace import trace_history

    settings = relay_settings(schema)
    with report_elapsed("searching the outbox"):
        return trace_history(settings, wanted, consumer_schema_name(), search_seconds=seconds)


def _trace_id(text: str, schema: str | None, payload: bool, seconds: float) -> Trace | None:
    """Return None if the text cannot be an ID."""
    from outbox.diagnostics.trace import trace as trace_event

    try:
        event_id = uuid.UUID(text.strip())
    except ValueError:
        return None
    settings = relay_settings(schema)
    with report_elapsed("searching the outbox"):
        return trace_event(settings, event_id, consumer_schema_name(), payload=payload, search_seconds=seconds)


def _trace_argument(text: str, schema: str | None, payload: bool, seconds: float, as_json: bool) -> None:
    """Trace the event with this ID, or else the events that have the text as their key or correlation ID.

    If the event's ID is also its key or correlation ID, the others that share it are traced too.
    """
    from outbox.diagnostics.trace import EventHistory, correlation_filter, usual_key
    from outbox.envelope.context import REQUEST_ID
    from outbox.envelope.event_filter import EventFilter

    found = _trace_id(text, schema, payload, seconds)
    is_event = found is not None and found.known
    subject = found.subject if found else None
    by_key = EventHistory()
    if not is_event or (subject and subject.key in (text, usual_key(text))):
        by_key = _search(EventFilter(key=text), schema, seconds)
    correlated = EventHistory()
    wanted = correlation_filter(text)
    if wanted and (not is_event or (subject and subject.context.get(REQUEST_ID) == text.strip())):
        correlated = _search(wanted, schema, seconds)
    is_key = _has_results(by_key, as_json)
    has_history = is_key or bool(correlated.traces)
    if as_json:
        record: dict[str, Any] = _trace_record(found) if found else {"known": False}
        record["key_events"] = [_listed_record(each) for each in by_key.traces]
        record["correlated_events"] = [_listed_record(each) for each in correlated.traces]
        _print_json(record)
    else:
        if found and (is_event or not has_history):
            _print_lines(_trace_lines(found))
        if found and is_key:
            typer.echo("these events have this UUID as their key:", err=True)
        _print_lines(_history_lines(by_key))
        if correlated.traces:
            typer.echo("these events have this text as their correlation ID:", err=True)
        _print_lines(_history_lines(correlated))
    errors = found.database_errors if found else ()
    limits = [*errors, *_limit_lines(by_key), *_limit_lines(correlated, "the search by correlation ID")]
    _print_lines(dict.fromkeys(limits), err=True)
    if not (found or has_history):
        hint = "; to search for a context value, use --context" if "=" in text else ""
        typer.echo(_NO_MATCH + hint, err=True)
    if not (is_event or has_history):
        raise typer.Exit(_NOT_FOUND)


def _has_results(history: EventHistory, as_json: bool) -> bool:
    """JSON lists only the events, and text also the key's versions."""
    return bool(history.traces or (history.versions and not as_json))


def _print_json(value: object) -> None:
    typer.echo(json.dumps(value, indent=2, default=str))


def _print_lines(lines: Iterable[str], err: bool = False) -> None:
    for line in lines:
        typer.echo(plain(line), err=err)


def _history_lines(history: EventHistory) -> Iterator[str]:
    from outbox.cli.status_text import table_lines

    traces = _oldest_first(history.traces)
    headings = table_lines([_heading(each) for each in traces])
    for heading, found in zip(headings, traces, strict=True):
        yield heading
        yield from _context_lines(found, indent=4)
        for step in found.outcomes:
            yield f"  {_MARKS[step.state]} {step.text}"
            if step.do:
                yield f"      -> {step.do}"
    yield from _version_lines(history.versions)


def _context_lines(found: Trace, indent: int = 0) -> Iterator[str]:
    if found.subject and found.subject.context:
        values = " ".join(f"{name}={value}" for name, value in found.subject.context.items())
        yield f"{'':{indent}}context {values}"


def _oldest_first(traces: Sequence[Trace]) -> list[Trace]:
    """Keep the outbox's order, place the failures of other events in it by time, and end with those that wait."""
    stored = [each for each in reversed(traces) if each.event]
    failed = sorted((each for each in traces if not (each.event or each.delayed)), key=_first_time)
    delayed = [each for each in traces if each.delayed and not each.event]
    return [*heapq.merge(stored, failed, key=_first_time), *delayed]


def _first_time(found: Trace) -> datetime:
    return min((step.at for step in found.steps if step.at), default=found.now)


def _heading(found: Trace) -> tuple[str, ...]:
    record = _listed_record(found)
    return (
        _format_time(record["recorded_at"]) or "-",
        f"{plain(record['topic'])} {plain(record['type'])}",
        f"key {plain(record['key'])}",
        f"version {'-' if record['version'] is None else record['version']}",
        str(found.id),
    )


def _version_lines(versions: Sequence[KeyVersion]) -> Iterator[str]:
    typed = {(each.consumer, each.topic, each.version) for each in versions if each.type}
    for each in versions:
        if not each.type and (each.consumer, each.topic, each.version) in typed:
            continue  # the line of the event's type says the same
        scope = f"{each.topic} {each.type}" if each.type else each.topic
        source = f", from event {each.event_id}" if each.event_id else ""
        yield f"{each.consumer} has applied version {each.version} of {scope}{source}"


def _limit_lines(history: EventHistory, search: str = "the search") -> Iterator[str]:
    """Say what the search has left out."""
    if not history.has_outbox:
        yield "this database has no outbox, so only versions and failures are shown; the producer can list all events"
    if not history.searched:
        older = f"events before {_format_time(history.searched_since)}" if history.searched_since else "older events"
        yield f"{search} timed out; increase --seconds to search {older}"
    elif history.next_before:
        yield "older events also match; `outbox dashboard` shows the whole history of a key or context value"
    for subject in history.timed_out:
        yield f"the search of {subject} timed out; increase --seconds"
    if history.has_more_delayed:
        yield "more delayed events match; only those that are due first are shown"
    if history.has_more_failures:
        yield "more failed events may match; see `consumer dead list` and `consumer waiting`"
    yield from history.database_errors


def _listed_record(found: Trace) -> dict[str, Any]:
    """Return an event's outcomes and the fields of its outbox row. Without a row, the unknown fields are None."""
    from outbox.store import OutboxRow

    record = {field.name: getattr(found.subject, field.name, None) for field in fields(OutboxRow)}
    due_at = found.delayed.due_at if found.delayed else None
    return record | {"id": found.id, "due_at": due_at, "outcomes": [asdict(step) for step in found.outcomes]}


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
    yield from _context_lines(found)
    for step in found.steps:
        yield f"{_MARKS[step.state]} {_format_time(step.at):24}  {step.place:8}  {step.text}"
        if step.do:
            yield f"{'':36}  -> {step.do}"
    if found.payload is not None:
        yield f"payload: {found.payload.decode(errors='backslashreplace')}"


def _format_time(instant: datetime | None) -> str:
    return f"{instant.astimezone(UTC):%Y-%m-%d %H:%M:%S}.{instant.microsecond // 1000:03}Z" if instant else ""
