"""The problems of streams that the relay has paused or cannot use."""

from __future__ import annotations

from collections.abc import Iterator

from outbox.doctor import Finding, error, split_remedy
from outbox.operations.models import Overview, Thresholds
from outbox.text.formatting import format_duration
from outbox.transport import topic_of


def stream_problems(found: Overview, _: Thresholds) -> Iterator[Finding]:
    remedies = {
        "length": "A consumer is slow, paused or stopped. Publishing resumes when it catches up.",
        "memory": "Redis is low on memory. Free memory or raise maxmemory.",
    }
    for stream in found.status.streams:
        if stream.paused:
            yield error(
                "stream-paused",
                f"publishing to stream {stream.stream} has been paused for "
                f"{format_duration(stream.paused_seconds or 0)} by the {stream.paused} limit",
                remedies.get(stream.paused, ""),
            ).about(topics=[topic_of(stream.stream)])
        if stream.error and stream.error != found.status.redis_error:
            what = f"stream {stream.stream} cannot be used: {stream.error}"
            yield error("stream-unusable", *split_remedy(what, "Run: outbox doctor"))
