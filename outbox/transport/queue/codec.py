"""Encoding of queue script arguments and parsing of their replies."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from itertools import islice
from typing import Any

import msgspec

from outbox.envelope import Event
from outbox.envelope.context import with_context
from outbox.envelope.validation import LATEST_TIME
from outbox.telemetry import tracing as otel
from outbox.transport.naming import outbox_of, queue_of
from outbox.transport.redis.scripts import msgpack_string
from outbox.transport.types import Delivery, GroupState, JobState, Marker, QueueState, Settled, StreamState


def split_receipt(receipt: str) -> tuple[str, str]:
    """Split a receipt into job ID and claim token."""
    job_id, _, token = receipt.rpartition(":")
    return job_id, token


def encode_outcomes(outcomes: Iterable[tuple[str, str, Settled]]) -> bytes:
    """Serialize job IDs, claim tokens and outcomes as one argument, because the client's cost is per argument."""
    items: list[str | int | msgspec.Raw] = []
    for job_id, token, settled in outcomes:
        result = msgpack_string(settled.result or b"")
        items += job_id, token, settled.status, result, settled.error or "", settled.attempts
    return msgspec.msgpack.encode(items)


def parse_deliveries(stream: str, jobs: Iterable[Any]) -> list[Delivery]:
    """Parse the flat list of jobs that queue_claim.lua returns."""
    items = iter(jobs)
    pairs = zip(items, items, strict=True)
    return [
        Delivery(stream, decode_text(receipt), dict(islice(pairs, length // 2)), count)
        for receipt, count, length in zip(items, items, items, strict=True)
    ]


def decode_text(value: bytes) -> str:
    return value.decode(errors="backslashreplace")


def _parse_timestamp(value: bytes | None) -> datetime | None:
    """Parse Unix time in milliseconds. Return None for a missing or invalid value."""
    try:
        seconds = float(value or 0) / 1000
        if seconds >= LATEST_TIME.timestamp():  # a due time is rounded up, and can thus be in the year 10000
            return LATEST_TIME
        return datetime.fromtimestamp(seconds, UTC) if seconds > 0 else None
    except (ValueError, OverflowError, OSError):
        return None


def parse_job_state(stream: str, job_id: bytes, deadline: bytes, fields: Sequence[bytes]) -> JobState:
    stored = dict(zip(fields[::2], fields[1::2], strict=True))
    internal = {name: value for name, value in stored.items() if name.startswith(b":")}
    wire_fields = {name: value for name, value in stored.items() if name not in internal}
    priority = wire_fields.get(b"priority", b"normal").decode(errors="replace")
    error = internal.get(b":error")
    return JobState(
        queue_of(stream),
        uuid.UUID(decode_text(job_id)),
        decode_text(internal[b":status"]),
        _parse_timestamp(internal.get(b":since")),
        _parse_timestamp(internal.get(b":added")),
        _parse_timestamp(internal.get(b":due")),
        priority if priority in ("high", "low") else "normal",
        int(internal.get(b":count", 0)),
        decode_text(internal[b":by"]) if b":by" in internal else None,
        _parse_timestamp(deadline),
        internal.get(b":result"),
        None if error is None else decode_text(error),
        wire_fields,
        outbox_of(stream),
        int(internal.get(b":attempts", 1)) if internal[b":status"] == b"completed" else None,
    )


def parse_stream_state(
    outstanding: int,
    missing: int,
    text: bytes,
    group: bytes,
    running: int,
    oldest: bytes,
    lowest: bytes,
    undelivered: int,
    idle_ms: bytes,
    *queue_state: Any,
) -> StreamState:
    marker = Marker.parse(text.decode())
    newest = marker.seq if marker else 0
    acked = min(newest, int(float(lowest)) - 1) if lowest else newest
    return StreamState(
        outstanding,
        missing,
        0,
        [
            GroupState(
                decode_text(group),
                running,
                oldest.decode() or None,
                acked if not missing else None,
                newest,
                undelivered,
                float(idle_ms) / 1000 if idle_ms != b"-1" else None,
                marker.label if marker else "",
                queue_state[4],
                queue_state[3],
            )
        ]
        if group
        else [],
        marker,
    )


def parse_queue_state(stream: str, state: Sequence[Any]) -> QueueState:
    group, running = state[3:5]
    high, normal, low, delayed, orphaned, oldest, due, finished, now = state[9:]
    counts = {"ready": high + normal + low, "delayed": delayed, "running": running}
    counts |= {decode_text(status): number for status, number in zip(finished[::2], finished[1::2], strict=True)}
    oldest_ready_seconds = max(0.0, (float(now) - float(oldest)) / 1000) if oldest else None
    ready = {"high": high, "normal": normal, "low": low}
    return QueueState(
        queue_of(stream),
        counts,
        orphaned,
        oldest_ready_seconds,
        _parse_timestamp(due),
        decode_text(group) or None,
        ready,
        outbox_of(stream),
    )


def job_row(job: Event) -> tuple[Any, ...]:
    """Convert a job to the row format that the relay reads (`outbox.envelope.ROW`)."""
    job = with_context(job)
    headers = dict(otel.merge_headers(getattr(job, "all_headers", job.headers), otel.current_headers()))
    return (
        job.data,
        str(job.id),
        job.type,
        job.key,
        None if job.version is None else str(job.version),
        job.content_type,
        None if job.time is None else job.time.isoformat(),
        job.source,
        json.dumps(headers) if headers else None,
    )
