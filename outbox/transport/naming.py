"""Names of streams, lanes and queues."""

from __future__ import annotations

import re
import zlib
from typing import Final

from outbox.envelope import QUEUE_PREFIX


def stream_of(topic: str, key: str | None, lanes: int) -> str:
    """Return the stream for `key`: ``topic``, or ``topic:N`` if the topic has several lanes.

    Events without a key are unordered and share lane 0. The hash is zlib's CRC-32, which every language provides.
    """
    if lanes == 1:
        return topic
    return f"{topic}:{zlib.crc32(key.encode()) % lanes if key is not None else 0}"


def streams_of(topic: str, lanes: int) -> list[str]:
    """Return all streams of a topic."""
    return [topic] if lanes == 1 else [f"{topic}:{lane}" for lane in range(lanes)]


#: Valid consumer names. Colons and braces are excluded so that replay stream names are unambiguous.
CONSUMER_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,99}")


def replay_stream(topic: str, consumer: str) -> str:
    """Return the name of a consumer's private replay stream for a topic."""
    return f"{topic}:@{consumer}"


def topic_of(stream: str) -> str:
    """Return the topic of a stream. Topic names contain no colon."""
    return stream.partition(":")[0]


def queue_of(stream: str) -> str:
    """Return the queue name for a stream or topic."""
    return stream.removeprefix(QUEUE_PREFIX)
