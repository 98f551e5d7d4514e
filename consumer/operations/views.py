"""Format dead letters, waiting events and jobs as text or JSON.

Untrusted text is escaped, and payloads are shown only on request.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

from consumer.ledger import FailedMessage
from consumer.operations.dead_letters import Kept
from consumer.operations.jobs import Cancelled, JobAdmin, JobDetails, status_of
from outbox.text.formatting import plain
from outbox.transport.base import JobState, queue_of

#: The explanation and remedy for each skip reason.
STAY = {
    Kept.CUT: "only the beginning of them was kept",
    Kept.DONE: "their events were applied after all, or newer ones were: discard them",
    Kept.WAITING: "their events wait for another try already",
    Kept.BUSY: "other transactions hold their ledger rows: run it again",
    Kept.GONE: "somebody else has requeued, discarded or deleted them, or is at it",
}


# --- dead letters and waiting events ----------------------------------------------------------------------------------


def instant_shown(instant: datetime) -> str:
    """Format a time in UTC, to the second."""
    return instant.astimezone(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


def letter_line(one: FailedMessage) -> str:
    """A dead letter or waiting event in one line."""
    words = [
        f"{one.number:>6}", plain(one.reason), f"{plain(one.topic)} {plain(one.type)}", f"key {plain(one.key)}",
        f"version {'-' if one.version is None else one.version}", str(one.event_id or "-"), f"{one.attempts} attempts",
        plain(one.error_class), f"{instant_shown(one.first_failed_at)} to {instant_shown(one.last_failed_at)}",
    ]  # fmt: skip
    if one.cut:
        words.append("cut")
    if one.next_attempt_at is not None:
        words.append(f"next {instant_shown(one.next_attempt_at)}")
    if one.give_up_at is not None:
        words.append(f"until {instant_shown(one.give_up_at)}")
    return "  ".join(words)


def record(one: FailedMessage) -> dict[str, Any]:
    """A dead letter or waiting event for JSON."""
    found = {
        name: value.astimezone(UTC).isoformat()
        if isinstance(value, datetime)
        else str(value)
        if name == "event_id" and value
        else value
        for name, value in asdict(one).items()
    }
    for name in ("cut",) if one.next_attempt_at else ("next_attempt_at", "give_up_at"):
        del found[name]
    return found


def pairs_of(parts: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Pair up alternating field names and values."""
    return zip(parts[::2], parts[1::2], strict=False)  # truncated or edited rows may lack the last value


def _text(value: bytes) -> str | None:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None


def fields_shown(pairs: Iterable[tuple[bytes, bytes]], payload: bool) -> list[dict[str, Any]]:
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


def letter_told(name: str, letter: FailedMessage, parts: Sequence[bytes], payload: bool) -> Iterator[str]:
    """Yield the lines of a dead letter's detail view."""
    yield f"dead letter {letter.number} of consumer {name}"
    yield f"  event     {letter.event_id or 'could not be read as one'}"
    yield f"  type      {plain(letter.type)}, key {plain(letter.key)}, version {'-' if letter.version is None else letter.version}"
    yield f"  topic     {plain(letter.topic)}, entry {plain(letter.stream_id)} of stream {plain(letter.stream)}"
    yield f"  reason    {plain(letter.reason)}, {letter.attempts} attempts"
    yield f"  error     {plain(letter.error)}"
    yield f"  class     {plain(letter.error_class)}"
    yield f"  failed    first {instant_shown(letter.first_failed_at)}, put aside {instant_shown(letter.last_failed_at)}"
    if letter.cut:
        yield "  cut       only the beginning of its fields was kept: it cannot be requeued"
    yield from field_lines(pairs_of(parts), payload)


def field_lines(fields: Iterable[tuple[bytes, bytes]], payload: bool) -> Iterator[str]:
    """Yield one line per raw field, with its value if `payload` is set."""
    for key, value in fields:
        shown = ""
        if payload:
            text = _text(value)
            shown = f": {text}" if text is not None and text.isprintable() else f", hex: {value.hex()}"
        yield f"  field     {plain(key.decode(errors='backslashreplace'))}, {len(value):,} bytes{shown}"


# --- jobs -------------------------------------------------------------------------------------------------------------


def ended(end: Cancelled, one: JobDetails, consumer: str, dry_run: bool) -> str:
    """Describe the actual or predicted result of a cancellation, for printing after the job ID."""
    if end.status == "running":
        return "is being run just now, and could not be cancelled: see what becomes of it"
    if end.status == "failed":
        return f"has failed before, and is a dead letter: consumer dead discard {consumer} --id {one.id}"
    if end.status == "completed" or one.outcomes.get(consumer) == "cancelled":
        return f"is {end.status} already"
    before = f", {'is' if dry_run else 'was'} {end.before}" if end.before else ", Redis has not said what it was"
    if end.before == "running":
        before += " (claimed, and not begun)" if not dry_run else ": if its handler has not begun by then"
    return ("would be cancelled" if dry_run else "cancelled") + before


def _wire(state: JobState, name: str) -> str | None:
    value = state.fields.get(name.encode())
    return None if value is None else value.decode(errors="backslashreplace")


def _instant(instant: datetime | None) -> str:
    return "-" if instant is None else instant_shown(instant)


def _words(state: JobState) -> Iterator[str]:
    """Yield phrases that describe a job's state in Redis."""
    yield f"since {_instant(state.since)}"
    yield f"priority {state.priority}"
    if state.count:
        yield (f"begun {state.count} times" if state.count > 1 else "begun once") + " since it was last queued"
    if state.status == "delayed":
        yield f"due {_instant(state.due_at)}"
    if state.status == "running":
        claimed = f"claimed until {_instant(state.deadline)}" if state.deadline else "without a claim"
        yield f"by {plain(state.by)}, {claimed}"
    if state.error is not None:
        yield plain(state.error)


def job_line(one: JobState | tuple[str, str, FailedMessage]) -> str:
    """Format an item from `JobAdmin.jobs` as one line."""
    if isinstance(one, JobState):
        words = [str(one.id), plain(_wire(one, "type")), f"key {plain(_wire(one, 'subject'))}", *_words(one)]
        return f"{one.status:9}  {'  '.join(words)}"
    status, _, aside = one
    words = [
        str(aside.event_id or "-"), plain(aside.type), f"key {plain(aside.key)}", f"since {_instant(aside.last_failed_at)}",
        plain(aside.reason), f"{aside.attempts} attempts", plain(aside.error_class),
        f"letter {aside.number}" if status == "failed" else f"next try {_instant(aside.next_attempt_at)}",
    ]  # fmt: skip
    return f"{status:9}  {'  '.join(words)}"


def _redis(state: JobState) -> dict[str, Any]:
    """Return a job's Redis state for JSON, without fields or result."""
    instants = {
        name: value.isoformat() if (value := getattr(state, name)) else None
        for name in ("since", "added_at", "due_at", "deadline")
    }
    return {
        "queue": state.queue, "id": str(state.id), "status": state.status, "type": _wire(state, "type"),
        "key": _wire(state, "subject"), "priority": state.priority, "count": state.count, "by": state.by, "error": state.error, **instants,
    }  # fmt: skip


def summary(one: JobState | tuple[str, str, FailedMessage]) -> dict[str, Any]:
    """Return an item from `JobAdmin.jobs` for JSON, without fields or result."""
    if isinstance(one, JobState):
        return _redis(one)
    status, consumer, aside = one
    return {
        "queue": queue_of(aside.topic), "id": aside.event_id and str(aside.event_id), "status": status, "consumer": consumer,
        **record(aside),
    }  # fmt: skip


def _pairs(one: JobDetails) -> list[tuple[bytes, bytes]]:
    """Return the raw fields, preferring PostgreSQL: Redis drops the payload when a job leaves its queue."""
    for _, _, parts in one.waiting + one.dead:
        return list(pairs_of(parts))
    return list(one.state.fields.items()) if one.state else []


def job_record(desk: JobAdmin, queue: str, one: JobDetails, payload: bool) -> dict[str, Any]:
    """Return a job's details for JSON."""
    known = _redis(one.state) if one.state else None
    if known is not None and one.state is not None and one.state.result is not None:
        known["result_size"] = len(one.state.result)
        if payload:
            known["result"] = json.loads(one.state.result)
    return {
        "queue": queue, "id": str(one.id), "status": status_of(one), "redis": known,
        "redis_error": str(desk.away) if desk.away else None, "ledger": one.outcomes,
        "waiting": [{"consumer": consumer, **record(aside)} for consumer, aside, _ in one.waiting],
        "dead": [{"consumer": consumer, **record(aside)} for consumer, aside, _ in one.dead],
        "fields": fields_shown(_pairs(one), payload),
    }  # fmt: skip


def job_told(desk: JobAdmin, queue: str, one: JobDetails, payload: bool) -> Iterator[str]:
    """Yield the lines of a job's detail view."""
    state = one.state
    yield f"job {one.id} of queue {queue}: {status_of(one)}"
    if desk.away:
        yield f"  Redis     does not answer: {desk.away}"
    elif state is None:
        yield "  Redis     does not know it (any more)"
    else:
        yield f"  Redis     {plain(state.status)}, {', '.join(_words(state))}"
        yield f"  added     {_instant(state.added_at)}" + (
            f", to run at {_instant(state.due_at)}" if state.due_at else ""
        )
        if state.result is not None:
            yield f"  result    {len(state.result):,} bytes" + (f": {plain(state.result.decode())}" if payload else "")
    for consumer in sorted(desk.owners[queue]):
        yield f"  ledger    consumer {consumer}: {one.outcomes.get(consumer, 'has not done it')}"
    for _, aside, _ in one.waiting:
        next_try = "-" if aside.next_attempt_at is None else instant_shown(aside.next_attempt_at)
        yield f"  waits     {plain(aside.reason)}, {aside.attempts} attempts, next try {next_try}"
        yield f"  error     {plain(aside.error)}"
    for _, aside, _ in one.dead:
        put_aside = instant_shown(aside.last_failed_at)
        yield f"  dead      letter {aside.number}, {plain(aside.reason)}, {aside.attempts} attempts, put aside {put_aside}"
        yield f"  error     {plain(aside.error)}"
    pairs = _pairs(one)
    yield from field_lines(pairs, payload)
    if payload and one.state and all(name != b"data" for name, _ in pairs):
        yield "  payload   is not kept in Redis of what has left its queue; the outbox has it until its retention ends"
