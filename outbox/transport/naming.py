"""Names of streams, lanes and queues.

A *local* name identifies a stream within its outbox: ``payments:3``. Relays and the outbox's tables use it. Consumers
use the *qualified* name that it has in Redis: ``payments:3:outbox=eu``. For the unnamed outbox, the two are the same.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from outbox.envelope import QUEUE_PREFIX, is_queue

_OUTBOX: Final = ":outbox="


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


def first_streams(topics: Iterable[str]) -> list[str]:
    """Return the unnumbered stream and lane 0 of each topic. Every lane count uses one of them."""
    return sorted(stream for topic in topics for stream in ([topic] if is_queue(topic) else [topic, f"{topic}:0"]))


#: Valid consumer names. Colons and braces are excluded so that replay stream names are unambiguous.
CONSUMER_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,99}")


def replay_stream(topic: str, consumer: str) -> str:
    """Return the name of a consumer's private replay stream for a topic."""
    return f"{topic}:@{consumer}"


def replay_stream_of(stream: str, consumer: str) -> str:
    """Return the replay stream of a stream's topic, in the same outbox."""
    return qualified(replay_stream(topic_of(stream), consumer), outbox_of(stream))


def is_replay_stream(stream: str) -> bool:
    """Return whether a stream is a consumer's private replay stream."""
    return ":@" in stream


def topic_of(stream: str) -> str:
    """Return the topic of a stream. Topic names contain no colon."""
    return stream.partition(":")[0]


def queue_of(stream: str) -> str:
    """Return the queue name for a stream or topic."""
    return unqualified(stream).removeprefix(QUEUE_PREFIX)


def qualified(stream: str, outbox: str | None) -> str:
    """Return the qualified name for a local one."""
    return f"{stream}{_OUTBOX}{outbox}" if outbox else stream


def unqualified(stream: str) -> str:
    """Return the local name for a qualified one."""
    return stream.partition(_OUTBOX)[0]


def outbox_of(stream: str) -> str | None:
    """Return the outbox in a qualified name, or None for the unnamed outbox."""
    return stream.partition(_OUTBOX)[2] or None


def batch_source(stream: str) -> str:
    """Return a qualified stream's topic, qualified by its outbox. Batch numbers are comparable only within one."""
    return qualified(topic_of(stream), outbox_of(stream))


@dataclass(frozen=True, slots=True)
class Namespace:
    """Translates between the local and qualified names of one outbox's streams.

    Attributes:
        outbox: The outbox's name, or None.
        unnamed_topics: The topics that it published before it had a name. They keep their streams.
    """

    outbox: str | None = None
    unnamed_topics: frozenset[str] = frozenset()

    def is_named(self, stream: str) -> bool:
        """Return whether a local stream's qualified name differs. A lease, which has no topic, is never named."""
        return bool(self.outbox and (topic := topic_of(stream)) and topic not in self.unnamed_topics)

    def qualify(self, stream: str) -> str:
        """Return the qualified name of a local stream."""
        return qualified(stream, self.outbox) if self.is_named(stream) else stream

    def localize(self, stream: str) -> str | None:
        """Return the local name of a qualified stream, or None if it belongs to another outbox."""
        local = unqualified(stream)
        return local if self.qualify(local) == stream else None
