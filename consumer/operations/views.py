"""Format dead letters, waiting events and jobs as text or JSON.

Untrusted text is escaped, and payloads are shown only on request.
"""

from __future__ import annotations

import base64
import dataclasses
import json
import shlex
import unicodedata
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from consumer.ledger import KEY_BLOCKED, NO_ORDER, FailedMessage
from consumer.operations.dead_letters import SkipReason
from consumer.operations.jobs import Cancelled, JobAdmin, JobDetails, status_of
from consumer.operations.jobs.lookup import ListedJob
from outbox.diagnostics.judge.failures import describe_job_status
from outbox.envelope import decode_json
from outbox.errors import PayloadMismatch
from outbox.text.counts import format_count
from outbox.text.formatting import plain
from outbox.transport import JobState, queue_of
from outbox.transport.naming import outbox_of

#: Unicode categories: controls, format characters (such as bidirectional overrides), line and paragraph separators.
_UNSAFE_CATEGORIES = {"Cc", "Cf", "Zl", "Zp"}
#: Format characters that ordinary Persian, Indic and emoji text requires.
_JOINERS = {"\N{ZERO WIDTH NON-JOINER}", "\N{ZERO WIDTH JOINER}"}

#: The explanation and remedy for each skip reason.
SKIP_EXPLANATIONS = {
    SkipReason.CUT: "they were stored truncated and cannot be requeued",
    SkipReason.LOST: "the producer has lost these events and will reuse their versions; repeat the changes there",
    SkipReason.DONE: "they, or newer versions, have since been applied; discard them",
    SkipReason.HOOK_FAILED: "they were applied, but commit hooks failed; do the hooks' work, then discard them",
    SkipReason.WAITING: "they are already scheduled for retry",
    SkipReason.BUSY: "other transactions have locked their ledger rows; try again",
    SkipReason.GONE: "another transaction has locked, requeued or deleted them",
    SkipReason.RUNNING: "a worker is running them, or crashed and its lease has not expired; try again",
    SkipReason.FINISHED: "they have since been applied, cancelled or dead-lettered",
    SkipReason.BLOCKED: "they wait for an earlier event or a missing version of their key; resolve that first",
    SkipReason.GIVEN_UP: "they were already given up, and become dead letters when a worker has run on_dead",
    SkipReason.REPEATED: "they have already been retried or released",
    SkipReason.CHANGED: "they have failed again since the page was shown; choose the action again to include them",
}


# --- dead letters and waiting events ----------------------------------------------------------------------------------


def describe_attempts(attempts: int) -> str:
    """Transient failures do not count, so an event can fail many times and have none."""
    return format_count(attempts, "attempt") if attempts else "no counted attempts"


def printed_reason(reason: str, *, waiting: bool) -> str:
    """Return the printed name of a stored reason. ``failed`` and ``gap`` have other meanings elsewhere."""
    if waiting and reason == "failed":
        return "retrying"
    return "missing_version" if reason == "gap" else plain(reason)


def format_time(instant: datetime) -> str:
    """Format a time in UTC, to the second."""
    return instant.astimezone(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


#: Length of an error message in text lists.
_LISTED_ERROR_CHARACTERS = 200
_FAILURE_FIELDS = [field.name for field in dataclasses.fields(FailedMessage)]


def failure_line(item: FailedMessage) -> str:
    """Format a dead letter or waiting event as one line."""
    columns = [
        f"{item.number:>6}",
        printed_reason(item.reason, waiting=item.next_attempt_at is not None),
        f"{plain(item.topic)} {plain(item.type)}",
        f"key {plain(item.key)}",
        f"version {'-' if item.version is None else item.version}",
        str(item.event_id or "-"),
        describe_attempts(item.attempts),
        _error_summary(item),
        f"{format_time(item.first_failed_at)} to {format_time(item.last_failed_at)}",
        *_outbox_column(outbox_of(item.stream)),
    ]
    if item.context:
        columns.append(f"context {_describe_context(item.context)}")
    if item.cut:
        columns.append("truncated")
    if item.next_attempt_at is not None:
        columns.append(f"next {format_time(item.next_attempt_at)}")
    if item.give_up_at is not None:
        columns.append(f"until {format_time(item.give_up_at)}")
    return "  ".join(columns)


def _describe_context(context: Mapping[str, str]) -> str:
    """Format values as --context takes them. Quotes keep one from passing for another value or column."""
    return " ".join(plain(shlex.quote(f"{name}={value}")) for name, value in context.items())


def _outbox_column(outbox: str | None) -> list[str]:
    return [f"outbox {plain(outbox)}"] if outbox else []


def _error_summary(item: FailedMessage) -> str:
    """Format the error class and the start of the stored message, from which row values were already removed."""
    text = item.error or item.error_class
    if text and item.error_class and not text.startswith(item.error_class):
        text = f"{item.error_class}: {text}"
    if text and len(text) > _LISTED_ERROR_CHARACTERS:
        text = text[:_LISTED_ERROR_CHARACTERS] + "…"
    return plain(text)


def failure_record(item: FailedMessage, *, traceback: bool = False) -> dict[str, Any]:
    """Return a dead letter or waiting event for JSON. Lists omit the `traceback`."""
    found = {name: _json_value(getattr(item, name)) for name in _FAILURE_FIELDS}  # `asdict` would copy each value
    is_waiting = item.next_attempt_at or item.reason in (KEY_BLOCKED, NO_ORDER)
    for name in ("cut", "context") if is_waiting else ("next_attempt_at", "give_up_at"):
        del found[name]
    if not traceback:
        del found["traceback"]
    return found | {"causes": item.causes or [], "outbox": outbox_of(item.stream)}


def _json_value(value: object) -> object:
    if isinstance(value, datetime):
        return value.astimezone(UTC).isoformat()
    if isinstance(value, uuid.UUID):
        return str(value)
    return value


def _error_lines(item: FailedMessage) -> Iterator[str]:
    yield f"  error     {plain(item.error)}"
    for cause in item.causes or ():
        yield f"  cause     {plain(cause)}"


def _traceback_lines(item: FailedMessage) -> Iterator[str]:
    """Yield the traceback indented, so that its text cannot pass for another property."""
    if item.traceback:
        yield "  traceback"
        yield from (f"    {_escape_unsafe(line)}".rstrip() for line in item.traceback.split("\n"))


def field_pairs(parts: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Pair up alternating field names and values."""
    return zip(parts[::2], parts[1::2], strict=False)  # truncated or edited rows may lack the last value


def _text(value: bytes) -> str | None:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None


def field_records(pairs: Iterable[tuple[bytes, bytes]], payload: bool) -> list[dict[str, Any]]:
    """Return field names and sizes for JSON, with values if `payload` is set."""
    fields = []
    for name, value in pairs:
        field: dict[str, Any] = {"name": name.decode(errors="backslashreplace"), "size": len(value)}
        if _text(name) is None:
            field["name_base64"] = base64.b64encode(name).decode()
        if payload:
            field["base64"] = base64.b64encode(value).decode()
            if (text := _text(value)) is not None:
                field["text"] = text
        fields.append(field)
    return fields


def dead_letter_record(letter: FailedMessage, parts: Sequence[bytes], *, payload: bool) -> dict[str, Any]:
    """Return a dead letter's details for JSON."""
    return failure_record(letter, traceback=True) | {"fields": field_records(field_pairs(parts), payload)}


def dead_letter_lines(name: str, letter: FailedMessage, parts: Sequence[bytes], payload: bool) -> Iterator[str]:
    """Yield the lines of a dead letter's detail view."""
    yield f"dead letter {letter.number} of consumer {name}"
    yield f"  event     {letter.event_id or 'undecodable'}"
    version = "-" if letter.version is None else letter.version
    yield f"  type      {plain(letter.type)}, key {plain(letter.key)}, version {version}"
    yield f"  topic     {plain(letter.topic)}, entry {plain(letter.stream_id)} of stream {plain(letter.stream)}"
    if letter.context:
        yield f"  context   {_describe_context(letter.context)}"
    yield f"  reason    {printed_reason(letter.reason, waiting=False)}, {describe_attempts(letter.attempts)}"
    yield from _error_lines(letter)
    yield f"  class     {plain(letter.error_class)}"
    yield f"  failed    first {format_time(letter.first_failed_at)}, dead-lettered {format_time(letter.last_failed_at)}"
    if letter.cut:
        yield "  truncated its fields are incomplete, so it cannot be requeued"
    yield from field_lines(field_pairs(parts), payload)
    yield from _traceback_lines(letter)


def _escape_unsafe(text: str) -> str:
    """Escape characters that can control a terminal, break the line, or reorder or hide text."""
    unsafe = {c for c in set(text) - _JOINERS if unicodedata.category(c) in _UNSAFE_CATEGORIES}
    return text.translate({ord(c): c.encode("unicode_escape").decode() for c in unsafe})


def field_lines(fields: Iterable[tuple[bytes, bytes]], payload: bool) -> Iterator[str]:
    """Yield one line per raw field, with its value if `payload` is set: as text if it is UTF-8, else in hex."""
    for key, value in fields:
        shown = ""
        if payload:
            text = _text(value)
            shown = f": {_escape_unsafe(text)}" if text is not None else f", hex: {value.hex()}"
        yield f"  field     {plain(key.decode(errors='backslashreplace'))}, {len(value):,} bytes{shown}"


# --- jobs -------------------------------------------------------------------------------------------------------------


def describe_cancellation(result: Cancelled, item: JobDetails, consumer: str, dry_run: bool) -> str:
    """Describe the actual or predicted result of a cancellation, for printing after the job ID."""
    if result.status == "running":
        return "is running and could not be cancelled; check its status later"
    if result.status == "failed":
        return f"is already dead-lettered; to delete it, run: consumer dead discard {consumer} --id {item.id}"
    if result.status == "completed" or item.outcomes.get(consumer) in ("cancelled", "stale"):
        return f"is already {result.status}"
    before = f", {'is' if dry_run else 'was'} {result.before}" if result.before else ", previous status unknown"
    if result.before == "running":
        before += " (claimed but not started)" if not dry_run else " (unless its handler has started by then)"
    return ("would be cancelled" if dry_run else "cancelled") + before


def describe_cancellations(results: Counter[str]) -> str:
    """Summarize the counts by `Cancelled.status`."""
    reasons = {"running": "running", "completed": "already completed", "failed": "already dead-lettered"}
    skipped = [f"{results[status]:,} skipped ({reason})" for status, reason in reasons.items() if results[status]]
    return ", ".join([f"{format_count(results['cancelled'], 'job')} cancelled", *skipped])


def _wire(state: JobState, name: str) -> str | None:
    value = state.fields.get(name.encode())
    return None if value is None else value.decode(errors="backslashreplace")


def _optional_time(instant: datetime | None) -> str:
    return "-" if instant is None else format_time(instant)


def _state_phrases(state: JobState) -> Iterator[str]:
    """Yield phrases that describe a job's state in Redis."""
    yield f"since {_optional_time(state.since)}"
    yield f"priority {state.priority}"
    if state.count:
        yield (f"started {state.count} times" if state.count > 1 else "started once") + " since it was last queued"
    if state.attempts:
        yield describe_attempts(state.attempts)
    if state.status == "delayed":
        yield f"due {_optional_time(state.due_at)}"
    if state.status == "running":
        claimed = f"claimed until {_optional_time(state.deadline)}" if state.deadline else "without a claim"
        yield f"by {plain(state.by)}, {claimed}"
    if state.error is not None:
        yield plain(state.error)


def job_line(item: ListedJob) -> str:
    """Format an item from `JobAdmin.jobs` as one line."""
    if isinstance(item, JobState):
        columns = [
            str(item.id),
            plain(_wire(item, "type")),
            f"key {plain(_wire(item, 'subject'))}",
            *_state_phrases(item),
            *_outbox_column(item.outbox),
        ]
        return f"{describe_job_status(item.status):9}  {'  '.join(columns)}"
    status, _, failure = item
    columns = [
        str(failure.event_id or "-"),
        plain(failure.type),
        f"key {plain(failure.key)}",
        f"since {_optional_time(failure.last_failed_at)}",
        *([] if failure.reason == "failed" else [plain(failure.reason)]),  # the status says as much
        describe_attempts(failure.attempts),
        plain(failure.error_class),
        *([] if status == "failed" else [f"next attempt {_optional_time(failure.next_attempt_at)}"]),
        *_outbox_column(outbox_of(failure.stream)),
    ]
    return f"{describe_job_status(status):9}  {'  '.join(columns)}"


def _redis(state: JobState) -> dict[str, Any]:
    """Return a job's Redis state for JSON, without fields or result."""
    instants = {
        name: value.isoformat() if (value := getattr(state, name)) else None
        for name in ("since", "added_at", "due_at", "deadline")
    }
    return {
        "queue": state.queue,
        "outbox": state.outbox,
        "id": str(state.id),
        "status": state.status,
        "type": _wire(state, "type"),
        "key": _wire(state, "subject"),
        "priority": state.priority,
        "count": state.count,
        "attempts": state.attempts,
        "by": state.by,
        "error": state.error,
        **instants,
    }


def job_summary(item: ListedJob) -> dict[str, Any]:
    """Return an item from `JobAdmin.jobs` for JSON, without fields or result."""
    if isinstance(item, JobState):
        return _redis(item)
    status, consumer, failure = item
    return {
        "queue": queue_of(failure.topic),
        "id": failure.event_id and str(failure.event_id),
        "status": status,
        "consumer": consumer,
        **failure_record(failure),
    }


def job_fields(item: JobDetails) -> list[tuple[bytes, bytes]]:
    """Return the raw fields, preferring PostgreSQL: Redis drops the payload when a job leaves its queue."""
    for _, _, parts in item.waiting + item.dead:
        return list(field_pairs(parts))
    return list(item.state.fields.items()) if item.state else []


def job_arguments(item: JobDetails) -> dict[str, str]:
    """Return a job's arguments as Python literals by name. A payload of any other form is one argument, as stored."""
    from consumer.handlers.tags import untag  # its package imports SQLAlchemy, which the commands do not need

    data = dict(job_fields(item)).get(b"data", b"{}")
    with suppress(ValueError, TypeError, RecursionError, PayloadMismatch):
        if isinstance(members := decode_json(data), dict):
            tagged = members.pop("$tagged", ())  # see `consumer.handlers.arguments`
            return {name: repr(untag(value, name) if name in tagged else value) for name, value in members.items()}
    return {"payload": data.decode(errors="backslashreplace")}


def job_record(admin: JobAdmin, queue: str, item: JobDetails, payload: bool) -> dict[str, Any]:
    """Return a job's details for JSON."""
    known = _redis(item.state) if item.state else None
    if known is not None and item.state is not None and item.state.result is not None:
        known["result_size"] = len(item.state.result)
        if payload:
            known["result"] = json.loads(item.state.result)
    return {
        "queue": queue,
        "outbox": item.outbox,
        "id": str(item.id),
        "status": status_of(item),
        "redis": known,
        "redis_error": str(admin.redis_error) if admin.redis_error else None,
        "ledger": item.outcomes,
        "waiting": [{"consumer": name, **failure_record(row, traceback=True)} for name, row, _ in item.waiting],
        "dead": [{"consumer": name, **failure_record(row, traceback=True)} for name, row, _ in item.dead],
        "fields": field_records(job_fields(item), payload),
    }


def job_lines(admin: JobAdmin, queue: str, item: JobDetails, payload: bool) -> Iterator[str]:
    """Yield the lines of a job's detail view."""
    state = item.state
    yield f"job {item.id} of queue {queue}: {describe_job_status(status_of(item))}"
    if item.outbox:
        yield f"  outbox    {plain(item.outbox)}"
    if admin.redis_error:
        yield f"  Redis     unavailable: {admin.redis_error}"
    elif state is None:
        yield "  Redis     not found"
    else:
        yield f"  Redis     {plain(describe_job_status(state.status))}, {', '.join(_state_phrases(state))}"
        yield f"  added     {_optional_time(state.added_at)}" + (
            f", to run at {_optional_time(state.due_at)}" if state.due_at else ""
        )
        if state.result is not None:
            yield f"  result    {len(state.result):,} bytes" + (
                f": {_escape_unsafe(state.result.decode())}" if payload else ""
            )
    for consumer in sorted(admin.owners[queue]):
        outcome = item.outcomes.get(consumer, "not processed")
        yield f"  ledger    consumer {consumer}: {outcome}" + (" (superseded or expired)" if outcome == "stale" else "")
    if item.is_replaced:
        yield "  unique    replaced by another call with its key, so a worker will skip it"
    for _, failure, _ in item.waiting:
        attempts = describe_attempts(failure.attempts)
        reason = printed_reason(failure.reason, waiting=True)
        yield f"  waiting   {reason}, {attempts}, next attempt {_optional_time(failure.next_attempt_at)}"
        yield from _error_lines(failure)
    for _, failure, _ in item.dead:
        failed_at = format_time(failure.last_failed_at)
        yield f"  dead      {plain(failure.reason)}, {describe_attempts(failure.attempts)}, at {failed_at}"
        yield from _error_lines(failure)
    pairs = job_fields(item)
    yield from field_lines(pairs, payload)
    if payload and item.state and all(name != b"data" for name, _ in pairs):
        yield "  payload   removed from Redis when the job left its queue; it remains in the outbox until cleanup"
    for _, failure, _ in item.waiting + item.dead:
        yield from _traceback_lines(failure)
